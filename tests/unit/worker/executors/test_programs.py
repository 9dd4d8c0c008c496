"""The subprocesses of a task, including those of a shell, are stopped with its attempt."""

import asyncio
import signal
import subprocess
import sys
import threading
import time
from asyncio.base_subprocess import BaseSubprocessTransport
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.apps import worker_tasks as tasks
from tests.support.asyncs import asynchronous, until
from tests.unit.worker.executors.bench import (
    ESCALATION_GRACE,
    call,
    executing,
    lines,
    postpone_time_limits,
    result,
)

from raftq.app.errors import RunFailed
from raftq.app.execution.outcomes import StillRunning
from raftq.app.tasks.task import Task
from raftq.common import started_programs

pytestmark = pytest.mark.only_if(sys.platform == "linux", reason="they are found in /proc")
IGNORE_SIGTERM = "trap '' TERM;"
KINDS = [
    ("async", tasks.call_from_loop),
    ("thread", tasks.call_from_thread),
    ("process", tasks.call_from_process),
]


def running(marker: Path) -> list[started_programs.Program]:
    """Return the task's recorded subprocesses that are still alive."""
    pids = {int(line) for line in lines(marker)}
    return started_programs.find_all(lambda each: each.pid in pids)


@pytest.mark.parametrize("deaf", ["", IGNORE_SIGTERM])
@pytest.mark.parametrize(("kind", "task"), KINDS)
@asynchronous
async def test_subprocesses_are_stopped_at_the_time_limit(
    kind: str, task: Task[..., Any], deaf: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    marker = tmp_path / "mark"
    postpone_time_limits(monkeypatch, lambda: len(lines(marker)) == 2)
    async with executing(kind, 1, grace=ESCALATION_GRACE) as executor:
        with pytest.raises(RunFailed, match="time limit") as caught:
            await executor.run(*call(task, str(marker), deaf, timeout_ms=50))
        assert not isinstance(caught.value, StillRunning)
        assert len(lines(marker)) == 2 and running(marker) == []


@pytest.mark.parametrize(("kind", "task"), KINDS[:2])
@asynchronous
async def test_lease_that_is_lost_while_subprocesses_exit_kills_them_and_keeps_the_outcome(
    kind, task, tmp_path, monkeypatch, caplog
):
    marker = tmp_path / "mark"
    postpone_time_limits(monkeypatch, lambda: lines(marker))
    # The task's own shell obeys SIGTERM, so that the attempt ends before its other subprocesses.
    stubborn = f"({IGNORE_SIGTERM} sleep 90 & echo $! >{marker}; wait); exit;"
    async with executing(kind, 1) as executor:
        run = asyncio.create_task(executor.run(*call(task, str(marker), stubborn, timeout_ms=50)))
        await until(lambda: "subprocesses_stopped" in caplog.messages)
        assert running(marker)
        run.cancel()
        await asyncio.wait([run])
        assert running(marker) == []
        assert isinstance(run.exception(), RunFailed)


@asynchronous
async def test_only_the_main_thread_of_a_child_receives_the_interrupt(tmp_path, monkeypatch):
    """Otherwise, the task could continue after its subprocess was stopped."""
    marker, task = tmp_path / "mark", tasks.call_with_signal_blocked
    postpone_time_limits(monkeypatch, marker.exists)
    async with executing("process", 1) as executor:
        status = await executor.run(*call(task, str(marker), timeout_ms=50))
    assert task.decode_result(status) == -signal.SIGTERM


@pytest.mark.fresh_processes
@pytest.mark.parametrize(("kind", "task"), KINDS)
@asynchronous
async def test_subprocesses_are_stopped_on_cancellation(
    kind: str, task: Task[..., Any], tmp_path: Path
) -> None:
    marker = tmp_path / "mark"
    async with executing(kind, 1) as executor:
        run = asyncio.create_task(result(executor, task, str(marker)))
        await until(lambda: len(lines(marker)) == 2)
        assert len(running(marker)) == 2
        run.cancel()
        with pytest.raises(asyncio.CancelledError):
            await run
        assert running(marker) == []


@asynchronous
async def test_a_step_does_not_continue_when_its_subprocess_is_stopped(tmp_path: Path) -> None:
    marker = tmp_path / "mark"
    async with executing("process", 1) as executor:
        run = asyncio.create_task(result(executor, tasks.call_from_timed_step, str(marker)))
        await until(lambda: len(lines(marker)) == 2)
        run.cancel()
        with pytest.raises(asyncio.CancelledError):
            await run
    assert running(marker) == [] and not marker.with_suffix(".continued").exists()


@asynchronous
async def test_subprocesses_are_stopped_if_cancelled_while_they_start(tmp_path: Path) -> None:
    marker = tmp_path / "mark"
    started_programs.track_subprocesses(asyncio.get_running_loop(), lambda _: None)
    children = partial(started_programs.started_by_thread, threading.get_native_id(), 30)
    earlier = set(children())
    run = asyncio.create_task(tasks.call_from_loop.function(str(marker)))
    deadline = time.monotonic() + 30
    while set(children()) <= earlier and not run.done():
        await asyncio.sleep(0)
    while len(lines(marker)) < 2 and time.monotonic() < deadline:
        time.sleep(0.01)  # This blocks the loop, so that the start is not complete.
    assert len(running(marker)) == 2
    run.cancel()
    await asyncio.wait([run])
    assert run.cancelled() and running(marker) == []


@asynchronous
async def test_transport_of_a_stopped_subprocess_is_closed_before_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    marker, transports = tmp_path / "mark", []
    report_exit = BaseSubprocessTransport._process_exited

    def report_exit_late(transport, status) -> None:
        """Act like a child watcher whose thread is not scheduled for a while."""
        transports.append(transport)
        asyncio.get_running_loop().call_later(0.2, report_exit, transport, status)

    monkeypatch.setattr(BaseSubprocessTransport, "_process_exited", report_exit_late)
    async with executing("async", 1) as executor:
        run = asyncio.create_task(result(executor, tasks.call_from_loop, str(marker)))
        await until(lambda: len(lines(marker)) == 2)
        run.cancel()
        await asyncio.wait([run])
        await until(lambda: transports)
    assert [each.is_closing() for each in transports] == [True]


@asynchronous
async def test_running_subprocess_is_not_killed_when_transports_are_closed() -> None:
    transports = started_programs.track_subprocesses(asyncio.get_running_loop(), lambda _: None)
    program = await asyncio.create_subprocess_exec("sleep", "30")
    await started_programs.close_exited(transports, 0)
    program.terminate()
    assert await program.wait() == -signal.SIGTERM


def test_subprocesses_of_an_earlier_attempt_are_not_matched() -> None:
    with subprocess.Popen(["sleep", "30"]) as earlier:
        time.sleep(0.5)  # The kernel records start times in coarse ticks.
        started_at = time.monotonic()
        with subprocess.Popen(["sleep", "30"]) as later:
            seconds = time.monotonic() - started_at + 0.25
            found = started_programs.started_by_thread(threading.get_native_id(), seconds)
            both = started_programs.started_by_thread(threading.get_native_id(), 100)
            later.kill()
        earlier.kill()
    assert [each.pid for each in found] == [later.pid]
    assert {each.pid for each in both} >= {earlier.pid, later.pid}


@asynchronous
async def test_killed_subprocess_is_awaited(monkeypatch) -> None:
    with subprocess.Popen(["sleep", "30"]) as program:
        late = asyncio.get_running_loop().call_later
        monkeypatch.setattr(started_programs, "send", lambda *_: late(0.1, program.kill))
        await started_programs.wait_or_kill(started_programs.with_descendants([program.pid]), 0)
        assert program.poll() is not None


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_thread_owns_its_processes_but_not_the_shared_helpers(method: str) -> None:
    # A new interpreter is needed, because the helpers start only once in a process.
    script = """
import multiprocessing, sys, threading, time
from raftq.common import started_programs

def start():
    process = multiprocessing.get_context(sys.argv[1]).Process(target=time.sleep, args=(60,))
    process.daemon = True
    process.start()
    return process

def start_another():
    start()
    started.set()
    threading.Event().wait()

started_programs.track_multiprocessing()
own, started = start(), threading.Event()
threading.Thread(target=start_another, daemon=True).start()
assert started.wait(60)
found = started_programs.started_by_thread(threading.get_native_id(), 100)
assert [each.pid for each in found] == [own.pid], (found, own.pid)
"""
    subprocess.run([sys.executable, "-c", script, method], check=True, timeout=100)


@asynchronous
async def test_child_of_the_fork_server_is_stopped_with_its_attempt(tmp_path: Path) -> None:
    marker = tmp_path / "mark"
    async with executing("thread", 1) as executor:
        run = asyncio.create_task(result(executor, tasks.use_fork_server, str(marker)))
        await until(lambda: len(lines(marker)) == 1)
        assert len(running(marker)) == 1
        run.cancel()
        with pytest.raises(asyncio.CancelledError):
            await run
        assert running(marker) == []
