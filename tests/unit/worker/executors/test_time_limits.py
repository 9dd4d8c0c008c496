"""How uncooperative code is stopped, and what is reported when it cannot be."""

import asyncio
import logging
import threading
import time
from pathlib import Path

import pytest
from tests.support.apps import worker_tasks as tasks
from tests.support.asyncs import asynchronous, turns, until, within
from tests.unit.worker.executors.bench import (
    ESCALATION_GRACE,
    SHORT_GRACE,
    call,
    executing,
    is_executing,
    lines,
    result,
)

from raftq.app.errors import RunFailed
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution import interrupting
from raftq.app.execution.interrupting import interrupt_run
from raftq.app.execution.outcomes import Interrupted, RequeueTask, StillRunning
from raftq.client.interrupts import clear_in_thread
from raftq.worker.executors.event_loop import LoopExecutor


@asynchronous
async def test_python_code_that_blocks_the_loop_is_interrupted_and_other_tasks_live() -> None:
    async with executing("async", grace=ESCALATION_GRACE) as executor:
        other = asyncio.create_task(executor.run(*call(tasks.extend_and_wait, 60.0, 1.5)))
        await turns()  # Attempts start in the order in which they are submitted.
        with pytest.raises(RunFailed, match="time limit") as caught:
            await executor.run(*call(tasks.block, timeout_ms=200))
        assert not isinstance(caught.value, StillRunning)
        assert "in block" in RemoteError.parse(caught.value.text).traceback
        assert await other == tasks.extend_and_wait.encode_result("done")


@asynchronous
async def test_c_call_that_blocks_the_loop_is_reported_as_still_running() -> None:
    async with executing("async", grace=SHORT_GRACE) as executor:
        with pytest.raises(StillRunning) as caught:
            await executor.run(*call(tasks.block_in_c, 2.5, timeout_ms=200))
    assert "in block_in_c" in RemoteError.parse(caught.value.text).traceback


@asynchronous
async def test_coroutine_that_swallows_cancellation_is_reported_as_still_running() -> None:
    async with executing("async", grace=SHORT_GRACE) as executor:
        with pytest.raises(StillRunning) as caught:
            await executor.run(*call(tasks.swallow, timeout_ms=200))
        assert await result(executor, tasks.echo, 1) == 1
    error = RemoteError.parse(caught.value.text)
    assert error.type == "raftq.worker.TimeLimitExceeded"
    assert "in swallow" in error.traceback


@asynchronous
async def test_attempt_that_waits_for_a_blocked_loop_does_not_fail() -> None:
    async with executing("async") as executor:
        blocking = asyncio.create_task(executor.run(*call(tasks.block_in_c, 0.2)))
        assert await result(executor, tasks.echo, 1) == 1
        await blocking


@asynchronous
async def test_task_that_blocks_the_loop_is_logged_once_with_advice(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING, "raftq.worker"):
        async with executing("async") as executor:
            assert isinstance(executor, LoopExecutor)
            await executor.run(*call(tasks.block_in_c, 3.2))
            assert await result(executor, tasks.echo, 1) == 1
            (record,) = [each for each in caplog.records if each.message == "loop_blocked"]
            assert record.__dict__["task_name"] == "block_in_c"
            assert "plain def" in record.__dict__["advice"]
            assert "in block_in_c" in record.__dict__["exception"]


@asynchronous
async def test_decorated_coroutine_runs_on_the_task_loop_and_stops_at_its_limit(
    tmp_path: Path,
) -> None:
    marker = tmp_path / "mark"
    async with executing("async"), executing("thread") as executor:
        with pytest.raises(RunFailed, match="time limit") as caught:
            await executor.run(*call(tasks.wait_decorated, str(marker), timeout_ms=200))
        assert not isinstance(caught.value, StillRunning)
        await until(lambda: lines(marker) == ["began-raftq-loop", "ended"])


@asynchronous
async def test_thread_blocked_in_c_is_reported_as_still_running() -> None:
    async with executing("thread", 2, grace=SHORT_GRACE) as executor:
        with pytest.raises(StillRunning) as caught:
            await executor.run(*call(tasks.sleep_in_thread, 20.0, timeout_ms=200))
        echoed = await within(10, result(executor, tasks.echo_in_thread, 1))
        assert echoed == 1, "another thread is free"
    assert "in sleep_in_thread" in RemoteError.parse(caught.value.text).traceback


@asynchronous
async def test_unwanted_attempt_keeps_its_time_limit(tmp_path: Path) -> None:
    marker = tmp_path / "mark"
    async with executing("thread", 1, grace=SHORT_GRACE) as executor:
        unwanted = asyncio.create_task(
            executor.run(*call(tasks.sleep_in_thread, 30.0, str(marker), timeout_ms=1_500))
        )
        await until(lambda: lines(marker))
        unwanted.cancel()  # A lost lease has the same effect.
        with pytest.raises(StillRunning) as caught:
            await unwanted
    assert "in sleep_in_thread" in RemoteError.parse(caught.value.text).traceback


@asynchronous
async def test_thread_is_started_only_if_none_is_idle() -> None:
    before = set(threading.enumerate())
    async with executing("thread", 2) as executor:
        for value in range(3):
            assert await result(executor, tasks.echo_in_thread, value) == value
        assert len(set(threading.enumerate()) - before) == 1
        runs = [executor.run(*call(tasks.sleep_in_thread, 0.1)) for _ in range(3)]
        await asyncio.gather(*runs)
        assert len(set(threading.enumerate()) - before) == 2


@asynchronous
async def test_waiting_for_a_thread_does_not_count_against_the_time_limit() -> None:
    async with executing("thread", 1) as executor:
        first = asyncio.create_task(executor.run(*call(tasks.sleep_in_thread, 1.5)))
        await turns()
        await executor.run(*call(tasks.echo_in_thread, 1, timeout_ms=1_000))
        await first


@asynchronous
async def test_cancelled_attempt_that_waits_for_a_thread_never_starts() -> None:
    async with executing("thread", 1) as executor:
        first = asyncio.create_task(executor.run(*call(tasks.wait_in_thread, 3_600.0)))
        await turns()
        waiting = asyncio.create_task(executor.run(*call(tasks.echo_in_thread, 1)))
        await turns()
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert not first.done()
        first.cancel()
        await asyncio.wait([first])
        assert await result(executor, tasks.echo_in_thread, 2) == 2


@asynchronous
async def test_interrupt_never_hits_the_next_attempt_on_its_thread() -> None:
    """Many attempts finish almost exactly at their time limit."""
    async with executing("thread", 1) as executor:
        ended: list[str] = []
        for _ in range(150):
            try:
                await executor.run(*call(tasks.sleep_in_thread, 0.005, timeout_ms=5))
                ended.append("in time")
            except RunFailed as error:
                assert "time limit" in error.text
                ended.append("too late")
            assert await result(executor, tasks.echo_in_thread, 1) == 1
        assert len(ended) == 150


@asynchronous
async def test_task_group_stops_at_its_time_limit() -> None:
    async with executing("async") as executor:
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(tasks.wait_in_group, timeout_ms=100))
    error = RemoteError.parse(caught.value.text)
    assert error.type == "raftq.worker.TimeLimitExceeded"
    assert "in wait_in_group" in error.traceback


@asynchronous
async def test_a_thread_that_cleans_up_for_too_long_is_interrupted_again() -> None:
    async with executing("thread", 1, grace=ESCALATION_GRACE) as executor:
        with pytest.raises(RunFailed, match="time limit") as caught:
            await executor.run(*call(tasks.clean_up_in_thread, timeout_ms=100))
        assert not isinstance(caught.value, StillRunning)
        assert await result(executor, tasks.echo_in_thread, 1) == 1


@asynchronous
async def test_process_that_ignores_interrupts_is_killed() -> None:
    async with executing("process", grace=SHORT_GRACE) as executor:
        await result(executor, tasks.echo_in_process, 1)
        with pytest.raises(RunFailed, match="time limit"):
            await executor.run(*call(tasks.ignore_in_process, timeout_ms=200))
        assert await result(executor, tasks.echo_in_process, 1) == 1


@asynchronous
async def test_process_in_a_system_call_stops_promptly_at_its_limit() -> None:
    async with executing("process") as executor:
        await result(executor, tasks.echo_in_process, 1)
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(tasks.sleep_in_process, 3_600.0, timeout_ms=200))
    assert "in sleep_in_process" in RemoteError.parse(caught.value.text).traceback


@asynchronous
async def test_cancelled_process_that_ignores_interrupts_is_killed(tmp_path: Path) -> None:
    async with executing("process", grace=SHORT_GRACE) as executor:
        await result(executor, tasks.echo_in_process, 1)
        running = asyncio.create_task(
            executor.run(*call(tasks.ignore_in_process, str(tmp_path / "started")))
        )
        await until((tmp_path / "started").exists)
        running.cancel()
        async with asyncio.timeout(20):
            with pytest.raises(asyncio.CancelledError):
                await running
        assert await result(executor, tasks.echo_in_process, 1) == 1


def test_withdrawn_interrupt_is_not_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    gate, ended = threading.Lock(), threading.Event()
    outcomes: list[str] = []

    def wait_at_gate() -> None:
        with gate:
            outcomes.append("continued")

    def run() -> None:
        try:
            wait_at_gate()
        except Interrupted:
            outcomes.append("interrupted")
        ended.set()

    monkeypatch.setattr(interrupting, "TASK_CALLERS", (run.__code__,))
    for take_back in (True, False):
        gate.acquire()
        ended.clear()
        thread = threading.Thread(target=run)
        thread.start()
        assert thread.ident is not None
        while not interrupt_run(thread.ident, Interrupted):
            time.sleep(0.001)
        if take_back:
            clear_in_thread(thread.ident)
        gate.release()
        thread.join(20)
        assert ended.is_set()
    assert outcomes[0] == "continued" and "interrupted" in outcomes[1:]


@asynchronous
async def test_interrupted_thread_leaves_no_logging_lock_held(
    tmp_path: Path,
) -> None:
    handler = logging.FileHandler(tmp_path / "log")
    logger = logging.getLogger("raftq.tests.chatty")
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        async with executing("thread", 8) as executor:
            for _ in range(6):
                runs = [executor.run(*call(tasks.log_in_thread, timeout_ms=50)) for _ in range(8)]
                for ended in await asyncio.gather(*runs, return_exceptions=True):
                    assert isinstance(ended, RunFailed) and not isinstance(ended, StillRunning)
                assert handler.lock is not None and handler.lock.acquire(timeout=10)
                handler.lock.release()
    finally:
        logger.removeHandler(handler)
        handler.close()


@asynchronous
async def test_thread_that_waits_repeatedly_is_interrupted() -> None:
    async with executing("thread", 1) as executor:
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(tasks.wait_in_thread, 30.0, timeout_ms=100))
        assert not isinstance(caught.value, StillRunning)
        assert await result(executor, tasks.echo_in_thread, 1) == 1


@asynchronous
async def test_sys_exit_in_a_coroutine_fails_one_attempt_and_not_the_loop() -> None:
    async with executing("async") as executor:
        with pytest.raises(RunFailed, match="this part cannot continue"):
            await within(10, executor.run(*call(tasks.exit_in_a_part)))
        assert await within(10, result(executor, tasks.echo, 1)) == 1


@asynchronous
async def test_attempt_stalled_by_another_task_does_not_exceed_its_limit() -> None:
    async with executing("async", grace=SHORT_GRACE) as executor:
        extending = tasks.extend_and_wait
        held_up = asyncio.create_task(executor.run(*call(extending, 1.0, 0.1)))
        await turns()  # Attempts start in the order in which they are submitted.
        await executor.run(*call(tasks.block_in_c, 1.9))
        assert await within(10, held_up) == extending.encode_result("done")


@asynchronous
async def test_deadline_cannot_be_extended_after_it_has_passed(tmp_path: Path) -> None:
    async with executing("process", grace=SHORT_GRACE) as executor:
        await result(executor, tasks.echo_in_process, 1)
        with pytest.raises(RunFailed, match=r"time limit of 0\.2 s"):
            await within(
                15, executor.run(*call(tasks.extend_when_ended_in_process, timeout_ms=200))
            )
        unwanted = asyncio.create_task(
            executor.run(*call(tasks.extend_when_ended_in_process, str(tmp_path / "started")))
        )
        await until((tmp_path / "started").exists)
        unwanted.cancel()
        with pytest.raises(asyncio.CancelledError):
            await within(15, unwanted)


@asynchronous
async def test_task_is_requeued_unexecuted_if_no_thread_can_start(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    marker = tmp_path / "mark"

    def fail_to_start(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async with executing("thread", 2) as executor:
        with monkeypatch.context() as short, pytest.raises(RequeueTask, match="no thread"):
            short.setattr(threading.Thread, "start", fail_to_start)
            await executor.run(*call(tasks.sleep_in_thread, 0.0, str(marker)))
        assert await within(10, result(executor, tasks.echo_in_thread, 1)) == 1
        with monkeypatch.context() as short:
            short.setattr(threading.Thread, "start", fail_to_start)
            runs = [result(executor, tasks.echo_in_thread, each) for each in range(3)]
            assert await within(10, asyncio.gather(*runs)) == [0, 1, 2], "one thread does them all"
    assert not marker.exists()


@asynchronous
async def test_thread_that_waits_for_the_cluster_is_interrupted() -> None:
    async with executing("thread", 1) as executor:
        waiting = asyncio.create_task(executor.run(*call(tasks.wait_for_an_answer)))
        await until(lambda: is_executing(tasks.wait_for_an_answer))
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await within(10, waiting)
        assert await within(10, result(executor, tasks.echo_in_thread, 1)) == 1


@asynchronous
async def test_shared_timer_does_not_retain_a_finished_attempt() -> None:
    async with executing("async") as executor:
        await executor.run(*call(tasks.echo, 1, timeout_ms=60_000))
        assert isinstance(executor, LoopExecutor) and not executor.worker_loop.deferred
