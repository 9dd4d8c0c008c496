"""Follow-ups on a new spread queue, which reach the extra groups before the queue's settings."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.client.transport.task_ids import moved_to
from raftq.protocol.errors import OutcomeUnknown, UnavailableError
from raftq.protocol.options import NewTask
from raftq.protocol.placement import HOME, token_group
from raftq.selftest.simulation.harness.installation import Act, SimInstallation
from raftq.selftest.workload import ClientContext
from raftq.worker import Run

_ORDERS: Final = "orders"
_RECEIPTS: Final = "receipts"
_ATTEMPTS_MAX: Final = 6
"""Enough for the leases that the faults end, but too few to outlast rejected follow-ups."""
_POLL_SECONDS: Final = 0.1
_FINISH_SECONDS: Final = 25.0


async def with_early_follow_ups(act: Act, installation: SimInstallation) -> None:
    """Declare a paused queue during the faults of `act`. Its tasks must wait, and later all run."""
    installation.other_queues.update((_ORDERS, _RECEIPTS))
    await installation.operate(partial(AsyncClient.spread_queue, name=_ORDERS))
    await installation.operate(partial(AsyncClient.pause, queue=_RECEIPTS))
    shop, start = _Shop(installation), installation.start_unrecorded
    producer, eager = start("customer", shop.order), start("eager", shop.lease_paused_receipts)
    workers = [start("cashier", partial(shop.work, _ORDERS))]

    async def deploy() -> None:
        await shop.has_used_extra_group.wait()
        await asyncio.sleep(installation.random.uniform(0.0, 2.0))
        workers.append(start("mailer", partial(shop.work, _RECEIPTS)))

    await asyncio.gather(act(installation), deploy())
    for group in installation.groups:
        group.heal()
    producer.kill()
    eager.kill()
    await installation.operate(partial(AsyncClient.resume, queue=_RECEIPTS))
    with suppress(TimeoutError):
        async with asyncio.timeout(_FINISH_SECONDS):
            while not shop.orders <= shop.receipts:
                await asyncio.sleep(_POLL_SECONDS)
    missing = len(shop.orders - shop.receipts)
    text = f"{missing} of {len(shop.orders)} follow-ups have not run"
    installation.expect(not missing, "follow-up-stuck", text)
    for worker in workers:
        worker.kill()


class _Shop:
    def __init__(self, installation: SimInstallation) -> None:
        self._installation = installation
        self.orders: set[bytes] = set()
        """The ids of the acknowledged orders."""
        self.receipts: set[bytes] = set()
        """The ids of the orders whose follow-up has run."""
        self.has_used_extra_group = asyncio.Event()

    async def order(self, context: ClientContext) -> None:
        while True:
            task = context.client.new_task(b"", attempts_max=_ATTEMPTS_MAX)
            with suppress(UnavailableError, OutcomeUnknown):
                (made,) = await context.client.enqueue_spread(_ORDERS, [task])
                self.orders.add(made.id)
            await context.pause(_POLL_SECONDS)

    async def work(self, queue: str, context: ClientContext) -> None:
        async def handle(run: Run) -> None:
            if queue == _RECEIPTS:
                self.receipts.add(run.payload)
            else:
                if (group := token_group(run.token)) != HOME:
                    self.has_used_extra_group.set()
                task_id = moved_to(context.client.new_id(), group)
                receipt = NewTask(task_id, run.task_id, attempts_max=_ATTEMPTS_MAX)
                run.follow_up([(_RECEIPTS, receipt)])

        await context.run_worker([queue], handle, concurrency=4, lease=2.0, spread=[queue])

    async def lease_paused_receipts(self, context: ClientContext) -> None:
        """Ask the groups directly, because a worker would first give them the queue's settings."""
        while True:
            number = context.random.randrange(len(self._installation.groups))
            with suppress(UnavailableError, OutcomeUnknown):
                await context.client.groups()
                leases = await context.client.group(number).lease(_RECEIPTS, worker=context.name)
                text = f"group {number} granted a task of the paused queue {_RECEIPTS}"
                self._installation.expect(not leases, "follow-up-early", text)
            await context.pause(_POLL_SECONDS)
