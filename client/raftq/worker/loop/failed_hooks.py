"""Calls an App's `failed` hooks in a worker, in the order of the failures."""

import asyncio
from collections.abc import Coroutine, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, Final

from raftq.app.execution.run import Run
from raftq.app.execution.settlements import call_failed_hooks
from raftq.app.hooks import Hook
from raftq.protocol.commands import FailItem

_CLOSE_SECONDS: Final = 5.0


class FailedHooks:
    """Calls the hooks on a thread of their own, because they may block on a network.

    An async hook is awaited on `task_loop`, where it can use what a `working` hook has opened.
    """

    def __init__(self, hooks: Sequence[Hook], task_loop: asyncio.AbstractEventLoop) -> None:
        self._hooks = [hook for hook in hooks if type(hook).failed is not Hook.failed]
        self._task_loop = task_loop
        self._thread = ThreadPoolExecutor(1, "raftq-hooks")
        self._closed = Future[object]()

    def report(self, run: Run, item: FailItem, is_dead: bool) -> None:
        if self._hooks:
            self._thread.submit(call_failed_hooks, self._hooks, run, item, is_dead, self._await)

    def _await(self, call: Coroutine[Any, Any, object]) -> None:
        if self._closed.done():
            call.close()
        else:
            awaiting = asyncio.run_coroutine_threadsafe(call, self._task_loop)
            wait([awaiting, self._closed], return_when="FIRST_COMPLETED")
            if not awaiting.cancel():
                awaiting.result()
                return
        raise TimeoutError("the worker stopped before this async hook had finished")

    async def close(self) -> None:
        """Wait briefly for the remaining calls. Async ones cannot outlast the task loop."""
        closing = asyncio.create_task(asyncio.to_thread(self._thread.shutdown))
        await asyncio.wait([closing], timeout=_CLOSE_SECONDS)
        self._closed.set_result(None)
