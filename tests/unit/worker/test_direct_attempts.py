"""Attempts without an asyncio task can still be cancelled, drained and requeued."""

import asyncio
import threading
import time
from typing import Any

import pytest
from msgspec import structs
from tests.support.asyncs import asynchronous, until
from tests.unit.worker.fake_queue import FakeQueue
from tests.unit.worker.test_app_worker import SETTINGS, working

from raftq.worker import App

KINDS = pytest.mark.parametrize("kind", ["thread", "async"])


class Gate:
    """An App whose only task runs until the gate is opened."""

    def __init__(self, kind: str) -> None:
        self.app = App()
        self.has_started, self.is_open, self.has_ended = (threading.Event() for _ in range(3))

        def blocking() -> int:
            try:
                self.has_started.set()
                while not self.is_open.is_set():
                    time.sleep(0.001)
                return 7
            finally:
                self.has_ended.set()

        async def awaiting() -> int:
            try:
                self.has_started.set()
                await until(self.is_open.is_set)
                return 7
            finally:
                self.has_ended.set()

        function: Any = blocking if kind == "thread" else awaiting
        self.payload = self.app.task(function)._payload((), {}, {})
        self.queue = FakeQueue([self.payload])


@KINDS
@asynchronous
async def test_successful_attempt_needs_no_asyncio_task(kind: str) -> None:
    gate = Gate(kind)
    async with working(gate.queue, gate.app) as (_, runtime):
        await until(gate.has_started.is_set)
        assert not runtime.worker._running
        gate.is_open.set()
        await until(lambda: gate.queue.done)
        assert not (runtime.worker._direct or runtime._threads._unfinished)
    assert gate.queue.done == {gate.payload: b"\x07"} and runtime.worker.runs_total == 1


@KINDS
@asynchronous
async def test_cancelled_attempt_is_interrupted_before_it_is_released(kind: str) -> None:
    gate = Gate(kind)
    async with working(gate.queue, gate.app) as (_, runtime):
        await until(gate.has_started.is_set)
        gate.queue.cancelled.add(gate.payload)
        await runtime.worker._leases.confirm(*runtime.worker._leases.all())
        await until(lambda: gate.queue.released)
        assert gate.has_ended.is_set() and not runtime._threads._unfinished


@KINDS
@pytest.mark.parametrize("how", ["stop", "retire"])
@asynchronous
async def test_stopping_worker_waits_for_the_result(kind: str, how: str) -> None:
    gate = Gate(kind)
    async with working(gate.queue, gate.app) as (_, runtime):
        await until(gate.has_started.is_set)
        getattr(runtime.worker, how)()
        await until(lambda: runtime.worker._running)
        gate.is_open.set()
        await until(lambda: gate.queue.done)
    assert gate.queue.requeued == []


@KINDS
@asynchronous
async def test_attempt_is_interrupted_and_requeued_after_the_drain_timeout(kind: str) -> None:
    gate = Gate(kind)
    async with working(gate.queue, gate.app, structs.replace(SETTINGS, drain_seconds=0)):
        await until(gate.has_started.is_set)
    assert gate.queue.requeued == [gate.payload]
    await until(gate.has_ended.is_set)


@asynchronous
async def test_direct_attempts_occupy_slots() -> None:
    gate = Gate("async")
    gate.queue.waiting *= 3
    settings = structs.replace(SETTINGS, concurrency=2, drain_seconds=0)
    async with working(gate.queue, gate.app, settings) as (_, runtime):
        await until(lambda: runtime.worker.runs_total == 2)
        await asyncio.sleep(0)
        assert runtime.worker._free_slots() == 0
