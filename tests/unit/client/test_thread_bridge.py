"""Coroutines that threads submit to a loop. An interrupted caller affects no other."""

import asyncio
import threading

import pytest
from tests.support.asyncs import asynchronous, within

from raftq.client import Client, RaftqError
from raftq.client.thread_bridge import ThreadBridge, ThreadCall


async def _answer() -> int:
    return 1


def test_calls_after_an_interrupted_one_are_made(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    wake = loop.call_soon_threadsafe
    bridge = ThreadBridge(loop)

    def interrupted(*_: object) -> None:
        monkeypatch.setattr(loop, "call_soon_threadsafe", wake)
        raise KeyboardInterrupt

    monkeypatch.setattr(loop, "call_soon_threadsafe", interrupted)
    with pytest.raises(KeyboardInterrupt):
        bridge.run(_answer)
    answers: list[int] = []
    caller = threading.Thread(target=lambda: answers.append(bridge.run(_answer)), daemon=True)
    caller.start()
    caller.join(10)
    assert answers == [1]
    wake(loop.stop)
    thread.join()
    loop.close()


async def _started(submitted: int, answered: int) -> int:
    """Return how many of the calls submitted after a batch of replies start within a few
    iterations."""
    started: list[None] = []

    async def call() -> None:
        started.append(None)

    bridge = ThreadBridge(asyncio.get_running_loop())
    for _ in range(answered):
        bridge.on_reply()
    for _ in range(submitted):
        bridge.submit(ThreadCall(bridge, call))
    for _ in range(5):
        await asyncio.sleep(0)
    return len(started)


@asynchronous
async def test_callers_that_were_answered_together_start_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq.client.thread_bridge._RETURN_SECONDS", 60.0)
    assert await _started(submitted=2, answered=3) == 0
    assert await _started(submitted=3, answered=3) == 3


@asynchronous
async def test_single_caller_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.client.thread_bridge._RETURN_SECONDS", 60.0)
    assert await _started(submitted=1, answered=1) == 1


@asynchronous
async def test_callers_that_do_not_return_are_not_waited_for() -> None:
    started = asyncio.Event()

    async def call() -> None:
        started.set()

    bridge = ThreadBridge(asyncio.get_running_loop())
    for _ in range(3):
        bridge.on_reply()
    bridge.submit(ThreadCall(bridge, call))
    await within(10, started.wait())


def test_close_rejects_a_call_that_has_not_woken_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    is_submitted = threading.Event()

    def skip_wake(_: ThreadBridge) -> None:
        is_submitted.set()

    monkeypatch.setattr(ThreadBridge, "_wake", skip_wake)
    client = Client("127.0.0.1:1")
    rejections: list[RaftqError] = []

    def call() -> None:
        try:
            client.cluster()
        except RaftqError as error:
            rejections.append(error)

    caller = threading.Thread(target=call, daemon=True)
    caller.start()
    assert is_submitted.wait(10)
    client.close()
    caller.join(10)
    assert [each.code for each in rejections] == ["invalid_request"]
