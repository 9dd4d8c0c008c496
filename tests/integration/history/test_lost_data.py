"""The record of a task names the fields that it has stored incompletely, however its run ended."""

import os
import sys
from contextlib import contextmanager

import pytest
from tests.support.apps import lossy_tasks
from tests.support.fork_server import Program
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.nodes import wait_until
from tests.support.real_nodes.shells import Shell

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.history import AttemptReport
from raftq.protocol.wire import lost_data

KINDS = ("thread", "process")
RESULTS = [(f"result_{kind}",) for kind in ("async", *KINDS)]
ENDS = ("return", "raise", "wait", "resume", "hang")
STEPS = [("step_process", "crash"), *((f"step_{kind}", end) for kind in KINDS for end in ENDS)]
OTHERS = [("progress",), ("feed",), ("unlogged",)]
MANY = ("step_thread", "many")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), 1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


@contextmanager
def running_worker(cluster, app):
    target = f"{lossy_tasks.__name__}:{app}"
    command = [sys.executable, "-m", "raftq", "worker", target, "--drain", "0s"]
    with Program(command, env={**os.environ, "RAFTQ_ADDRESSES": cluster.addresses}) as worker:
        try:
            yield
        finally:
            worker.terminate()


@pytest.fixture(scope="module", params=["plain", "encrypted"])
def records(request, cluster, client):
    """Run all cases on one worker, and stop it while one hangs. Return the records by case."""
    ids = {}

    def enqueue(case, queue="default"):
        ids[case] = client.enqueue(queue, payload(*case), max_attempts=1, max_crashes=1).id

    def run(case):
        def is_at_end():
            task = client.task(ids[case])
            return {"wait": task.wait, "hang": task.progress}.get(case[-1], task.finished_at_ms)

        enqueue(case)
        wait_until(is_at_end, f"the end of {case}", 90)

    with running_worker(cluster, request.param):
        for name in (f"batch_{kind}" for kind in KINDS):
            enqueue((name, False), name)
            enqueue((name, True), name)
        wait_until(lambda: all(client.task(x).finished_at_ms for x in ids.values()), "batches", 90)
        for case in [*RESULTS, MANY, *STEPS, *OTHERS]:
            run(case)
        client.cancel(ids["step_thread", "hang"])
        wait_until(lambda: client.record(ids["step_thread", "hang"]).lost_data, "a notice", 90)
    client.cancel(ids["step_process", "hang"])  # The next worker must not run it.
    return {case: client.record(task_id) for case, task_id in ids.items()}


@pytest.mark.parametrize("case", [*RESULTS, *STEPS, *OTHERS], ids="-".join)
def test_the_record_names_the_field_and_not_its_value(records, case):
    (notice,) = records[case].lost_data
    assert "password" in notice and lossy_tasks.WORD not in notice


def test_only_failed_attempts_keep_their_other_lines(records):
    for case, record in records.items():
        log = "".join(lossy_tasks.encrypted.decode(attempt.log) for attempt in record.attempts)
        assert log.endswith("an ordinary line\n") if case[-1] in ("raise", "crash") else not log
        assert lost_data.PREFIX not in log


@pytest.mark.parametrize("kind", KINDS)
def test_only_the_affected_item_of_a_batch_has_a_notice(records, kind):
    assert len(records[f"batch_{kind}", True].lost_data) == 1
    assert records[f"batch_{kind}", False].lost_data is None


def test_the_number_of_notices_is_limited(records):
    assert len(records[MANY].lost_data) == lost_data.NOTICES_MAX


def test_task_show_prints_the_notice(records, cluster):
    record = records["step_thread", "wait"]
    assert record.lost_data[0] in Shell(cluster).words("task", "show", str(record.task.uuid))


def test_a_notice_appears_once_and_only_if_it_was_reported_for_the_queue_of_the_task(client):
    task = client.enqueue("own", b"")
    reports = [
        AttemptReport(task.id, token, queue, lost_data.join([queue], ""))
        for token, queue in enumerate(["own", "own", "other"], 1)
    ]
    client.report_attempts(reports)
    assert client.record(task.id).lost_data == ["own"]
