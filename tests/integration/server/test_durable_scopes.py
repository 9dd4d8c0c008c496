"""A token that is limited to queues reaches no other queue through steps, signals or retries."""

from uuid import uuid4

import pytest
from tests.support.real_nodes.nodes import call
from tests.support.real_nodes.secured import token_line

from raftq.client import Client, RaftqError
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import (
    AgainItem,
    AnyWaitItem,
    CancelledItem,
    EnqueuePart,
    OpenWait,
    SuspendItem,
    WaitItem,
)
from raftq.protocol.fields import OnConflict
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.steps import FailedStep, StepList

GRANTS = {"admin": "", "mail": ":queue=mail.*"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    tokens = tmp_path_factory.mktemp("tokens") / "tokens"
    tokens.write_text("".join(f"{token_line(x, x)}{grant}\n" for x, grant in GRANTS.items()))
    with LocalCluster(tokens.parent, size=1, settings={"tokens-file": str(tokens)}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def admin(cluster):
    with Client(cluster.addresses, token="admin") as client:
        yield client


@pytest.fixture(scope="module")
def mail(cluster):
    with Client(cluster.addresses, token="mail") as client:
        yield client


def running(client, queue):
    client.enqueue(queue, b"")
    return client.lease(queue, worker="w", lease="1h")[0]


def code_of(method, *arguments, **named):
    with pytest.raises(RaftqError) as raised:
        method(*arguments, **named)
    return raised.value.code


def test_a_task_of_another_queue_has_no_steps_and_takes_no_signals(admin, mail):
    foreign = running(admin, "pay.steps")
    assert code_of(mail.checkpoint, foreign.token, "charge", b"") == "lease_lost"
    assert mail.suspend_many([SuspendItem(foreign.token, "nap", 1)])[0].error_code == "lease_lost"
    assert code_of(mail.signal, foreign.task_id, "yes") == "unknown_task"
    assert code_of(mail.steps, foreign.task_id) == "unknown_task"
    untouched = admin.steps(foreign.task_id)
    assert (untouched.steps, untouched.wait, untouched.signals) == ([], None, [])


def test_a_task_of_another_queue_takes_no_failures(admin, mail):
    foreign, failures = running(admin, "pay.failures"), [FailedStep("ship", 1, "OSError", True)]
    assert code_of(mail.record_failures, foreign.token, failures) == "lease_lost"
    assert code_of(mail.checkpoint, foreign.token, "x", b"", failures=failures) == "lease_lost"
    (settled,) = mail.suspend_many([WaitItem(foreign.token, "ship", 1, is_backoff=True)])
    assert settled.error_code == "lease_lost" and admin.steps(foreign.task_id).failures == []
    own = running(mail, "mail.failures")
    mail.record_failures(own.token, failures)
    assert len(mail.steps(own.task_id).failures) == 1


@pytest.mark.parametrize("position", [0, 1])
def test_a_step_starts_children_only_in_the_queues_of_the_token(mail, position):
    own, child = running(mail, "mail.parents"), NewTask(mail.new_id(), b"")
    foreign = [EnqueuePart("pay", [child])]
    assert (
        code_of(mail.checkpoint, own.token, "start", b"", children=foreign, position=position)
        == "forbidden"
    )
    assert mail.checkpoint(
        own.token, "start", b"", children=[EnqueuePart("mail.x", [child])], position=position
    ).is_new


@pytest.mark.parametrize("item", [SuspendItem, WaitItem])
def test_a_wait_reveals_nothing_about_a_task_of_another_queue(admin, mail, item):
    foreign = running(admin, "pay.results")
    admin.ack(foreign.token, b"secret")

    def outcome_of(task_id):
        own = running(mail, f"mail.{task_id.hex()}")
        mail.suspend_many([item(own.token, "join", tasks=[task_id])])
        (outcome,) = mail.steps(own.task_id).children
        return outcome.state, outcome.result

    assert outcome_of(foreign.task_id) == outcome_of(uuid4().bytes) == (None, None)


def test_a_debounced_call_replaces_no_task_of_another_queue(admin, mail):
    def debounced():
        return [NewTask(admin.new_id(), b"", options=TaskOptions(debounce_key="doc"))]

    (foreign,) = admin.enqueue_many("pay.debounced", debounced())
    own, children = running(mail, "mail.debounced"), [EnqueuePart("mail.x", debounced())]
    assert code_of(mail.enqueue_many, "mail.x", debounced()) == "key_taken"
    assert code_of(mail.checkpoint, own.token, "start", b"", children=children) == "key_taken"
    assert admin.task(foreign.id).state == "ready"


def test_a_token_predicts_only_the_retries_of_its_queues(cluster, admin):
    dead = {queue: running(admin, queue) for queue in ("mail.dead", "pay.dead")}
    for queue, lease in dead.items():
        admin.enqueue(queue, b"", depends_on=[lease.task_id])
        admin.fail(lease.token, "outage", is_final=True)

    def http(method, path, body=None):
        return call(cluster.nodes[0], method, path, body, {"Authorization": "Bearer mail"})

    assert http("GET", "/v1/resumes?queue=mail.dead").json["descendants"] == 1
    http("GET", "/v1/resumes").problem(403, "forbidden")
    foreign = http("GET", f"/v1/resumes?task_ids={dead['pay.dead'].uuid}")
    assert foreign.json == {"dead": 0, "descendants": 0, "resumable": 0}


def test_a_task_of_another_queue_is_neither_looped_nor_cancelled_nor_signalled(admin, mail):
    foreign = running(admin, "pay.rounds")
    items = [AgainItem(foreign.token, b"next"), CancelledItem(foreign.token)]
    assert [each.error_code for each in mail.end_runs(items)] == ["lease_lost"] * 2
    assert code_of(mail.cancel, foreign.task_id, grace="1h") == "unknown_task"
    same_id = NewTask(foreign.task_id, b"")
    assert code_of(mail.signal_with_start, "pay.rounds", same_id, "yes") == "forbidden"
    assert code_of(mail.signal_with_start, "mail.rounds", same_id, "yes") == "conflict"
    admin.enqueue("pay.rounds", b"", unique_key="chat")
    options = TaskOptions(unique_key="chat", on_conflict=OnConflict.EXISTING)
    same_key = NewTask(mail.new_id(), b"", options=options)
    assert code_of(mail.signal_with_start, "mail.rounds", same_key, "yes") == "key_taken"
    assert admin.steps(foreign.task_id) == StepList(foreign.task_id)


def test_a_round_has_follow_ups_only_in_the_queues_of_the_token(mail):
    parts = [EnqueuePart("pay", [NewTask(mail.new_id(), b"")])]
    item = AgainItem(running(mail, "mail.loops").token, b"next", parts)
    assert code_of(mail.end_runs, [item]) == "forbidden"


def test_an_open_wait_treats_a_task_of_another_queue_as_unknown(admin, mail):
    foreign, own = running(admin, "pay.open"), running(admin, "mail.open")
    waits = [OpenWait("join", tasks=[foreign.task_id])]
    assert code_of(mail.widen_wait, foreign.token, "join", ["go"]) == "lease_lost"
    assert code_of(mail.end_wait, AnyWaitItem(foreign.token, "join", waits=waits)) == "lease_lost"
    mail.end_runs([AnyWaitItem(own.token, "join", waits=waits)])
    assert [child.state for child in mail.steps(own.task_id).children] == [None]
