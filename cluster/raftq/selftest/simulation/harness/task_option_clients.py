"""Clients that use every task option: keys, joins, delays, expiry, confirmation, follow-ups.

Their calls are not in the history, whose checks cover only plain tasks. Instead,
`checks.task_model` validates the state transitions of their tasks.
"""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final

from raftq.protocol.errors import OutcomeUnknown, RaftqError
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import LeasedTask
from raftq.selftest.checks.task_model import ModelTasks
from raftq.selftest.workload import ClientContext

OPTION_QUEUES: Final = ("orders", "charges", "order-checks")

_CHECKS: Final = OPTION_QUEUES[2]

_LIMITS: Final = {"api": 1, "printer": 2}

_ATTEMPTS_MAX: Final = 5


class TaskOptionClients:
    def __init__(self) -> None:
        self.tasks = ModelTasks()
        self._recent: deque[bytes] = deque(maxlen=60)

    async def producer(self, context: ClientContext) -> None:
        await self._set_limits(context)
        while not context.is_stopping():
            with suppress(RaftqError):
                await self._enqueue(context)
                await self._confirm_or_cancel(context)
            await context.pause(0.04)

    async def _set_limits(self, context: ClientContext) -> None:
        for key, limit in _LIMITS.items():
            self.tasks.limits[key] = limit
            while not context.is_stopping():
                with suppress(RaftqError):
                    await context.client.set_limit(key, concurrency=limit)
                    break
                await context.pause(0.2)

    async def _enqueue(self, context: ClientContext) -> None:
        queue = context.random.choice(OPTION_QUEUES[:2])
        tasks = [self._new(context) for _ in range(context.random.randint(1, 4))]
        if len(tasks) > 2:
            tasks[-1] = self._join(context, tasks[:-1])
        for _ in range(3):  # Retry with the same ids after an unknown outcome.
            with suppress(OutcomeUnknown):
                await context.client.enqueue_many(queue, tasks)
                return
            await context.pause(0.1)

    def _new(self, context: ClientContext) -> NewTask:
        random = context.random
        is_prepared = random.random() < 0.2
        options = TaskOptions(
            expires_after_ms=random.choice((0, 0, 0, 300)),
            unique_key=random.choice((None, None, None, f"unique-{random.randint(1, 9)}")),
            order_key=random.choice((None, "order-1", "order-2")),
            limit_key=random.choice((None, None, *_LIMITS)),
            confirm_within_ms=400 if is_prepared else 0,
            check_queue=_CHECKS if is_prepared and random.random() < 0.5 else None,
        )
        return self._register(context, options, random.choice((0, 0, 50, 400)))

    def _join(self, context: ClientContext, members: list[NewTask]) -> NewTask:
        return self._register(context, TaskOptions(depends_on=[task.id for task in members]), 0)

    def _register(self, context: ClientContext, options: TaskOptions, delay_ms: int) -> NewTask:
        task_id = context.client.new_id()
        self.tasks.options[task_id] = options
        self._recent.append(task_id)
        priority = context.random.choice((0, 5, 5, 9))
        return NewTask(task_id, b"model", priority, delay_ms, _ATTEMPTS_MAX, 0, options)

    async def _confirm_or_cancel(self, context: ClientContext) -> None:
        """Confirm most prepared tasks, and cancel some tasks in any state."""
        task_id = context.random.choice(self._recent)
        is_prepared = self.tasks.options[task_id].confirm_within_ms > 0
        if is_prepared and context.random.random() < 0.8:
            self.tasks.confirmed.add(task_id)
            await context.client.confirm_many([task_id])
        elif context.random.random() < 0.3:
            await context.client.cancel_many([task_id])

    async def worker(self, context: ClientContext) -> None:
        """Lease tasks, and ack, fail, requeue or abandon them."""
        while not context.is_stopping():
            leases: list[LeasedTask] = []
            with suppress(RaftqError):
                leases = await context.client.lease(
                    list(OPTION_QUEUES), worker=context.name, count=3, lease=0.8, wait=0.3
                )
            await asyncio.gather(*(self._settle(context, lease) for lease in leases))
            await context.pause(0.02)

    async def _settle(self, context: ClientContext, lease: LeasedTask) -> None:
        random, client = context.random, context.client
        await context.pause(0.05)
        fate = random.random()
        with suppress(RaftqError):
            if fate < 0.15:
                follow_ups = {random.choice(OPTION_QUEUES[:2]): [self._new(context)]}
                await client.ack(lease.token, b"first", follow_ups=follow_ups)
            elif fate < 0.75:
                await client.ack(lease.token, b"result")
            elif fate < 0.85:
                await client.fail(lease.token, "it did not work")
            elif fate < 0.92:
                await client.requeue(lease.token, delay=random.choice((0.0, 0.1)))
            elif fate < 0.96:  # Act like a frozen worker whose lease has expired.
                await asyncio.sleep(1.2)
                await client.ack(lease.token, b"late")
