"""Held leases are all extended and all requeued, however many there are."""

import asyncio
import gc

from tests.support.asyncs import asynchronous, until
from tests.support.fakes.fake_node import FakeCluster, Received

from raftq.app.execution.run import Run, machine_seconds
from raftq.client import AsyncClient
from raftq.client.consuming.leases import HeldLeases
from raftq.protocol import limits
from raftq.protocol.commands import Extend, Requeue
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Settled, SettledTask
from raftq.worker.loop.slots import AttemptLease

COUNT = limits.SETTLEMENTS_PER_CALL_MAX + 1
"""One lease more than fits in a request."""


@asynchronous
async def test_leases_are_extended_and_requeued_in_several_batches() -> None:
    extended: set[int] = set()
    requeued: set[int] = set()

    def respond(received: Received) -> Settled:
        assert isinstance(received.call, Extend | Requeue)
        found = extended if isinstance(received.call, Extend) else requeued
        found.update(item.token for item in received.call.items)
        return Settled([SettledTask(TaskState.LEASED)] * len(received.call.items))

    async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
        cluster["n1"].fallback = respond
        holding = HeldLeases[AttemptLease](
            client, 3.0, clock=machine_seconds, on_lost=lambda held, code: None
        )
        for token in range(1, COUNT + 1):
            holding.add(
                AttemptLease(token, run=Run(bytes(16), "q", token, 1, b"")), machine_seconds()
            )
        extending = asyncio.create_task(holding.keep_alive())
        await until(lambda: len(extended) == COUNT)
        extending.cancel()
        await holding.requeue(10.0)
    assert len(requeued) == COUNT


@asynchronous
async def test_only_a_successful_extension_advances_held_until() -> None:
    answers = {1: SettledTask(TaskState.LEASED), 2: SettledTask(None, "lease_lost")}

    def respond(received: Received) -> Settled:
        assert isinstance(received.call, Extend)
        return Settled([answers[item.token] for item in received.call.items])

    runs = [Run(bytes(16), "q", token, 1, b"") for token in answers]
    async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
        cluster["n1"].fallback = respond
        holding = HeldLeases[AttemptLease](
            client, 0.3, clock=machine_seconds, on_lost=lambda held, code: None
        )
        for run in runs:
            holding.add(AttemptLease(run.token, run=run), machine_seconds())
        before = [run.held_until for run in runs]
        extending = asyncio.create_task(holding.keep_alive())
        await until(lambda: runs[1].token not in holding)
        extending.cancel()
    assert runs[0].held_until > before[0]
    assert runs[1].held_until == before[1]


@asynchronous
async def test_released_lease_leaves_no_reference_cycle() -> None:
    async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
        holding = HeldLeases[AttemptLease](
            client, 3.0, clock=machine_seconds, on_lost=lambda held, code: None
        )
        gc.collect()
        gc.disable()
        try:
            for token in range(1, 101):
                holding.add(
                    AttemptLease(token, run=Run(bytes(16), "q", token, 1, b"")), machine_seconds()
                )
                holding.remove(token)
            assert gc.collect() < 100
        finally:
            gc.enable()
