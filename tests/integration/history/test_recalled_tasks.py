"""Operations on a finished task answer the same in memory and in the history."""

import os
import shutil
import signal
from contextlib import closing, contextmanager

import pytest
from msgspec.structs import replace
from tests.support.processes import suspend
from tests.support.real_nodes.history import finish, history_pid, payload
from tests.support.real_nodes.nodes import call, new_queue, wait_until
from tests.support.real_nodes.secured import token_line

from raftq.client import Client, RaftqError, UnknownTask
from raftq.history.database import open_for_reading, read_status
from raftq.history.messages import encode
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import AckItem, AnyWaitItem, EnqueuePart, OpenWait, SuspendItem
from raftq.protocol.options import NewTask, TaskOptions

SMALL_MEMORY = """
from raftq.protocol import limits
limits.RESULT_BYTES_KEPT_MAX, limits.TOMBSTONES_KEPT_MAX, limits.TOMBSTONE_MS_MIN = 1_000, 0, 0
from raftq.node.main import main
main()
"""
IMPATIENT = f"""
from raftq.server.history import local
local.READ_SECONDS = 0.5
{SMALL_MEMORY}"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("recalled")
    lines = f"{token_line('all', 'all')}\n{token_line('mail', 'mail')}:queue=mail*\n"
    (directory / "tokens").write_text(lines)
    settings = {"tokens-file": str(directory / "tokens")}
    with LocalCluster(directory, settings=settings, program=("-c", SMALL_MEMORY)) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses, token="all", timeout=60) as client:
        yield client


def evict(client, queue):
    finish(client, "filler", [b"x"], result=bytes(1_001))
    client.pause("idle")  # The next entry evicts.
    assert list(client.tasks(queue=queue, states=["done", "cancelled", "expired"])) == []


def finished(client, queue, state):
    if state == "done":
        return finish(client, queue, [payload("parent")], result=b"answer")[0]
    if state == "expired":
        task = client.enqueue(queue, b"", expires="1ms").id
        return client.result(task, wait=30).id
    task = client.enqueue(queue, b"").id
    if state == "discarded":
        client.fail(client.lease(queue, worker="w")[0].token, "broken", is_final=True)
    client.cancel(task)
    return task


def answer(operation, *arguments, **options):
    try:
        return operation(*arguments, **options)
    except RaftqError as error:
        return error.code


@pytest.mark.parametrize("state", ["done", "cancelled", "discarded", "expired"])
def test_operations_answer_as_for_a_task_in_memory(client, state):
    queue = new_queue()
    task = finished(client, queue, state)

    def answers():
        reads = [answer(each, task) for each in (client.why, client.steps, client.payload)]
        writes = [answer(each, task) for each in (client.cancel, client.confirm, client.retry)]
        writes += [answer(client.edit, task, priority=1), answer(client.signal, task, "go", b"")]
        children = [
            client.enqueue("children", b"", depends_on=[task], on_parent_failure=policy)
            for policy in ("cancel", "wait", "run")
        ]
        causes = [client.task(each.id).cause for each in children]
        client.cancel_many([each.id for each in children])
        status = replace(client.task(task), applied_index=0)
        return reads, writes, [each.state for each in children], causes, status

    in_memory = answers()
    evict(client, queue)
    assert answers() == in_memory
    assert len(client.workflow(task).tasks) == 7


def test_follow_ups_steps_and_waits_can_use_evicted_tasks(client):
    queue, running = new_queue(), new_queue()
    parents = finish(client, queue, [b"p"] * 3, result=b"answer")
    evict(client, queue)
    client.enqueue_many(running, [b"a", b"b", b"c"])
    plain, acking, waiting = (each.token for each in client.lease(running, worker="w", count=3))

    def follow_ups(parent):
        options = TaskOptions(depends_on=[parent])
        return [EnqueuePart(queue, [NewTask(os.urandom(16), b"", options=options)])]

    items = [AckItem(plain), AckItem(acking, None, follow_ups(parents[0]))]
    assert [each.state for each in client.ack_many(items)] == ["done", "done"]
    client.checkpoint(waiting, "spawn", b"", children=follow_ups(parents[1]))
    assert client.queue(queue).counts["ready"] == 2
    client.suspend_many([SuspendItem(waiting, "join", tasks=[parents[2]])])
    (woken,) = client.tasks(queue=running, states=["ready"])
    assert [(x.id, x.result) for x in client.steps(woken.id).children] == [(parents[2], b"answer")]


def test_an_erased_or_unknown_parent_is_rejected(client):
    queue = new_queue()
    erased, kept = finish(client, queue, [b"p"] * 2)
    evict(client, queue)
    client.erase(erased)
    for parent in (erased, os.urandom(16)):
        with pytest.raises(UnknownTask):
            client.enqueue(queue, b"", depends_on=[kept, parent])
    client.erase(kept)
    with pytest.raises(UnknownTask):
        client.task(kept)


def test_an_http_retry_gets_the_first_response_from_any_node(client, cluster):
    queue = new_queue()
    task = client.task(finished(client, queue, "done"))
    evict(client, queue)
    body = {"tasks": [{"payload": "x", "options": {"depends_on": [str(task.uuid)]}}]}
    headers = {"Authorization": "Bearer all", "Idempotency-Key": queue}
    path = f"/v1/queues/{queue}/tasks"
    answers = [call(node, "POST", path, body, headers=headers).json for node in cluster.nodes]
    assert answers == [answers[0]] * 3 and client.queue(queue).counts["ready"] == 1


def test_a_token_can_use_only_the_evicted_tasks_of_its_queues(client, cluster):
    own, foreign = finished(client, "mail", "done"), finished(client, "pay", "done")
    evict(client, "pay")
    with Client(cluster.addresses, token="mail", timeout=60) as limited:

        def answers(task):
            return [
                answer(lambda: limited.why(task).state),
                answer(limited.cancel, task),
                answer(lambda: limited.enqueue("mail", b"", depends_on=[task]).state),
            ]

        assert answers(own) == ["done", "conflict", "ready"]
        assert answers(foreign) == ["unknown_task"] * 3


@contextmanager
def hanging_histories(nodes):
    pids = [history_pid(each) for each in nodes]
    for pid in pids:
        suspend(pid)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_a_result_is_denied_only_when_no_history_can_have_it(tmp_path):
    settings = {"snapshot-entries": "10"}
    with (
        LocalCluster(tmp_path, settings=settings, program=("-c", IMPATIENT)) as cluster,
        Client(cluster.addresses, timeout=60) as client,
    ):
        task = client.task(finished(client, "q", "done"))
        evict(client, "q")
        versions = {node: set() for node in cluster.nodes}

        def have_snapshots_after_the_task():
            client.enqueue("idle", b"")
            for node, seen in versions.items():
                snapshot = node.directory / "snapshots" / "current.snapshot"
                seen.add(snapshot.exists() and snapshot.stat().st_mtime_ns)
            return min(map(len, versions.values())) > 2  # The first new one may have begun earlier.

        def delete_histories(nodes):
            for node in nodes:
                node.stop()
                shutil.rmtree(node.directory / "history")

        def start(nodes):
            for node in nodes:
                node.start()
            wait_until(lambda: all(x.reachable for x in client.cluster().nodes), "the restart")

        def error_code(suffix="/record"):
            return call(rebuilt, "GET", f"/v1/tasks/{task.uuid}{suffix}").json["code"]

        wait_until(have_snapshots_after_the_task, "snapshots")
        *others, rebuilt = cluster.nodes
        delete_histories([rebuilt])
        with hanging_histories(others):
            start([rebuilt])
            index = client.task(client.enqueue("idle", b"").id).applied_index
            assert error_code(f"?consistency=stale&min_index={index}") == "not_ready"
            assert error_code() == "not_ready"
        assert client.result(task.id).result == b"answer"

        def has_noted_that_nobody_can_fill_its_gaps():
            with closing(open_for_reading(rebuilt.directory / "history")) as db:
                notes = db.execute("SELECT content FROM notes WHERE topic = 'lost'").fetchall()
                return notes == [(encode(read_status(db).gaps),)]

        delete_histories(cluster.nodes)
        start(cluster.nodes)
        wait_until(lambda: error_code() == "unknown_task", "an answer from all histories")
        wait_until(has_noted_that_nobody_can_fill_its_gaps, "the note")
        with hanging_histories(others):
            wait_until(lambda: error_code() == "unknown_task", "an answer without the others")


def test_open_waits_can_use_evicted_tasks(client):
    queue, running = new_queue(), new_queue()
    joined = finish(client, queue, [b"p"] * 2, result=b"answer")
    evict(client, queue)
    task = client.enqueue(running, b"")
    (lease,) = client.lease(running, worker="w")
    client.end_wait(AnyWaitItem(lease.token, "a", waits=[OpenWait("a", tasks=joined[:1])]))
    client.end_runs([AnyWaitItem(lease.token, "b", waits=[OpenWait("b", tasks=joined[1:])])])
    assert [child.result for child in client.steps(task.id).children] == [b"answer"] * 2
