"""Child processes are replaced at their limits, and their deaths count as crashes."""

import asyncio
import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest
from tests.support.apps import hooked_tasks
from tests.support.apps import worker_tasks as tasks
from tests.support.asyncs import asynchronous, until
from tests.support.processes import exists
from tests.unit.worker.executors.bench import call, lines, processes, result

from raftq.app.errors import RunFailed
from raftq.app.execution.outcomes import ChildStartupFailed, RunCrashed
from raftq.app.execution.run import Run
from raftq.app.tasks.task import Task
from raftq.worker.executors.processes import ChildOptions, ProcessExecutor
from raftq.worker.executors.thread_bridge import LoopBridge


@pytest.mark.fresh_processes
@asynchronous
async def test_child_is_reused() -> None:
    async with processes(1) as executor:
        pids = [await result(executor, tasks.pid) for _ in range(5)]
        assert len(set(pids)) == 1 and pids[0] != os.getpid()
        assert executor.started_total == 1
    assert not exists(pids[0]), "closing ends it"


@asynchronous
async def test_number_of_children_is_limited() -> None:
    async with processes(2) as executor:
        await asyncio.gather(*(result(executor, tasks.pid) for _ in range(12)))
        assert executor.started_total == 2


@asynchronous
async def test_child_is_replaced_after_its_task_limit() -> None:
    async with processes(1, tasks_max=2) as executor:
        pids = [await result(executor, tasks.pid) for _ in range(5)]
    assert pids[0] == pids[1] != pids[2] == pids[3] != pids[4]
    assert not any(exists(pid) for pid in pids)


@pytest.mark.fresh_processes
@asynchronous
async def test_child_over_its_memory_limit_is_replaced_after_the_attempt() -> None:
    async with processes(1, memory_max_bytes=200 << 20) as executor:
        first = await result(executor, tasks.grow, 1)
        assert await result(executor, tasks.grow, 300) == first, "the run itself ends well"
        assert await result(executor, tasks.pid) != first


@pytest.mark.parametrize(
    ("task", "args", "reason"),
    [
        (tasks.exit_at_once, (3,), r"child process \d+ ended with code 3"),
        (tasks.exit_at_once, (0,), r"child process \d+ ended with code 0"),
        (tasks.kill_itself, (), r"child process \d+ was ended by SIGKILL; did it run out of mem"),
        (tasks.kill_itself_and_leave_a_child, (), r"child process \d+ was ended by SIGKILL"),
    ],
)
@asynchronous
async def test_child_death_is_a_crash_and_the_next_attempt_gets_a_new_child(
    task: Task[..., Any], args: tuple[object, ...], reason: str
) -> None:
    async with processes(1) as executor:
        await result(executor, tasks.pid)
        with pytest.raises(RunCrashed) as caught:
            await executor.run(*call(task, *args))
        assert re.match(reason, str(caught.value))
        assert await result(executor, tasks.echo_in_process, 1) == 1


@asynchronous
async def test_sys_exit_in_a_child_is_an_ordinary_failure() -> None:
    async with processes(1) as executor:
        before = await result(executor, tasks.pid)
        with pytest.raises(RunFailed, match="SystemExit: 3"):
            await executor.run(*call(tasks.leave_politely))
        assert await result(executor, tasks.pid) == before


@asynchronous
async def test_death_of_an_idle_child_affects_no_task() -> None:
    async with processes(1) as executor:
        pid = await result(executor, tasks.pid)
        os.kill(pid, signal.SIGKILL)
        await until(lambda: all(child.has_exited for child in executor._idle))
        assert await result(executor, tasks.pid) != pid


@asynchronous
async def test_external_signals_do_not_stop_an_attempt(tmp_path: Path) -> None:
    """A signal to a group of processes is meant for the worker, which drains."""
    marker = tmp_path / "mark"
    async with processes(1) as executor:
        pid = await result(executor, tasks.pid)
        run = asyncio.create_task(result(executor, tasks.sleep_in_process, 0.5, str(marker)))
        await until(lambda: lines(marker))
        for number in (signal.SIGTERM, signal.SIGINT):
            os.kill(pid, number)
        assert await run is None
        assert await result(executor, tasks.pid) == pid


@asynchronous
async def test_failed_import_delays_the_next_child_with_backoff() -> None:
    worker_loop = LoopBridge(asyncio.get_running_loop())
    async with ProcessExecutor(
        worker_loop, 1, ChildOptions("tests.support.no_such:app")
    ) as executor:
        pauses: list[float] = []
        for _ in range(2):
            for _ in range(2):  # The second attempt falls into the backoff.
                with pytest.raises(ChildStartupFailed, match=r"there is no module 'tests\.support"):
                    await executor.run(*call(tasks.pid))
            pauses.append(executor._backoff_seconds)
            executor._next_try_at = 0.0  # Skip the backoff.
        assert pauses == [1.0, 2.0]
        assert executor.started_total == 2


@asynchronous
async def test_lifespan_hooks_run_in_each_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    marker = tmp_path / "mark"
    monkeypatch.setenv("HOOK_MARK", str(marker))
    worker_loop = LoopBridge(asyncio.get_running_loop())
    options = ChildOptions("tests.support.apps.hooked_tasks:app")
    payload = hooked_tasks.what_is_open.payload((), {}, {})
    run = Run(bytes(16), "q", 77, 1, payload)
    invocation = hooked_tasks.app.read(payload)
    async with ProcessExecutor(worker_loop, 1, options) as executor:
        found = await executor.run(run, invocation)
        assert hooked_tasks.what_is_open.decode_result(found) == ["child"]
        assert not marker.exists()
    assert marker.read_text() == "closed"
    monkeypatch.setenv("HOOK_BREAKS", "1")
    async with ProcessExecutor(worker_loop, 1, options) as executor:
        with pytest.raises(ChildStartupFailed, match="no such model"):
            await executor.run(run, invocation)


@asynchronous
async def test_large_arguments_and_errors_are_transferred() -> None:
    async with processes(1) as executor:
        payload = "x" * 900_000
        with pytest.raises(RunFailed, match="ValueError: xxx"):
            await executor.run(*call(tasks.fail_in_process, payload))


@asynchronous
async def test_forked_helpers_exit_on_sigterm() -> None:
    async with processes(1) as executor:
        assert await result(executor, tasks.end_helpers_in_process) == [-signal.SIGTERM] * 40
