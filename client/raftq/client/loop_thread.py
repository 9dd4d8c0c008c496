"""The background thread of a blocking client, whose event loop runs the calls of other threads.

If a client is dropped without being closed, the garbage collector stops the thread. The collector
can run anywhere, even inside code that this thread depends on, so it only requests the stop. The
interpreter waits for the thread at exit.

The collector also runs `__del__` methods, usually on this thread because it allocates the most
objects. A call from a `__del__` is detached: waiting for it would block all other calls.
"""

import asyncio
import atexit
import logging
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from raftq.client.async_client import AsyncClient
from raftq.client.direct_calls import DirectCalls
from raftq.client.frame_internals import is_called_by_finalizer
from raftq.client.green_threads import keep_loop_to_this_greenlet
from raftq.client.thread_bridge import ThreadBridge, ThreadCall, wait_for_lock
from raftq.client.transport.clock import new_client_loop
from raftq.client.transport.forks import after_fork, notice_fork
from raftq.common.asyncio_tasks import cancel_and_wait

_END_SECONDS: Final = 2.0
_DETACHED_SECONDS: Final = 1.0
"""How long shutdown waits for detached calls."""
_log = logging.getLogger(__name__)


class LoopThread:
    """A running thread with an event loop. It closes `client` when it stops."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self.loop: Final = new_client_loop()
        self.bridge: Final = ThreadBridge(self.loop)
        route = client._cluster_route
        self.direct: Final = None if route is None else DirectCalls(client, route, self.bridge)
        self._stop_requested: asyncio.Future[None] = self.loop.create_future()
        self._has_ended = False
        self._closers: Final[deque[threading.Lock]] = deque()
        """One lock for each thread that waits in `stop`, released when this thread has stopped."""
        self._detached: Final[set[asyncio.Task[None]]] = set()
        self._thread = threading.Thread(target=self._serve, name="raftq-client", daemon=True)
        self._thread.start()
        _running[self._thread.ident or 0] = self

    @property
    def is_current(self) -> bool:
        return _running.get(threading.get_ident()) is self

    def run_detached(self, call: Callable[[AsyncClient], Coroutine[Any, Any, object]]) -> None:
        """Run a coroutine on the thread without waiting for it. A failure is only logged."""

        async def run() -> None:
            task = asyncio.current_task()
            assert task is not None, "a coroutine that was submitted is a task"
            self._detached.add(task)
            task.add_done_callback(self._detached.discard)
            try:
                await call(self._client)
            except Exception as error:
                _log.error("call_of_dropped_object_failed", extra={"error": str(error)})

        self.bridge.submit(ThreadCall(self.bridge, run))

    def request_stop(self) -> None:
        """Ask the thread to finish its calls and stop. This is idempotent."""
        with suppress(RuntimeError):  # The loop is already closed.
            self.loop.call_soon_threadsafe(self._on_stop_request)

    def stop(self) -> None:
        """Stop the thread and wait for it."""
        self.request_stop()
        ended = threading.Lock()
        ended.acquire()
        self._closers.append(ended)
        # Check the flag after adding the lock: the thread sets the flag before it releases the
        # locks.
        if not self._has_ended:
            wait_for_lock(ended)
        self._thread.join()  # The thread is about to exit.

    def _on_stop_request(self) -> None:
        if not self._stop_requested.done():
            self._stop_requested.set_result(None)

    def _serve(self) -> None:
        """Run the loop until a stop is requested, then close everything that the thread opened."""
        loop = self.loop
        keep_loop_to_this_greenlet()
        try:
            while not self._stop_requested.done():
                # A call that raises one of these stops the loop. Restarting it notifies the caller.
                with suppress(SystemExit, KeyboardInterrupt):
                    loop.run_until_complete(self._stop_requested)
            loop.run_until_complete(self._end_calls())
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.run_until_complete(loop.shutdown_default_executor())
        finally:
            loop.close()
            _running.pop(threading.get_ident(), None)
            self._has_ended = True
            for closer in list(self._closers):
                closer.release()

    async def _end_calls(self) -> None:
        """Close the client, and wait until every call has notified its caller."""
        self.bridge.start_pending()
        self.bridge.close()
        if self.direct is not None:
            self.direct.end()
        await asyncio.sleep(0)  # Let newly started calls register as detached.
        if self._detached:
            await asyncio.wait(self._detached, timeout=_DETACHED_SECONDS)
        await self._client.close()
        calls = asyncio.all_tasks() - {asyncio.current_task()}
        if calls:
            _, late = await asyncio.wait(calls, timeout=_END_SECONDS)
            await cancel_and_wait(*late, timeout=_END_SECONDS)


def is_in_finalizer() -> bool:
    """Return whether the caller is a finalizer that runs on a client's thread."""
    return threading.get_ident() in _running and is_called_by_finalizer()


_running: Final[dict[int, LoopThread]] = {}
"""Keyed by thread id, which the system may reuse."""
after_fork(_running.clear)  # Only the forking thread exists in the child.


@atexit.register
def _end_all() -> None:
    """Stop all loops before the interpreter exits, to avoid warnings about running loops."""
    notice_fork()
    threads = list(_running.values())
    for thread in threads:
        thread.request_stop()
    for thread in threads:
        thread.stop()
