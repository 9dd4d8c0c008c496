"""The documented keyword names, their released spellings, and UUIDs as task ids."""

from uuid import UUID, uuid4

import pytest

from raftq.client import Client, InvalidRequest, NoLeader, TaskState
from raftq.testing import MemoryBroker
from raftq.testing.memory import clients


@pytest.fixture
def client():
    with clients.client(MemoryBroker(start_at_ms=1_800_000_000_000)) as client:
        yield client


def enqueue(client, **options):
    task = client.task(client.enqueue("q", b"", **options).uuid)
    return task.attempts_max, task.options


def set_queue(client, **options):
    client.set_queue("q", **options)
    return client.queue("q").settings


def set_quota(client, **options):
    client.set_quota(**options)
    return client.quota()


def set_schedule(client, **options):
    client.set_schedule("s", "q", b"", every="1h", **options)
    return client.schedule("s").schedule


def bind(client, **options):
    client.bind("q", "a.*", **options)
    return client.bindings()


def page_size(client, **options):
    client.enqueue_many("q", [b""] * 9)
    return len(client.tasks_page(**options).tasks)


SPELLINGS = [
    *[(use, name) for use in (enqueue, set_schedule, bind) for name in ("attempts", "crashes")],
    *[(set_queue, name) for name in ("attempts", "crashes", "tasks", "payload_bytes")],
    (set_quota, "tasks"),
    (set_quota, "payload_bytes"),
    (page_size, "count"),
]


@pytest.mark.parametrize(("use", "name"), SPELLINGS)
def test_documented_and_released_spellings_have_the_same_effect(client, use, name):
    documented = use(client, **{f"max_{name}": 7})
    assert use(client, **{f"{name}_max": 8}) != documented
    assert use(client, **{f"{name}_max": 7}) == documented


@pytest.mark.parametrize(("use", "name"), SPELLINGS)
def test_passing_both_spellings_is_an_error(client, use, name):
    with pytest.raises(InvalidRequest, match=f"pass only max_{name}"):
        use(client, **{f"max_{name}": 7, f"{name}_max": 7})


@pytest.mark.parametrize("options", [{"max_attempts": -1}, {"max_retries": 1}, {"atempts_max": 1}])
def test_errors_name_the_documented_spelling(client, options):
    with pytest.raises(InvalidRequest, match="max_attempts"):
        client.enqueue("q", b"", **options)


@pytest.mark.parametrize("method", ["retry_where", "redrive"])
def test_dead_tasks_are_retried_under_both_method_names(client, method):
    task = client.enqueue("q", b"", max_attempts=1)
    client.fail(client.lease("q", worker="w")[0].token, "broken")
    assert getattr(client, method)(queue="q") == 1
    assert client.task(task.uuid).state is TaskState.READY


def test_every_method_accepts_a_uuid_as_task_id(client):
    id = uuid4()
    with client.events(task_id=id) as events:
        client.prepare("q", b"x", id=id, confirm_within="1m")
        assert next(events).uuid == id
    assert client.confirm(id) is client.confirm_many([id])[0].state is TaskState.READY
    assert client.edit(id, delay="1h") is TaskState.SCHEDULED
    assert client.retry(id) is TaskState.READY
    assert client.payload(id) == b"x"
    assert client.enqueue("q", b"", depends_on=id).state is TaskState.BLOCKED
    assert client.cancel(id) is client.cancel_many([id])[0].state is TaskState.CANCELLED
    assert client.result(id).uuid == id


def test_replies_offer_ids_as_uuids_and_keep_them_as_bytes(client):
    new = client.new_task(b"")
    [task] = client.enqueue_many("q", [new])
    child = client.enqueue("q", b"", depends_on=task.uuid)
    [leased] = client.lease("q", worker="w")
    held = client.workers()[0].tasks[0]
    client.cancel(task.uuid)
    cause = client.task(child.uuid).cause
    for reply in (new, task, held, cause, client.task(task.uuid), client.why(task.uuid)):
        assert (reply.uuid, reply.id) == (UUID(bytes=new.id), new.id)
    assert leased.uuid == task.uuid


def test_unreachable_cluster_gives_one_short_error():
    with (
        Client("127.0.0.1:1,127.0.0.1:2", connect_timeout="300ms") as client,
        pytest.raises(NoLeader) as raised,
    ):
        client.enqueue("q", b"")
    assert raised.value.message.count("Connection refused") == 1
    assert raised.value.message.count("127.0.0.1:1") == 1
    assert len(raised.traceback) == 2
