"""Behaviour that the async, thread and process executors share."""

import asyncio
import gc
import time
from pathlib import Path

import pytest
from tests.support.apps import worker_tasks as tasks
from tests.support.asyncs import asynchronous, until, within
from tests.unit.worker.executors.bench import (
    KINDS,
    TASK_ID,
    call,
    executing,
    is_executing,
    lines,
    result,
)

from raftq.app.errors import RunFailed
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.outcomes import RequeueTask
from raftq.app.execution.run import machine_seconds
from raftq.protocol import limits

ECHO = dict(zip(KINDS, (tasks.echo, tasks.echo_in_thread, tasks.echo_in_process), strict=True))
FAIL = dict(zip(KINDS, (tasks.fail, tasks.fail_in_thread, tasks.fail_in_process), strict=True))
UNSTORABLE = dict(
    zip(
        KINDS,
        (tasks.unstorable, tasks.unstorable_in_thread, tasks.unstorable_in_process),
        strict=True,
    )
)
NON_RETRYABLE = dict(
    zip(KINDS, (tasks.refuse, tasks.refuse_in_thread, tasks.refuse_in_process), strict=True)
)
CONTEXT_TASKS = dict(
    zip(KINDS, (tasks.facts, tasks.facts_in_thread, tasks.facts_in_process), strict=True)
)
FOR_EVER = dict(zip(KINDS, (tasks.wait, tasks.spin_in_thread, tasks.spin_in_process), strict=True))
WAIT_FOR_ANOTHER = dict(
    zip(
        KINDS,
        (
            tasks.wait_for_another,
            tasks.wait_for_another_in_thread,
            tasks.wait_for_another_in_process,
        ),
        strict=True,
    )
)
PART = dict(zip(KINDS, (tasks.part, tasks.part_in_thread, tasks.part_in_process), strict=True))
EXTENDING = dict(
    zip(
        KINDS,
        (tasks.extend_and_wait, tasks.extend_in_thread, tasks.extend_in_process),
        strict=True,
    )
)


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_results_are_returned(kind: str) -> None:
    async with executing(kind) as executor:
        found = await asyncio.gather(*(result(executor, ECHO[kind], each) for each in range(20)))
    assert found == list(range(20))


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_attempt_does_not_start_if_its_lease_may_have_expired(
    kind: str, tmp_path: Path
) -> None:
    run, invocation = call(FOR_EVER[kind], str(tmp_path / "marks"))
    run.held_until = machine_seconds() - 0.001  # This is the state after a frozen host resumes.
    async with executing(kind) as executor:
        with pytest.raises(RequeueTask):
            await executor.run(run, invocation)
    assert lines(tmp_path / "marks") == []


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_finished_attempt_leaves_no_reference_cycle(kind: str) -> None:
    async with executing(kind) as executor:
        await result(executor, ECHO[kind], 0)
        gc.collect()
        gc.disable()
        try:
            for each in range(100):
                await result(executor, ECHO[kind], each)
            assert gc.collect() < 100
        finally:
            gc.enable()


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_exception_is_reported_with_type_message_and_only_the_tasks_frames(
    kind: str,
) -> None:
    async with executing(kind) as executor:
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(FAIL[kind], "no such address"))
    error = RemoteError.parse(caught.value.text)
    assert (error.type, error.message) == ("ValueError", "no such address")
    assert not caught.value.is_final
    assert "in _fail" in error.traceback
    assert "raftq/worker" not in error.traceback


@pytest.mark.parametrize("size", [0, limits.RESULT_BYTES_MAX + 1])
@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_unstorable_result_is_a_final_failure(kind: str, size: int) -> None:
    async with executing(kind) as executor:
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(UNSTORABLE[kind], size))
    assert caught.value.is_final
    error = RemoteError.parse(caught.value.text)
    assert error.type == "raftq.worker.errors.UnstorableResult"
    assert f"the result of task {UNSTORABLE[kind].name!r}" in error.message
    assert "The function ran to its end" in error.message


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_non_retryable_exception_is_a_final_failure(
    kind: str,
) -> None:
    async with executing(kind) as executor:
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(NON_RETRYABLE[kind]))
    assert caught.value.is_final


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_task_sees_its_context(kind: str) -> None:
    async with executing(kind) as executor:
        details = await result(executor, CONTEXT_TASKS[kind])
    assert details == [str(TASK_ID), CONTEXT_TASKS[kind].name, "q", "2", "77"]


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_attempt_stops_at_its_time_limit_with_a_traceback(kind: str, tmp_path: Path) -> None:
    marker = tmp_path / "mark"
    async with executing(kind) as executor:
        assert await result(executor, ECHO[kind], 1) == 1  # A process has started.
        started_at = time.monotonic()
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(FOR_EVER[kind], str(marker), timeout_ms=200))
        took = time.monotonic() - started_at
        assert lines(marker)[-1] == "ended", "its finally was executed"
        assert await result(executor, ECHO[kind], 2) == 2, "other tasks still run"
    assert took >= 0.2
    error = RemoteError.parse(caught.value.text)
    assert error.type == "raftq.worker.TimeLimitExceeded"
    assert error.message == "the run was stopped at its time limit of 0.2 s"
    assert f"in {FOR_EVER[kind].name}" in error.traceback


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_task_that_catches_its_time_limit_determines_the_outcome(kind: str) -> None:
    async with executing(kind) as executor:
        assert await result(executor, ECHO[kind], 1) == 1
        task = PART[kind]
        stored = await executor.run(*call(task, "half of it", timeout_ms=200))
        assert task.decode_result(stored) == "half of it"
        with pytest.raises(RunFailed) as caught:
            await executor.run(*call(task, "", timeout_ms=200))
        assert RemoteError.parse(caught.value.text).message == "too much for one run"
        assert await result(executor, ECHO[kind], 2) == 2


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_attempt_can_extend_its_deadline(kind: str) -> None:
    async with executing(kind) as executor:
        task = EXTENDING[kind]
        run, invocation = call(task, 60.0, 1.2, timeout_ms=1_000)
        assert task.decode_result(await executor.run(run, invocation)) == "done"
        with pytest.raises(RunFailed, match=r"time limit of 0\.1 s"):
            await executor.run(*call(task, 0.1, 2.0, timeout_ms=60_000))


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_attempts_that_wait_for_tasks_do_not_block_other_attempts(
    kind: str, tmp_path: Path
) -> None:
    marker = tmp_path / "mark"
    async with executing(kind, 1) as executor:
        for _ in range(2):
            calls = [call(WAIT_FOR_ANOTHER[kind], str(marker)) for _ in range(3)]
            waiting = [asyncio.create_task(executor.run(*each)) for each in calls]
            assert await within(60, result(executor, ECHO[kind], 1)) == 1
            assert not any(each.done() for each in waiting)
            marker.touch()
            await within(30, asyncio.gather(*waiting))
            marker.unlink()


@pytest.mark.parametrize("kind", KINDS)
@asynchronous
async def test_cancelled_attempt_is_interrupted_and_awaited(kind: str, tmp_path: Path) -> None:
    marker = tmp_path / "mark"
    async with executing(kind) as executor:
        assert await result(executor, ECHO[kind], 1) == 1
        running = asyncio.create_task(executor.run(*call(FOR_EVER[kind], str(marker))))
        if kind == "process":
            await until(lambda: lines(marker) == ["began"])
        elif kind == "thread":
            await until(lambda: is_executing(FOR_EVER[kind]))
        else:  # Attempts start in order, so this one has started when the next one has finished.
            await asyncio.create_task(result(executor, ECHO[kind], 1))
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert lines(marker)[-1] == "ended"
        assert await result(executor, ECHO[kind], 2) == 2
