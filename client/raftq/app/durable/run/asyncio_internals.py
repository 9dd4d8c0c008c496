"""The private parts of asyncio that replays read, and a check of them for a worker's start.

asyncio has no public way to find out whether a run has callbacks left, what awaits an asyncio task,
or which asyncio task has entered its TaskGroup.
"""

import asyncio
import inspect
import logging
import platform
from collections import deque
from collections.abc import Iterator
from contextvars import Context
from types import FrameType
from typing import Any, Final, cast

from raftq.app.errors import InvalidTask

_log: Final = logging.getLogger("raftq.app.durable.asyncio_internals")
"""Log configurations may name this logger."""
TIMEOUT_EXIT: Final = asyncio.Timeout.__aexit__.__code__
"""The code that raises the TimeoutError of `asyncio.timeout`."""


def ready_handles(loop: asyncio.AbstractEventLoop) -> deque[asyncio.Handle] | None:
    """Return the live queue of a loop's next callbacks, or None for a loop such as uvloop."""
    ready = getattr(loop, "_ready", None)
    return cast("deque[asyncio.Handle]", ready) if isinstance(ready, deque) else None


def newest_contexts(ready: deque[Any], after: asyncio.Handle | None) -> Iterator[Context]:
    """Yield the contexts of the ready callbacks that were queued after `after`, newest first.

    A context shows which run has scheduled the callback. That run still has code to execute.
    """
    for handle in reversed(ready.copy()):  # Other threads may append to it.
        if handle is after:
            return
        yield handle._context


def done_callbacks(task: Any) -> list[tuple[Any, Context]]:
    """Return the callbacks that an asyncio task calls when it ends, each with its context."""
    return list(task._callbacks or ())


def peek_exception(task: Any) -> BaseException | None:
    """Return an asyncio task's exception, without silencing its "never retrieved" warning."""
    return cast("BaseException | None", task._exception)


def group_parent(task: asyncio.Task[Any]) -> asyncio.Task[Any] | None:
    """Return the asyncio task that has entered the TaskGroup of `task`, if it is in one."""
    # A TaskGroup adds one of its bound methods to each of its tasks as a done callback.
    owners = [getattr(callback, "__self__", None) for callback, _ in done_callbacks(task)]
    groups: list[Any] = [owner for owner in owners if isinstance(owner, asyncio.TaskGroup)]
    return groups[0]._parent_task if groups else None


def waiting_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of an asyncio task's nested coroutines. `get_stack` has only the first."""
    awaiting: object = task.get_coro()
    while inspect.iscoroutine(awaiting) and awaiting.cr_frame:
        yield awaiting.cr_frame
        # Descend into what it awaits. If that is raftq's `Limited` wrapper, which enforces the time
        # limit, continue with the wrapped coroutine in its `work` attribute.
        awaiting = getattr(awaiting.cr_await, "work", awaiting.cr_await)


async def check_asyncio(*, is_required: bool) -> None:
    """Check that asyncio's private attributes behave as this module assumes.

    Args:
        is_required: Whether a failed check raises InvalidTask. Otherwise it logs a warning.
    """
    try:
        await _probe_private_attributes()
    except Exception as error:
        message = (
            f"async steps cannot be replayed correctly, because asyncio's private attributes have "
            f"changed ({error!r}) in Python {platform.python_version()}, or by a library that "
            "patches asyncio: upgrade raftq, or use another Python version or event loop"
        )
        if is_required:
            raise InvalidTask(message) from error
        _log.warning("asyncio_not_supported", extra={"error": message})


async def _probe_private_attributes() -> None:
    """Use each private attribute once, and raise if it does not behave as this module assumes."""
    await _probe_task_exception()
    await _probe_task_group()
    _probe_ready_queue()


async def _probe_task_exception() -> None:
    failure = RuntimeError()

    async def fail() -> None:
        raise failure

    task = asyncio.create_task(fail())
    await asyncio.gather(task, return_exceptions=True)
    _expect("Task._exception", peek_exception(task) is failure)


async def _probe_task_group() -> None:
    context = Context()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(asyncio.sleep(0))
        task.add_done_callback(_do_nothing, context=context)
        _expect("Task._callbacks", done_callbacks(task)[-1] == (_do_nothing, context))
        _expect("TaskGroup._parent_task", group_parent(task) is asyncio.current_task())


def _probe_ready_queue() -> None:
    loop, context = asyncio.get_running_loop(), Context()
    handle: Any = loop.call_soon(_do_nothing, context=context)
    if (ready := ready_handles(loop)) is not None:
        _expect("Handle._context", handle in ready.copy() and handle._context is context)
    else:  # Only other implementations, such as uvloop, may lack the queue of ready callbacks.
        _expect("BaseEventLoop._ready", not isinstance(loop, asyncio.BaseEventLoop))


def _do_nothing(*_: object) -> None:
    pass


def _expect(attribute: str, is_as_assumed: bool) -> None:
    if not is_as_assumed:
        raise ValueError(f"{attribute} has an unexpected value")
