"""A thread that waits in this library can be interrupted by an asynchronous exception."""

import asyncio
import ctypes
import sys
import threading
import time
from collections.abc import Callable

from raftq.client import AsyncClient, Client
from raftq.client.thread_bridge import wait_for_lock


class Interrupted(BaseException):
    """Raised in a thread from outside."""


class Caller:
    """A thread that calls something."""

    def __init__(self, call: Callable[[], object]) -> None:
        self.ended_by: BaseException | None = None
        self._call = call
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._call()
        except BaseException as error:
            self.ended_by = error

    def until_it_waits(self) -> None:
        """Return when the thread is found where a worker may interrupt it."""
        ends_at = time.monotonic() + 10
        while time.monotonic() < ends_at:
            frame = sys._current_frames().get(self._thread.ident or 0)
            if frame is not None and frame.f_code is wait_for_lock.__code__:
                return
            time.sleep(0.005)
        raise AssertionError("it does not wait, or elsewhere")

    def interrupt(self) -> None:
        """Raise `Interrupted` in the thread, and wait until it has ended."""
        ident, kind = self._thread.ident, ctypes.py_object(Interrupted)
        assert ident is not None
        assert ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), kind) == 1
        self._thread.join(20)


class Sleeping:
    """A call that takes long."""

    def __init__(self) -> None:
        self.has_started, self.is_cancelled = threading.Event(), threading.Event()

    async def __call__(self, _: AsyncClient) -> None:
        self.has_started.set()
        try:
            await asyncio.sleep(3_600)
        except asyncio.CancelledError:
            self.is_cancelled.set()
            raise


def test_interrupting_a_waiting_thread_cancels_its_call() -> None:
    with Client("127.0.0.1:1") as client:
        call = Sleeping()
        caller = Caller(lambda: client.run(call))
        assert call.has_started.wait(10)
        caller.until_it_waits()
        caller.interrupt()
        assert isinstance(caller.ended_by, Interrupted)
        assert call.is_cancelled.wait(10)


def test_a_thread_that_closes_a_client_can_be_interrupted_and_the_client_ends() -> None:
    client, call = Client("127.0.0.1:1"), Sleeping()
    Caller(lambda: client.run(call))
    assert call.has_started.wait(10)
    gate = threading.Event()
    client._thread.loop.call_soon_threadsafe(gate.wait, 60)  # Closing cannot finish meanwhile.
    closer = Caller(client.close)
    closer.until_it_waits()
    closer.interrupt()
    assert isinstance(closer.ended_by, Interrupted)
    gate.set()
    assert call.is_cancelled.wait(10)
