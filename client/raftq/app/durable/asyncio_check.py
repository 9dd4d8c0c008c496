"""Verifies the private attributes of asyncio on which `failures.py` and `rest.py` rely."""

import asyncio
import logging
import platform
from collections import deque
from contextvars import Context
from typing import Any, Final

from raftq.app.durable.failures import group_parent
from raftq.app.errors import InvalidTask

_log: Final = logging.getLogger(__name__)


async def check_asyncio(*, is_required: bool) -> None:
    """If the running loop or its tasks are unsupported, raise InvalidTask or log a warning."""
    try:
        await _probe()
    except Exception as error:
        message = (
            f"async steps cannot be replayed correctly, because asyncio's private attributes have "
            f"changed ({error!r}) in Python {platform.python_version()}, or by a library that "
            "patches asyncio: upgrade raftq, or use another Python version or event loop"
        )
        if is_required:
            raise InvalidTask(message) from error
        _log.warning("asyncio_not_supported", extra={"error": message})


async def _probe() -> None:
    loop, failure = asyncio.get_running_loop(), RuntimeError()

    async def fail() -> None:
        raise failure

    task: Any = asyncio.create_task(fail())
    await asyncio.gather(task, return_exceptions=True)
    _expect("Task._exception", task._exception is failure)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(asyncio.sleep(0))
        task.add_done_callback(id, context=(context := Context()))
        _expect("Task._callbacks", task._callbacks[-1] == (id, context))
        _expect("TaskGroup._parent_task", group_parent(task) is asyncio.current_task())
    handle: Any = loop.call_soon(int, context=context)
    if isinstance(ready := getattr(loop, "_ready", None), deque):
        _expect("Handle._context", handle in ready.copy() and handle._context is context)
    else:  # The fallback is meant for other implementations, such as uvloop.
        _expect("BaseEventLoop._ready", not isinstance(loop, asyncio.BaseEventLoop))


def _expect(attribute: str, is_as_assumed: bool) -> None:
    if not is_as_assumed:
        raise ValueError(f"{attribute} has an unexpected value")
