"""Attempts in threads and on the task loop can be cancelled, drained and requeued."""

import asyncio
import threading
import time
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec import structs
from tests.support.asyncs import asynchronous, turns, until
from tests.unit.worker.fake_queue import FakeQueue
from tests.unit.worker.test_app_worker import SETTINGS, working

from raftq.worker import App
from raftq.worker.supervision.recycling import Recycling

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
        await turns()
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


@KINDS
@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError])
@asynchronous
async def test_validator_of_an_invalid_call_runs_once(kind: str, error: type[Exception]) -> None:
    app, validated, is_strict = App(), list[int](), False

    @dataclass
    class Order:
        count: int

        def __post_init__(self) -> None:
            if is_strict:
                validated.append(self.count)
                raise error("too many")

    def blocking(order: Order) -> None: ...
    async def awaiting(order: Order) -> None: ...

    function: Any = blocking if kind == "thread" else awaiting
    queue = FakeQueue([app.task(function)._payload((Order(7),), {}, {})])
    is_strict = True
    async with working(queue, app) as (_, runtime):
        await until(lambda: queue.requeued or queue.failed)
    assert validated == [7] and runtime.worker.runs_total == 1
    assert bool(queue.requeued) == (error is ValueError)


@asynchronous
async def test_base_exception_of_a_validator_does_not_stop_the_worker() -> None:
    app, is_strict = App(), False

    class Abort(BaseException): ...

    @dataclass
    class Order:
        count: int

        def __post_init__(self) -> None:
            if is_strict and self.count > 1:
                raise Abort

    @app.task
    def ship(order: Order) -> None: ...

    invalid, valid = (ship._payload((Order(count),), {}, {}) for count in (2, 1))
    queue, is_strict = FakeQueue([invalid, valid]), True
    async with working(queue, app, structs.replace(SETTINGS, concurrency=1)):
        await until(lambda: queue.done and queue.failed)
    assert list(queue.done) == [valid] and "Abort" in queue.failed[invalid]


@asynchronous
async def test_attempts_that_end_together_start_no_task_beyond_the_process_limit() -> None:
    app = App()

    @app.task
    async def count(number: int) -> None: ...

    queue = FakeQueue([count._payload((number,), {}, {}) for number in range(16)])
    settings = structs.replace(SETTINGS, concurrency=8, prefetch=8, process_tasks_max=10)
    async with working(queue, app, settings) as (_, runtime):
        recycling = Recycling(settings, runtime.worker, lambda: None)
        recycling.start()
        recycling.allow()
        await until(lambda: recycling.has_retired)
    assert (len(queue.done), len(queue.requeued)) == (10, 6)
