"""`raftq worker` on a real cluster: deployments, deaths and hangs do not affect other tasks."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.integration.worker import jobs
from tests.integration.worker.command import WorkerCommand
from tests.support.processes import exists, is_running
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq.app.serialization import envelope
from raftq.client import Client, EnqueuedTask, TaskState
from raftq.local_cluster import LocalCluster
from raftq.worker import Task

KINDS: dict[str, Task[..., Any]] = {
    "async": jobs.hold,
    "thread": jobs.hold_in_thread,
    "process": jobs.hold_in_process,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.fixture
def client(cluster: LocalCluster) -> Generator[Client]:
    """Provide a client, and cancel all remaining tasks after the test.

    The tasks of a killed worker would otherwise return when their leases expire, half a minute
    later, and disturb the worker of another test, for example by hanging.
    """
    with Client(cluster.addresses) as made:
        yield made
        for queue in ("default", "narrow"):
            made.cancel_where(queue=queue)


@pytest.fixture
def worker(cluster: LocalCluster, client: Client, tmp_path: Path) -> Generator[WorkerCommand]:
    """Provide a worker that stops before the client cancels the remaining tasks."""
    made = WorkerCommand(tmp_path, cluster.addresses)
    yield made
    made.end()


def enqueue(client: Client, task: Task[..., Any], *args: object, **options: Any) -> EnqueuedTask:
    """Enqueue a task as its App would."""
    return client.enqueue(task.queue, task.payload(args, {}, {}, options.get("timeout_ms")))


def is_done(client: Client, task: EnqueuedTask) -> bool:
    return client.task(task.id).state is TaskState.DONE


# ---------------------------------------------------------------- signals


def test_first_signal_lets_attempts_finish_and_stops_leasing(
    worker: WorkerCommand, client: Client
) -> None:
    tasks = [enqueue(client, each, str(worker.directory)) for each in KINDS.values()]
    worker.start_and_wait("jobs:app", "-c", "3")
    wait_until(lambda: len(worker.marks("began")) == 3)
    worker.send(signal.SIGTERM)
    wait_until(lambda: worker.events("worker_process_drains"))
    later = enqueue(client, jobs.version)
    worker.open_gate()
    assert worker.wait() == 0
    for task in tasks:
        status = client.task(task.id)
        assert (status.state, status.attempts) == (TaskState.DONE, 1)
    assert client.task(later.id).state is TaskState.READY


def test_second_signal_requeues_immediately_and_uses_no_attempt(
    worker: WorkerCommand, client: Client
) -> None:
    tasks = [enqueue(client, each, str(worker.directory)) for each in KINDS.values()]
    worker.start_and_wait("jobs:app", "--drain", "1h")
    wait_until(lambda: len(worker.marks("began")) == 3)
    worker.send(signal.SIGINT)
    wait_until(lambda: worker.events("worker_process_drains"))
    worker.send(signal.SIGINT)
    assert worker.wait() == 0
    for task in tasks:
        status = client.task(task.id)
        assert (status.state, status.attempts) == (TaskState.READY, 0), worker.log
        assert (status.failures, status.crashes) == (0, 0)


def test_attempts_that_outlast_the_drain_are_requeued(
    worker: WorkerCommand, client: Client
) -> None:
    tasks = [enqueue(client, each, str(worker.directory)) for each in KINDS.values()]
    worker.start_and_wait("jobs:app", "--drain", "200ms")
    wait_until(lambda: len(worker.marks("began")) == 3)
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
    states = [(client.task(each.id).state, client.task(each.id).attempts) for each in tasks]
    assert states == [(TaskState.READY, 0)] * 3


def test_a_signal_to_every_process_is_one_signal(worker: WorkerCommand, client: Client) -> None:
    """systemd signals the whole group, and the supervisor also forwards its own signal."""
    tasks = [enqueue(client, each, str(worker.directory)) for each in KINDS.values()]
    worker.start_and_wait("jobs:app")
    wait_until(lambda: len(worker.marks("began")) == 3)
    worker.send_to_all(signal.SIGTERM)
    wait_until(lambda: worker.events("worker_process_drains"))
    worker.open_gate()
    assert worker.wait() == 0
    assert all(client.task(each.id).attempts == 1 and is_done(client, each) for each in tasks)


def test_worker_logs_an_unreachable_cluster_and_still_stops_on_a_signal(tmp_path: Path) -> None:
    worker = WorkerCommand(tmp_path, "127.0.0.1:1")
    try:
        worker.start()
        wait_until(lambda: worker.events("cluster_unreachable"))
        assert "raftq dev" in worker.events("cluster_unreachable")[0]["advice"]
        worker.send(signal.SIGTERM)
        assert worker.wait() == 0
    finally:
        worker.end()


# ---------------------------------------------------------------- deaths


def test_a_child_process_that_dies_is_a_crash_and_its_task_comes_back_at_once(
    worker: WorkerCommand, client: Client
) -> None:
    worker.start_and_wait("jobs:app", "--lease", "1h")
    task = enqueue(client, jobs.die_once, str(worker.directory))
    wait_until(lambda: is_done(client, task))
    status = client.task(task.id)
    assert (status.attempts, status.crashes, status.failures) == (2, 1, 0)


def test_terminating_a_forked_helper_does_not_stop_the_worker(
    worker: WorkerCommand, client: Client
) -> None:
    worker.start_and_wait()
    before = worker.worker_pids()
    task = enqueue(client, jobs.end_a_helper, str(worker.directory))
    wait_until(lambda: is_done(client, task))
    assert jobs.end_a_helper.decode_result(client.task(task.id).result) == -signal.SIGTERM
    assert worker.worker_pids() == before and not worker.events("worker_process_drains")


def test_task_that_repeatedly_stops_its_worker_crashes_each_time(
    worker: WorkerCommand, client: Client
) -> None:
    worker.start_and_wait("jobs:app", "--drain", "100ms")
    task = enqueue(client, jobs.end_the_worker, str(worker.directory))
    wait_until(lambda: client.task(task.id).crashes >= 2, 60)
    assert client.task(task.id).failures == 0
    assert "a signal ended its worker process" in client.task(task.id).errors[0]
    client.cancel(task.id)


def test_a_worker_process_that_is_killed_is_replaced_and_its_tasks_run_again(
    worker: WorkerCommand, client: Client
) -> None:
    task = enqueue(client, jobs.hold_in_process, str(worker.directory))
    worker.start_and_wait("jobs:app", "--lease", "3s")
    wait_until(lambda: worker.marks("began"))
    (killed,) = worker.worker_pids()
    (child,) = (int(line.split()[1]) for line in worker.marks("began"))
    os.kill(killed, signal.SIGKILL)
    wait_until(lambda: worker.events("worker_process_died"))
    wait_until(lambda: not is_running(child))
    wait_until(lambda: len(worker.marks("began")) == 2)
    worker.open_gate()
    wait_until(lambda: is_done(client, task))
    assert client.task(task.id).crashes == 1
    assert worker.worker_pids() != [killed]


def test_killed_worker_process_leaves_no_subprocesses_behind(
    worker: WorkerCommand, client: Client
) -> None:
    worker.start_and_wait()
    enqueue(client, jobs.call_a_program, str(worker.directory))
    wait_until(lambda: worker.marks("called-"))
    program = int(worker.marks("called-")[0].split()[0].removeprefix("called-"))
    assert is_running(program)
    os.kill(worker.worker_pids()[0], signal.SIGKILL)
    wait_until(lambda: not is_running(program))


def test_worker_processes_whose_parent_is_gone_drain_and_end(
    worker: WorkerCommand, client: Client
) -> None:
    tasks = [enqueue(client, each, str(worker.directory)) for each in KINDS.values()]
    worker.start_and_wait("jobs:app", "--processes", "2")
    wait_until(lambda: len(worker.marks("began")) == 3)
    below = worker.pids()[1:]
    worker.send(signal.SIGKILL)
    worker.wait()
    wait_until(lambda: worker.events("worker_process_drains"))
    worker.open_gate()
    wait_until(lambda: not any(is_running(pid) for pid in below))
    assert all(is_done(client, each) for each in tasks)


def test_orphans_are_reaped_as_process_1_must(worker: WorkerCommand, client: Client) -> None:
    worker.start_and_wait("jobs:app", as_reaper=True)
    enqueue(client, jobs.leave_an_orphan, str(worker.directory))
    wait_until(lambda: worker.marks("left-"))
    orphan = int(worker.marks("left-")[0].split()[0].removeprefix("left-"))
    wait_until(lambda: not exists(orphan))


# ---------------------------------------------------------------- hangs


def test_hanging_thread_fails_only_its_own_task(worker: WorkerCommand, client: Client) -> None:
    worker.start_and_wait()
    (before,) = worker.worker_pids()
    neighbour = enqueue(client, jobs.hold, str(worker.directory))
    wait_until(lambda: worker.marks("began"))
    task = enqueue(client, jobs.hang, timeout_ms=200)
    wait_until(lambda: worker.events("worker_gives_up"))
    assert client.task(task.id).state is TaskState.LEASED, "no second attempt runs concurrently"
    worker.open_gate()
    wait_until(lambda: worker.worker_pids() not in ([before], []))
    status = client.task(task.id)
    assert status.failures >= 1 and status.crashes == 0
    assert status.errors[0].startswith("raftq.worker.TimeLimitExceeded: the run was stopped")
    assert "in hang" in status.errors[0]
    assert (is_done(client, neighbour), client.task(neighbour.id).attempts) == (True, 1)
    later = enqueue(client, jobs.version)
    wait_until(lambda: is_done(client, later))


@pytest.mark.parametrize("task", [jobs.hang_in_thread, jobs.hang_on_the_loop])
def test_hanging_code_does_not_prevent_a_stop(
    worker: WorkerCommand, client: Client, task: Task[..., Any]
) -> None:
    made = enqueue(client, task, str(worker.directory))
    worker.start_and_wait("jobs:app", "--drain", "1h")
    wait_until(lambda: worker.marks("began"))
    worker.send(signal.SIGTERM)
    wait_until(lambda: worker.events("worker_process_drains"))
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
    status = client.task(made.id)
    assert (status.state, status.attempts) == (TaskState.READY, 0), worker.log


# ---------------------------------------------------------------- queues and code


def test_no_more_tasks_of_a_queue_run_than_its_limit(worker: WorkerCommand, client: Client) -> None:
    tasks = [enqueue(client, jobs.overlap, str(worker.directory)) for _ in range(20)]
    others = [enqueue(client, jobs.version) for _ in range(20)]
    worker.start_and_wait("jobs:app", "-q", "default", "-q", "narrow:2", "-c", "8")
    wait_until(lambda: all(is_done(client, each) for each in (*tasks, *others)))
    running, most = 0, 0
    for line in worker.marks():
        running += 1 if line.startswith("in") else -1
        most = max(most, running)
    assert most == 2


def test_modules_that_the_app_does_not_import_are_included(
    worker: WorkerCommand, client: Client
) -> None:
    code = "from raftq import shared_task\n@shared_task(execution='process')\ndef far(): return 7\n"
    (worker.directory / "far_away.py").write_text(code)
    worker.start_and_wait("jobs:app", "--include", "far_away")
    payload = envelope.pack("far", [], {}, envelope.Extras(module="far_away"))
    task = client.enqueue("default", payload)
    wait_until(lambda: is_done(client, task))
    assert client.task(task.id).result == b"\x07"


def test_sighup_reloads_the_code_without_interrupting_attempts(
    worker: WorkerCommand, client: Client
) -> None:
    worker.start_and_wait("jobs:app", "--processes", "2")
    running = enqueue(client, jobs.hold, str(worker.directory))
    wait_until(lambda: worker.marks("began") and len(worker.events("worker_ready")) == 2)
    old = set(worker.worker_pids())
    source = worker.directory / "jobs.py"
    text = source.read_text()
    source.write_text(text.replace('VERSION = "first"', 'VERSION = "the second'))
    worker.send(signal.SIGHUP)
    wait_until(lambda: worker.events("reload_failed"))
    assert set(worker.worker_pids()) == old, "broken code replaces nothing"
    source.write_text(text.replace('VERSION = "first"', 'VERSION = "the third"'))
    worker.send(signal.SIGHUP)
    wait_until(lambda: len(worker.events("worker_ready")) == 4)
    wait_until(lambda: len(worker.events("worker_process_drains")) == 2)
    task = enqueue(client, jobs.version)
    wait_until(lambda: is_done(client, task))
    assert jobs.version.decode_result(client.task(task.id).result) == "the third"
    assert not is_done(client, running)
    worker.open_gate()
    wait_until(lambda: is_done(client, running))
    assert client.task(running.id).attempts == 1
    wait_until(lambda: len(worker.worker_pids()) == 2 and not old & set(worker.worker_pids()))
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0


SHOP = """
import os, sys
from raftq import App
app = App()

@app.task(name="origins", execution="process")
def origins():
    import lazy
    return [__file__, lazy.__file__, sys.prefix, os.getcwd()]
"""


def deploy(release):
    (release / "lib").mkdir(parents=True)
    (release / "lib" / "lazy.py").touch()
    (release / "shop.py").write_text(SHOP)
    (release / "venv" / "bin").mkdir(parents=True)
    for name in ("bin/python", "lib", "pyvenv.cfg"):
        (release / "venv" / name).symlink_to(Path(sys.prefix, name))
    release.with_name("next").symlink_to(release)
    release.with_name("next").replace(release.with_name("current"))


def test_only_a_reload_follows_a_symlink_to_a_new_release(worker, client):
    root = worker.directory.resolve()

    def releases_in_use():
        task = client.enqueue("default", envelope.pack("origins", [], {}, envelope.Extras()))
        wait_until(lambda: is_done(client, task))
        paths = msgspec.msgpack.decode(client.task(task.id).result)
        return {Path(path).relative_to(root).parts[0] for path in paths}

    deploy(root / "first")
    variables = {"RAFTQ_ADDRESSES": worker.addresses, "PYTHONPATH": f"{root}/current/lib"}
    command = [root / "first/venv/bin/python", "-m", "raftq.cli.main", "worker", "shop:app"]
    with (root / "log").open("ab") as log:
        worker.process = subprocess.Popen(
            command, cwd=root / "current", env=ENVIRONMENT | variables, stdout=log, stderr=log
        )
    wait_until(lambda: worker.events("worker_ready"))
    deploy(root / "second")
    assert releases_in_use() == {"first"}
    shutil.rmtree(root / "first")
    worker.send(signal.SIGHUP)
    wait_until(lambda: worker.events("worker_process_replaced"))
    assert releases_in_use() == {"second"}
    assert worker.events("worker_reloads")[-1]["directory"] == str(root / "second")
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0


def test_changed_code_is_loaded_and_broken_code_is_waited_for(
    worker: WorkerCommand, client: Client
) -> None:
    worker.start_and_wait("jobs:app", "--reload")
    source = worker.directory / "jobs.py"
    text = source.read_text()
    source.write_text(text.replace('VERSION = "first"', 'VERSION = "the second'))
    wait_until(lambda: worker.events("worker_waits"))
    assert "SyntaxError" in worker.log
    source.write_text(text.replace('VERSION = "first"', 'VERSION = "the third"'))
    wait_until(lambda: len(worker.events("worker_ready")) == 2)
    task = enqueue(client, jobs.version)
    wait_until(lambda: is_done(client, task))
    assert jobs.version.decode_result(client.task(task.id).result) == "the third"
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
