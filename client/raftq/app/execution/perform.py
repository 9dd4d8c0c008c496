"""Calls a task's function with its hooks, and serializes the result.

Executors call `aperform` on the task loop, and `perform` in a thread or a child process. Any
exception fails the attempt, except `RunStopped`, with which a durable task ends a run.
"""

import asyncio
import inspect
import threading
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

from raftq.app.codecs.threads import wait_for_future
from raftq.app.context import Context, running_as
from raftq.app.durable.drivers.driver import run_blocking
from raftq.app.durable.ending.rounds import start_round_if_requested
from raftq.app.durable.run.stops import stop_for_upgrade
from raftq.app.errors import UnstorableResult
from raftq.app.execution.outcomes import RunStopped
from raftq.app.hooks import Hook, entered
from raftq.app.serialization.round_trip import KEPT
from raftq.app.tasks.task import Invocation


def perform(invocation: Invocation, context: Context) -> bytes | None:
    """Run a `def` task and return its serialized result.

    Raises:
        Exception: The function or a hook raised it.
        UnstorableResult: The result cannot be serialized or is too large.
        RunStopped: The task must be suspended, needs newer nodes, or has lost its lease.
    """
    run, task, result = context._run, invocation.task, None
    assert run is not None
    try:
        with _task_scope(invocation, context):
            try:
                run._caller = threading.get_ident()
                if run.has_steps or task.version or run._journal or run._feed_position:
                    run_blocking(context._journal.start(run, task.version, task._patches))
                result = task.function(*invocation.args, **invocation.kwargs)
                if type(result) not in KEPT and inspect.isawaitable(result):
                    if not inspect.iscoroutine(result):
                        problem = "is an awaitable, which is never awaited: make it async def"
                        raise UnstorableResult(task.name, problem)
                    result = result_of(result)
            except BaseException as error:
                if run._journal is None or not run_blocking(run._journal.end(run, error)):
                    raise
            else:
                if run._journal is not None:
                    run_blocking(run._journal.end(run, None))
                    start_round_if_requested(run._journal.state, run, invocation, result)
    except Exception as error:
        _stop_if_too_old(error)
        raise
    if run._journal is not None and (stop := run._journal.state.stop):
        raise RunStopped(stop.reason, stop.suspension, stop.delay_seconds)
    return None if result is None else task._encode_result(result, context)


async def aperform(invocation: Invocation, context: Context) -> bytes | None:
    """The equivalent of `perform` for an `async def` task."""
    run, task, result = context._run, invocation.task, None
    assert run is not None
    try:
        with _task_scope(invocation, context):
            try:
                run._caller = asyncio.current_task()
                if run.has_steps or task.version or run._journal or run._feed_position:
                    await context._journal.start(run, task.version, task._patches)
                result = await task.function(*invocation.args, **invocation.kwargs)
            except GeneratorExit:
                raise
            except BaseException as error:
                if run._journal is None or not await run._journal.end(run, error):
                    raise
            else:
                if run._journal is not None:
                    await run._journal.end(run, None)
                    start_round_if_requested(run._journal.state, run, invocation, result)
    except Exception as error:
        _stop_if_too_old(error)
        raise
    if run._journal is not None and (stop := run._journal.state.stop):
        raise RunStopped(stop.reason, stop.suspension, stop.delay_seconds)
    return None if result is None else task._encode_result(result, context)


def _stop_if_too_old(error: Exception) -> None:
    if stop := stop_for_upgrade(error):
        raise RunStopped(stop.reason, None, stop.delay_seconds) from None


def _task_scope(invocation: Invocation, context: Context) -> AbstractContextManager[None]:
    """Make the context current and enter the hooks."""
    hooks: Any = (context.app or invocation.task.app).hooks
    return entered(_scopes(hooks, context)) if hooks else running_as(context)


def _scopes(hooks: Sequence[Hook], context: Context) -> Iterator[AbstractContextManager[object]]:
    """Call each hook only after the context is current and the earlier hooks have been entered."""
    yield running_as(context)
    for hook in hooks:
        yield hook.running(context)


task_loops: list[asyncio.AbstractEventLoop] = []
"""The event loops that run tasks in this process. The newest one is used."""


def result_of(coroutine: Coroutine[Any, Any, object]) -> object:
    """Wait for a coroutine and return its result. Interrupting this thread cancels the
    coroutine."""
    if not task_loops:
        return asyncio.run(coroutine)
    future = asyncio.run_coroutine_threadsafe(coroutine, task_loops[-1])
    try:
        return wait_for_future(future)
    finally:
        future.cancel()  # This has no effect once it has finished.
