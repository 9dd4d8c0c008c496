"""The thread on which a blocking client lives: an event loop that runs the calls of other threads.

Whoever drops a client without closing it has the garbage collector end the thread, and the
collector may run anywhere: in the middle of something that this thread needs. So it only tells the
thread to end; the interpreter waits for it before it ends itself.

The collector also runs each `__del__`, and mostly here, because this thread makes most objects.
What a `__del__` calls is begun then, and nobody waits for it: that would hold up all other calls.
"""

import asyncio
import atexit
import logging
import os
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from types import FrameType
from typing import Any, Final, TypeVar

from raftq.client.async_client import AsyncClient
from raftq.client.green_threads import keep_loop_to_this_greenlet
from raftq.client.thread_bridge import ThreadBridge, ThreadCall, wait_for_lock

R = TypeVar("R")
_END_SECONDS: Final = 2.0
_UNHEARD_SECONDS: Final = 1.0
"""How long the end of the thread waits for calls that nobody waits for."""
_log = logging.getLogger(__name__)


class LoopThread:
    """A running thread with the loop of a client.

    Args:
        client: Is closed when the thread ends.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self.loop: Final = asyncio.new_event_loop()
        self.bridge: Final = ThreadBridge(self.loop)
        """Runs what other threads ask for."""
        self._told_to_end: asyncio.Future[None] = self.loop.create_future()
        self._has_ended = False
        self._closers: Final[deque[threading.Lock]] = deque()
        """Each is held until the thread has ended."""
        self._unheard: Final[set[asyncio.Task[None]]] = set()
        self._thread = threading.Thread(target=self._serve, name="raftq-client", daemon=True)
        self._thread.start()
        _running[self._thread.ident or 0] = self

    @property
    def is_current(self) -> bool:
        """Whether this is the calling thread."""
        return _running.get(threading.get_ident()) is self

    def begin(self, call: Callable[[AsyncClient], Coroutine[Any, Any, object]]) -> None:
        """Run a coroutine on the thread without waiting; only the log tells if it fails."""
        self.bridge.submit(ThreadCall(self.bridge, lambda: self._run_unheard(call)))

    def tell_to_end(self) -> None:
        """Have the thread end its calls, then itself; harmless when repeated."""
        with suppress(RuntimeError):  # It has ended.
            self.loop.call_soon_threadsafe(self._hear)

    def end(self) -> None:
        """Have the thread end, and wait until it has."""
        self.tell_to_end()
        ended = threading.Lock()
        ended.acquire()
        self._closers.append(ended)
        # Looked at only now: the thread releases the locks when it has said that it ends.
        if not self._has_ended:
            wait_for_lock(ended)
        self._thread.join()  # It is at its last instructions.

    # ------------------------------------------------------------ on the thread

    def _hear(self) -> None:
        if not self._told_to_end.done():
            self._told_to_end.set_result(None)

    def _serve(self) -> None:
        """Run the loop until it is told to end; what the thread opened, the thread closes."""
        loop = self.loop
        keep_loop_to_this_greenlet()
        try:
            while not self._told_to_end.done():
                # A call that raises one of these ends the loop; its caller is told when it goes on.
                with suppress(SystemExit, KeyboardInterrupt):
                    loop.run_until_complete(self._told_to_end)
            loop.run_until_complete(self._end_calls())
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.run_until_complete(loop.shutdown_default_executor())
        finally:
            loop.close()
            _running.pop(threading.get_ident(), None)
            self._has_ended = True
            for closer in list(self._closers):
                closer.release()

    async def _run_unheard(
        self, call: Callable[[AsyncClient], Coroutine[Any, Any, object]]
    ) -> None:
        task = asyncio.current_task()
        assert task is not None, "a coroutine that was submitted is a task"
        self._unheard.add(task)
        task.add_done_callback(self._unheard.discard)
        try:
            await call(self._client)
        except Exception as error:
            _log.error("call_of_dropped_object_failed", extra={"error": str(error)})

    async def _end_calls(self) -> None:
        """Close the client and wait until each of its calls has told its caller."""
        self.bridge.begin()
        self.bridge.end()
        await asyncio.sleep(0)  # What has just begun says whether somebody waits for it.
        if self._unheard:
            await asyncio.wait(self._unheard, timeout=_UNHEARD_SECONDS)
        await self._client.close()
        calls = asyncio.all_tasks() - {asyncio.current_task()}
        if calls:
            _, late = await asyncio.wait(calls, timeout=_END_SECONDS)
            for call in late:
                call.cancel()
            if late:
                await asyncio.wait(late, timeout=_END_SECONDS)


def is_dropping() -> bool:
    """Tell whether this is the thread of a client, which is here only to drop an object."""
    if threading.get_ident() not in _running:
        return False
    frame: FrameType | None = sys._getframe()  # pyright: ignore[reportPrivateUsage] - documented in `sys`
    while frame is not None and frame.f_code.co_name != "__del__" and frame.f_code is not _FINALIZE:
        frame = frame.f_back
    return frame is not None


_FINALIZE: Final = weakref.finalize.__call__.__code__  # pyright: ignore[reportUnknownMemberType] - generic
_running: Final[dict[int, LoopThread]] = {}
"""By what the system calls each thread, which it may call another one later."""
os.register_at_fork(after_in_child=_running.clear)  # Only the forking thread is in the child.


@atexit.register
def _end_all() -> None:
    """Let no loop run while the interpreter ends: it would warn of itself."""
    threads = list(_running.values())
    for thread in threads:
        thread.tell_to_end()
    for thread in threads:
        thread.end()
