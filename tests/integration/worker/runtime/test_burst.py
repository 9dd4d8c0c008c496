"""`raftq worker --burst` exits once its queues have nothing ready or running, and no earlier."""

import pytest
from tests.integration.worker.runtime import faulty_app as tasks
from tests.integration.worker.runtime.faulty_app import TARGET
from tests.support.real_nodes.clusters import raftq_inside, wait_until


@pytest.mark.parametrize("options", [[], ["--processes", "2"], ["--debug"]], ids=str)
def test_burst_runs_the_backlog_and_what_it_enqueues(worker, options):
    jobs = [tasks.nap.enqueue(1), tasks.in_child.enqueue(), tasks.countdown.enqueue(20)]
    jobs += [tasks.limited.enqueue() for _ in range(6)]
    queues = "default,first,second,limited"
    worker.start(TARGET, "--burst", "--drain", "0s", "-q", queues, *options)
    assert worker.wait(90) == 0
    assert {(job.status().state, job.status().attempts) for job in jobs} == {("done", 1)}
    assert len(worker.marks("count")) == 21


def test_burst_leaves_scheduled_tasks_paused_queues_and_other_queues(worker, client):
    client.pause("first")
    client.enqueue("elsewhere", b"")
    jobs = [tasks.postpone.enqueue(), tasks.countdown.enqueue(0)]
    worker.start(TARGET, "--burst")
    status = worker.wait(60)
    client.resume("first")
    assert status == 0 and worker.events("burst_finished")[0]["scheduled"] == 1
    assert [job.status().state for job in jobs] == ["scheduled", "ready"]


def test_burst_outlasts_a_crash_and_a_replacement(worker):
    jobs = [tasks.die_once.enqueue(), *[tasks.nap.enqueue(0) for _ in range(3)]]
    worker.start(TARGET, "--burst", "--lease", "3s", "--max-process-tasks", "2")
    assert worker.wait(90) == 0
    assert {job.status().state for job in jobs} == {"done"}


def test_burst_waits_for_a_task_that_another_worker_may_return(worker, client):
    job = tasks.query.enqueue()
    (lease,) = client.lease("default", worker="other")
    worker.start_and_wait(TARGET, "--burst")
    wait_until(lambda: tasks.nap.enqueue(1).result("30s") is None)
    client.requeue(lease.token)
    assert worker.wait(60) == 0 and job.status().state == "done"


def test_burst_fails_if_its_process_cannot_start(worker):
    worker.environment["BROKEN_HOOK"] = "1"
    worker.start(TARGET, "--burst")
    assert worker.wait() == 1 and "the database is down" in worker.log


@pytest.mark.parametrize(
    "options", [["--burst", "--reload"], ["--debug", "--reload"], ["--debug", "--processes", "2"]]
)
def test_options_that_contradict_each_other_are_rejected(options):
    ended = raftq_inside("worker", TARGET, *options)
    assert ended.code == 2 and options[1] in ended.err
