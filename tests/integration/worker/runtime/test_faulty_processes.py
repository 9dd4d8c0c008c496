"""A worker notices that a process cannot work, reports how one died, and lets children clean up."""

import signal

import pytest
from tests.integration.worker.runtime import faulty_app as tasks
from tests.integration.worker.runtime.faulty_app import TARGET
from tests.support.real_nodes.clusters import wait_until

from raftq import TaskFailed


def health(worker):
    path = worker.directory / "health"
    return path.read_text().strip() if path.exists() else ""


def test_failed_hook_is_logged_and_its_process_drains_and_restarts(worker):
    worker.start(TARGET, "--health-file", "health")
    wait_until(lambda: health(worker) == "ready")
    draining = tasks.start_outage.enqueue()
    wait_until(lambda: health(worker) == "starting" and worker.events("hook_failed"))
    assert "the token service is down" in worker.events("hook_failed")[0]["exception"]
    later = [tasks.query.enqueue() for _ in range(5)]
    worker.open_gate()
    assert draining.result("60s") not in tasks.app.gather(later, "60s")
    assert {job.status().attempts for job in [draining, *later]} == {1}
    wait_until(lambda: health(worker) == "ready")


def test_worker_stays_ready_while_another_process_is(worker):
    worker.start(TARGET, "--health-file", "health", "--processes", "2")
    wait_until(lambda: len(worker.events("worker_ready")) == 2 and health(worker) == "ready")
    tasks.start_outage.enqueue()
    wait_until(lambda: worker.events("worker_gives_up"))
    path = worker.directory / "health"
    for _ in range(2):
        written_at = path.stat().st_mtime_ns
        wait_until(lambda: path.stat().st_mtime_ns != written_at)  # noqa: B023
        assert health(worker) == "ready"
    assert tasks.query.enqueue().result("60s")


@pytest.mark.parametrize(
    ("number", "text"),
    [
        (signal.SIGSEGV, "was ended by SIGSEGV"),
        (signal.SIGKILL, "was ended by SIGKILL; did it run out of memory?"),
        (0, "ended with code 3"),
    ],
)
def test_task_shows_how_its_worker_process_died(worker, number, text):
    worker.start_and_wait(TARGET, "--lease", "9s")
    finished = tasks.query.enqueue()
    pid = finished.result("60s")
    job = tasks.die.options(max_crashes=1).enqueue(int(number))
    with pytest.raises(TaskFailed):
        job.result("60s")
    status = job.status()
    assert (status.crashes, status.failures, finished.status().crashes) == (1, 0, 0)
    assert f"worker process {pid} on " in status.errors[-1] and status.errors[-1].endswith(text)


def test_crashed_task_waits_neither_for_its_backoff_nor_for_the_backlog(worker, client):
    job = tasks.die_once.options(backoff="1h").enqueue()
    tasks.app.enqueue_many([tasks.nap.draft(0.2) for _ in range(1_000)])
    worker.start(TARGET, "--lease", "9s", "-c", "1")
    job.result("90s")
    assert "SIGKILL" in job.status().errors[0]
    assert client.queue("default").counts["ready"] > 500


def test_supervisor_reports_a_crash_before_it_exits(worker):
    worker.start_and_wait(TARGET, "--lease", "10m")
    job = tasks.die_once.enqueue()
    wait_until(lambda: worker.events("worker_process_died"))
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
    assert (job.status().state, job.status().crashes) == ("ready", 1)


def run_child_and_stop(worker, *arguments, leaves="", flush_seconds=0):
    worker.environment["FLUSH_SECONDS"] = str(flush_seconds)
    worker.start(TARGET, *arguments)
    tasks.in_child.enqueue(leaves).result("60s")
    worker.send(signal.SIGTERM)


def test_child_gets_the_drain_time_for_its_hooks_and_exit_handlers(worker):
    run_child_and_stop(worker, leaves="exit handler", flush_seconds=3)
    assert worker.wait(60) == 0 and not worker.events("child_process_killed")
    words = [line.split()[0] for line in worker.marks()]
    assert words == ["flushing", "flushed-child", "exit-handler", "flushed-worker"]


def test_replaced_child_cleans_up_while_its_successor_works(worker):
    worker.environment["FLUSH_SECONDS"] = "600"
    worker.start(TARGET, "--max-child-tasks", "1", "--children", "1", "--drain", "10m")
    tasks.app.gather([tasks.in_child.enqueue() for _ in range(3)], "60s")
    wait_until(lambda: len(worker.marks("flushing")) == 3)
    assert not worker.events("child_process_killed")


def test_oldest_child_is_killed_when_too_many_clean_up(worker):
    worker.environment["FLUSH_SECONDS"] = "600"
    worker.start(TARGET, "--max-child-tasks", "1", "--children", "1", "--drain", "10m")
    tasks.app.gather([tasks.in_child.enqueue() for _ in range(10)], "90s")
    wait_until(lambda: worker.events("child_process_killed"))
    assert "--max-child-tasks" in worker.events("child_process_killed")[0]["advice"]


def test_clean_up_of_an_interrupted_child_does_not_hold_back_its_failure(worker):
    worker.environment["FLUSH_SECONDS"] = "600"
    worker.start(TARGET, "--drain", "10m")
    with pytest.raises(TaskFailed, match="time limit"):
        tasks.hang_in_child.enqueue().result("60s")
    assert worker.events("child_process_killed")


def test_process_with_a_stuck_thread_exits_without_waiting_for_it(worker):
    """A process that waits for the thread is ended by force, before its exit handlers run."""
    worker.start(TARGET)
    with pytest.raises(TaskFailed, match="time limit"):
        tasks.hang_in_thread.enqueue().result("60s")
    assert tasks.query.enqueue().result("60s")
    assert worker.events("worker_gives_up")
    assert worker.marks("flushed-worker") and worker.marks("exit-handler")


def test_child_that_outlasts_the_drain_time_is_killed_with_a_warning(worker):
    run_child_and_stop(worker, "--drain", "3s", flush_seconds=600)
    assert worker.wait() == 0 and worker.marks("flushed-worker")
    (killed,) = worker.events("child_process_killed")
    assert killed["seconds"] >= 3


def test_second_signal_ends_the_clean_up_of_a_child(worker):
    run_child_and_stop(worker, "--drain", "10m", flush_seconds=600)
    wait_until(lambda: worker.marks("flushing"))
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0 and worker.events("child_process_killed")


def test_thread_that_a_task_has_left_does_not_get_the_drain_time(worker):
    run_child_and_stop(worker, "--drain", "10m", leaves="thread")
    assert worker.wait() == 0 and worker.marks("flushed-child")
    assert worker.events("child_process_killed")[0]["threads"] == ["forgotten"]
