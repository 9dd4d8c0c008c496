"""A client's calls cover every group of an installation, in combination with other features."""

import asyncio
import shutil
from itertools import count
from uuid import UUID

import pytest
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.installations import clusters, installation

from raftq import AsyncClient, Client, Conflict, InvalidRequest, RaftqError
from raftq.protocol.commands import AckItem, ExtendItem, WaitItem
from raftq.protocol.errors import CommitTimeout, ForgottenTask, LeaseLost, QueueFull, UnknownTask
from raftq.protocol.options import NewTask
from raftq.protocol.placement import in_group, spread_group, token_group

GROUPS = (0, 1, 2)
_names = (f"q{each}" for each in count())


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with installation(tmp_path_factory.mktemp("groups"), len(GROUPS)) as running:
        yield running


@pytest.fixture
def client(started):
    with Client(started[0].addresses) as connected:
        yield connected


def new_queue(client):
    """Spread a queue and give its settings to every group, as a worker would."""
    client.spread_queue(name := next(_names))
    client.set_queue(name, max_attempts=1)
    return name


@pytest.fixture
def queue(client):
    return new_queue(client)


def put(client, queue, group, **options):
    return client.enqueue(queue, b"p", id=in_group(client.new_id(), group), **options).id


def lease(client, queue, group):
    return client.group(group).lease(queue, worker="w", count=100)


def kill(client, queue, group):
    """Enqueue a task, and make it dead."""
    made = put(client, queue, group)
    client.fail(lease(client, queue, group)[0].token, "outage", is_final=True)
    return made


def states(client, ids):
    return [client.task(each).state for each in ids]


def test_a_task_of_an_extra_group_is_linked_with_its_follow_up(client, queue):
    parent, child = put(client, queue, 2), NewTask(in_group(client.new_id(), 2), b"p")
    client.ack(lease(client, queue, 2)[0].token, follow_ups=[(queue, [child])])
    assert [(x.id, x.state) for x in client.record(parent).children] == [(child.id, "ready")]
    assert client.record(child.id).started_by.id == parent
    assert parent in [workflow.id for workflow in client.workflows().workflows]


def test_a_pause_and_other_settings_reach_every_group(client, queue):
    client.pause(queue)
    client.set_queue(queue, max_tasks=1)
    for group in GROUPS:
        put(client, queue, group)
        assert not lease(client, queue, group)
    with pytest.raises(QueueFull, match="group 2"):
        put(client, queue, 2, timeout=2)
    with pytest.raises(Conflict, match="is spread"):
        client.set_queue(queue, concurrency=1)
    client.resume(queue)
    assert [len(lease(client, queue, group)) for group in GROUPS] == [1, 1, 1]


def test_one_call_settles_and_cancels_tasks_of_all_groups(client, queue):
    done = [put(client, queue, group) for group in GROUPS]
    tokens = [lease(client, queue, group)[0].token for group in (2, 0, 1)]
    assert [*map(token_group, tokens)] == [2, 0, 1]
    settled = client.ack_many([AckItem(tokens[0] + 9), *map(AckItem, tokens)])
    assert [each.error_code for each in settled] == ["lease_lost", "", "", ""]
    waiting = [put(client, queue, group) for group in GROUPS]
    settled = client.cancel_many([waiting[2], done[1], *waiting])
    assert settled[1].state == "done"
    assert states(client, done + waiting) == ["done"] * 3 + ["cancelled"] * 3


def test_a_purge_takes_several_pages_of_every_group(client, queue):
    for group, tasks in ((0, 2), (2, 1_001)):
        ids = [in_group(client.new_id(), group) for _ in range(tasks)]
        client.enqueue_many(queue, [NewTask(each, b"") for each in ids])
    assert client.purge(queue, dry_run=True) == client.purge(queue) == 1_003
    assert not list(client.tasks(queue=queue, states="ready"))


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("size", [1, 2, 3, 100])
def test_pages_list_every_task_once(client, queue, size, newest_first):
    ids = [put(client, queue, group) for group in (0, 0, 2, 2, 2)]
    found, after = [], 0
    while after is not None:
        page = client.tasks_page(
            queue=queue, after=after, max_count=size, newest_first=newest_first
        )
        assert len(page.tasks) <= size
        found, after = found + [each.id for each in page.tasks], page.next_after
    assert sorted(found) == sorted(ids)


def test_a_retry_concerns_one_dead_task_and_a_bulk_retry_all(client, queue):
    dead = [kill(client, queue, group) for group in (0, 1, 1, 2)]
    assert client.retry(dead[2]) == "ready"
    assert states(client, dead) == ["dead", "dead", "ready", "dead"]
    assert client.retry_where(queue=queue) == 3


def test_the_retry_of_a_dead_task_resumes_its_workflow(client, queue):
    parent = put(client, queue, 2)
    child = put(client, queue, 2, depends_on=[parent])
    client.fail(lease(client, queue, 2)[0].token, "outage")
    assert states(client, [parent, child]) == ["dead", "cancelled"]
    client.retry(parent)
    assert states(client, [parent, child]) == ["ready", "blocked"]


def test_tasks_move_to_a_spread_queue_that_no_worker_has_used_yet(client, queue):
    ids = [put(client, queue, group) for group in GROUPS]
    with pytest.raises(Conflict, match="another spread queue"):
        client.move("plain", queue=queue)
    client.spread_queue(target := next(_names))
    assert client.move(target, queue=queue) == 3
    assert {client.task(each).queue for each in ids} == {target}


def test_a_queue_is_deleted_once_no_group_has_its_tasks(client, queue):
    made = put(client, queue, 2)
    with pytest.raises(Conflict, match=r"group 2.*unfinished"):
        client.delete_queue(queue)
    assert client.groups().spread(queue)
    client.cancel(made)
    assert client.delete_queue(queue)
    assert not any(client.group(each).groups().spread(queue) for each in GROUPS)


@pytest.mark.parametrize("obstacle", ["task at home", "task in group 2", "schedule"])
def test_a_rejected_deletion_leaves_the_queue_in_every_group(client, queue, obstacle):
    client.pause(queue)
    if obstacle == "schedule":
        client.set_schedule(queue, queue=queue, payload=b"", cron="0 0 1 1 *")
    else:
        put(client, queue, 0 if obstacle == "task at home" else 2)
    with pytest.raises(Conflict):
        client.delete_queue(queue)
    for group in GROUPS:
        put(client, queue, group)
        assert not lease(client, queue, group)


def test_a_rejected_deletion_leaves_cancelled_steps_resumable(client, queue):
    later = new_queue(client)
    parent = put(client, queue, 1)
    child = put(client, later, 1, depends_on=[parent])
    client.fail(lease(client, queue, 1)[0].token, "outage", is_final=True)
    put(client, later, 0)
    with pytest.raises(Conflict, match="unfinished"):
        client.delete_queue(later)
    assert client.task(child).is_resumable


def test_a_task_expires_in_its_group(client, queue):
    assert client.result(put(client, queue, 1, expires=0.05), wait=30).state == "expired"


FIRST_CALLS = {
    "task": lambda fresh, held: fresh.task(held.task_id).state == "leased",
    "result": lambda fresh, held: fresh.result(held.task_id, wait=0).state == "leased",
    "why": lambda fresh, held: fresh.why(held.task_id).state == "leased",
    "payload": lambda fresh, held: fresh.payload(held.task_id) == b"p",
    "steps": lambda fresh, held: fresh.steps(held.task_id).wait is None,
    "cancel": lambda fresh, held: fresh.cancel(held.task_id) == "cancelled",
    "ack": lambda fresh, held: fresh.ack(held.token) == "done",
    "extend": lambda fresh, held: fresh.extend(held.token, 5) == "leased",
    "checkpoint": lambda fresh, held: fresh.checkpoint(held.token, "s", b"").is_new,
    "record_step": lambda fresh, held: fresh.checkpoint(held.token, "s", b"", position=1).is_new,
    "record_failures": lambda fresh, held: fresh.record_failures(held.token, []) is None,
    "timed_step": lambda fresh, held: (
        fresh.checkpoint(held.token, "s", b"", position=1, durations=[(1, 5, 0)]).is_new
    ),
    "timed_failures": lambda fresh, held: (
        fresh.record_failures(held.token, [], durations=[(1, 5, 0)]) is None
    ),
    "start_waits": lambda fresh, held: fresh.suspend_many([WaitItem(held.token, "s", 0)])[0].state,
    "signal": lambda fresh, held: fresh.signal(held.task_id, "yes", b"") is None,
    "enqueue": lambda fresh, held: not fresh.enqueue(held.queue, b"p", id=held.task_id).created,
    "tasks": lambda fresh, held: len(list(fresh.tasks(queue=held.queue))) == 1,
    "cancel_where": lambda fresh, held: fresh.cancel_where(queue=held.queue, states="leased") == 1,
    "pause": lambda fresh, held: fresh.pause(held.queue),
}


@pytest.mark.parametrize("call", FIRST_CALLS.values(), ids=list(FIRST_CALLS))
def test_the_first_call_of_a_client_finds_an_extra_group(started, client, queue, call):
    put(client, queue, 1)
    with Client(started[0].addresses) as fresh:
        assert call(fresh, lease(client, queue, 1)[0])


def test_the_first_call_of_a_client_erases_a_task_of_an_extra_group(started, client, queue):
    client.cancel(made := put(client, queue, 1))

    async def erase():
        async with AsyncClient(started[0].addresses) as fresh:
            await fresh.erase(made)

    asyncio.run(erase())
    with pytest.raises((UnknownTask, ForgottenTask)):
        client.task(made)


def test_a_blocking_client_reads_its_own_writes_in_every_group(client, queue):
    """After some calls, it uses a direct connection for those that concern the home group."""
    for group in GROUPS * 15:
        made = put(client, queue, group)
        assert client.task(made, consistency="stale").state == "ready"
        assert client.ack(lease(client, queue, group)[0].token, b"r") == "done"
        assert client.result(made).result == b"r"


@pytest.mark.parametrize("named", [1, 40], ids=["listed", "not listed"])
def test_a_foreign_id_that_looks_like_a_spread_id_is_found_at_home(client, queue, named):
    for made in (put(client, "plain", named), put(client, queue, named, unique_key=queue)):
        assert client.group(0).task(made).state == client.task(made).state == "ready"
        assert client.edit(made, delay="1h") == "scheduled"
        assert client.cancel(made) == "cancelled"
        client.erase(made)
        with pytest.raises(RaftqError):
            client.group(0).task(made)
    with pytest.raises(UnknownTask):
        client.task(in_group(client.new_id(), named))


def test_enqueue_spread_uses_every_group_and_rejects_keys(client, queue):
    used = set()

    def has_used_all():
        used.add(spread_group(client.enqueue_spread(queue, [b"p"])[0].id))
        return used == set(GROUPS)

    wait_until(has_used_all, 60)
    for option, value in (("order_key", "k"), ("depends_on", [UUID(int=1)])):
        with pytest.raises(InvalidRequest, match=option):
            client.enqueue_spread(queue, [client.new_task(b"", **{option: value})])


def test_a_bad_cluster_takes_up_no_number(started, client, tmp_path):
    before = client.groups()
    with pytest.raises(Conflict, match="home group's addresses"):
        client.add_group(started[0].addresses)
    with Client(started[1].addresses) as extra, pytest.raises(Conflict, match="not to the home"):
        extra.add_group(started[2].addresses)
    with clusters(tmp_path, 1) as (other,), Client(other.addresses) as foreign:
        with pytest.raises(Conflict, match="does not know"):
            foreign.add_group(started[1].addresses)
        foreign.enqueue("q", b"")
        with pytest.raises(Conflict, match="has been used"):
            client.add_group(other.addresses)
        other.kill_all()
        with pytest.raises(RaftqError):
            client.add_group(other.addresses, timeout=0.3)
    assert client.add_group(started[1].addresses) == before.entry(1)
    assert client.groups() == before


def test_leases_of_an_extra_group_are_extended_while_the_home_group_is_down(tmp_path):
    """The lease keeper extends all of a worker's leases in one call."""
    with installation(tmp_path, 2, "q") as (home, _), Client(home.addresses) as client:
        ids = [put(client, "q", group) for group in (0, 1)]
        items = [ExtendItem(lease(client, "q", x)[0].token, 60_000, b"half") for x in (0, 1)]
        home.kill_all()
        with pytest.raises(RaftqError):
            client.extend_many(items, timeout=1)
        wait_until(lambda: client.task(ids[1]).progress == b"half")


def test_calls_for_a_retired_group_that_is_gone_get_a_final_answer(tmp_path):
    """A worker would otherwise retry them forever, and a durable task would keep its slot."""
    with installation(tmp_path, 2, "q") as (home, extra), Client(home.addresses) as client:
        ids = [put(client, "q", group) for group in (0, 1)]
        tokens = [lease(client, "q", group)[0].token for group in (0, 1)]
        client.drain_group(1)
        client.retire_group(1, force=True)
        extra.kill_all()
        extended = client.extend_many([ExtendItem(each, 60_000) for each in tokens])
        assert [each.error_code for each in extended] == ["", "lease_lost"]
        with pytest.raises(LeaseLost, match="retired"):
            client.checkpoint(tokens[1], "step", b"", timeout=0.2)
        assert [each.error_code for each in client.cancel_many(ids)] == ["", "forgotten_task"]


def test_a_change_is_repeated_after_an_outage_and_a_wiped_group_is_replaced(tmp_path):
    with installation(tmp_path, 2, "q") as (home, extra), Client(home.addresses) as client:
        made = put(client, "q", 1)
        extra.kill_all()
        with pytest.raises(CommitTimeout, match=r"repeat it.*group 1"):
            client.pause("q", timeout=3)
        extra.start()
        client.pause("q", timeout=30)
        assert client.group(1).groups().spread("q").settings.paused

        extra.kill_all()
        shutil.rmtree(extra.nodes[0].directory)
        extra.start()
        with pytest.raises(RaftqError, match="group 1") as caught:
            client.task(made, timeout=1)
        assert not isinstance(caught.value, UnknownTask)
        assert client.add_group(extra.addresses).number == 2
        client.drain_group(1)
        client.retire_group(1, force=True)
        client.resume("q")
        put(client, "q", 2)
        assert token_group(lease(client, "q", 2)[0].token) == 2
        with pytest.raises(ForgottenTask, match="retired"):
            client.task(made, timeout=1)
