"""Whatever a task reports in a child process reaches its worker."""

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from tests.support.asyncs import asynchronous
from tests.unit.worker.executors import child_tasks as tasks

from raftq.app.errors import RunFailed, UnreadablePayload
from raftq.app.execution.outcomes import RunCrashed
from raftq.app.execution.run import Run
from raftq.worker.executors.processes import ChildOptions, ProcessExecutor
from raftq.worker.executors.thread_bridge import LoopBridge


def pool():
    options = ChildOptions(f"{tasks.__name__}:app")
    return ProcessExecutor(LoopBridge(asyncio.get_running_loop()), 1, options)


def call(task, *args, token=1):
    payload = task.payload(args, {}, {})
    run = Run(bytes(16), "q", token, 1, payload, _keeps_failures=True, _keeps_feeds=True)
    run.tell, run._watch_feed = Mock(), Mock()
    return run, tasks.app.read(payload)


@asynchronous
async def test_progress_and_items_always_arrive_but_follow_ups_only_after_a_success():
    async with pool() as executor:
        for token, fails in [(1, False), (2, True)]:
            run, invocation = call(tasks.report, fails, token=token)
            with pytest.raises(RunFailed, match="bad") if fails else nullcontext():
                await executor.run(run, invocation)
            assert b"halfway" in run.tell.call_args.args[0]
            assert len(run.follow_ups) == (0 if fails else 1)
            run._watch_feed.assert_called_once()
            feed, confirm = run._watch_feed.call_args.args
            assert len(feed.entries) == 3
            confirm(feed.last_offset)  # A late confirmation must not stop the child.
        assert executor.started_total == 1


@asynchronous
async def test_log_survives_a_crash():
    async with pool() as executor:
        run, invocation = call(tasks.log_and_crash)
        with pytest.raises(RunCrashed):
            await executor.run(run, invocation)
    assert b"the last line" in run.log


@asynchronous
async def test_payload_that_only_the_child_cannot_read_is_no_failure():
    async with pool() as executor:
        run, invocation = call(tasks.report, False)
        run.payload = run.payload.replace(b"report", b"rename")
        with pytest.raises(UnreadablePayload, match="rename"):
            await executor.run(run, invocation)


@asynchronous
async def test_fork_has_the_default_signal_handlers_and_leaves_no_signal_blocked():
    task = tasks.has_default_signals_after_fork
    async with pool() as executor:
        assert task.decode_result(await executor.run(*call(task))) is True
