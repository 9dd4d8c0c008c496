"""One run of a function, from decoded arguments to the bytes of its result.

Executors call this where the function is to run: `aperform` on the loop, `perform` in a thread or a
child process. What it raises is the failure of the run.
"""

import asyncio
import inspect
import threading
from collections.abc import Coroutine, Generator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from raftq.client.thread_bridge import wait_for_lock
from raftq.worker.errors import UnstorableResult
from raftq.worker.hooks import Hook, entered
from raftq.worker.tasks.context import Context, running_as
from raftq.worker.tasks.task import Invocation


def perform(invocation: Invocation, context: Context) -> bytes | None:
    """Run a `def` and return its result as bytes.

    Raises:
        Exception: The function's own, or that of a hook.
        UnstorableResult: The result cannot be stored, or is more than the cluster keeps.
    """
    with _around(invocation, context):
        result = invocation.task.function(*invocation.args, **invocation.kwargs)
        if result is None:
            return None
        if inspect.iscoroutine(result):
            result = result_of(result)
        elif inspect.isawaitable(result):
            raise UnstorableResult(
                invocation.task.name, "is an awaitable, which nobody awaits: make it async def"
            )
    return invocation.task.encode_result(result)


async def aperform(invocation: Invocation, context: Context) -> bytes | None:
    """Run an `async def` and return its result as bytes; raises what `perform` does."""
    with _around(invocation, context):
        result = await invocation.task.function(*invocation.args, **invocation.kwargs)
    return invocation.task.encode_result(result)


def _around(invocation: Invocation, context: Context) -> AbstractContextManager[None]:
    """Make the context current and enter the hooks."""
    hooks = (context.app or invocation.task.app).hooks
    return _with_hooks(hooks, context) if hooks else running_as(context)


@contextmanager
def _with_hooks(hooks: Sequence[Hook], context: Context) -> Generator[None]:
    with running_as(context), entered(each.running(context) for each in hooks):
        yield


_loops: list[asyncio.AbstractEventLoop] = []
"""Where tasks run in this process; the newest counts."""


def open_for_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """A loop runs tasks from now on."""
    _loops.append(loop)


def closed_for_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """A loop runs no more tasks."""
    _loops.remove(loop)


def result_of(coroutine: Coroutine[Any, Any, object]) -> object:
    """Wait for a coroutine and return its result; whoever interrupts this thread cancels it."""
    if not _loops:
        return asyncio.run(coroutine)
    future = asyncio.run_coroutine_threadsafe(coroutine, _loops[-1])
    is_over = threading.Lock()
    is_over.acquire()
    future.add_done_callback(lambda _: is_over.release())
    try:
        wait_for_lock(is_over)
    except BaseException:
        future.cancel()
        raise
    return future.result()
