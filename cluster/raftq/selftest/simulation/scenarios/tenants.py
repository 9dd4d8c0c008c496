"""Limits by task name, limits for each fair key and overrides change, while nodes die.

`checks.task_limits` validates the leases. At the end, the limits stay as they are and nothing else
writes to the log, so the backlog finishes only if no parked task has lost its timer or delegate.
"""

import asyncio
from contextlib import suppress
from random import Random
from typing import Final

from raftq.protocol.commands import SetLimit
from raftq.protocol.errors import RaftqError
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.options import KeyLimit, NewTask, Rate, TaskOptions
from raftq.protocol.replies import Done, LeasedTask
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    DeclareLimit,
    LimitedTask,
    SetOverride,
    WithdrawLimit,
)
from raftq.protocol.versions import Since
from raftq.protocol.wire.envelope import call_payload
from raftq.selftest.checks.task_limits import LimitCommand, LimitedCall
from raftq.selftest.simulation.harness.cluster import RELEASED_HOST, SimCluster
from raftq.selftest.simulation.scenarios.cluster_faults import wait_until
from raftq.selftest.simulation.scenarios.workloads import repeated, run_with_restarts
from raftq.selftest.workload import ClientContext

LIMITS: Final = {"PARKED_PER_COMMAND_MAX": 6, "PARKED_PER_TURN": 3}

_QUEUES: Final = ("exports", "imports")
_NAMES: Final = ("export", "notify")
_KEYS: Final = ("crm", "erp")
_TENANTS: Final = ("noisy", "small", "other")
_STALL_SECONDS: Final = 8.0
"""After the last fault, one of the remaining tasks must finish within this virtual time."""


async def tenants(cluster: SimCluster) -> None:
    """No lease exceeds a limit, and every task finishes."""
    cluster.other_queues.update(_QUEUES)
    users = _Users(cluster)
    cluster.start_client(RELEASED_HOST, repeated(cluster, users.use_old_client))
    await run_with_restarts(cluster, [users.operate, users.produce, *[users.work] * 3])
    users.are_done = True
    while left := _unfinished_count(cluster):
        if not await wait_until(
            cluster, lambda: _unfinished_count(cluster) < left, _STALL_SECONDS, poll=0.25
        ):
            text = f"none of {left} tasks finished within {_STALL_SECONDS:g} s"
            cluster.expect(False, "limit-stalled", text)
            return
    # A random withdrawal may never meet a declaration, so every run ends with one that does.
    tasks = [LimitedTask(_QUEUES[0], _NAMES[0])]
    users.last_commands += [
        DeclareLimit(_KEYS[0], KeyLimit(1), NO_LIMIT, tasks),
        WithdrawLimit(tasks),
    ]
    await wait_until(cluster, lambda: not users.last_commands, _STALL_SECONDS, poll=0.25)


def _unfinished_count(cluster: SimCluster) -> int:
    moves = cluster.observer.moves_in_order()
    states = {move.task_id: move.state for move in moves if move.queue in _QUEUES}
    return sum(state not in FINISHED_STATES for state in states.values())


class _Users:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.are_done = False
        """Whether the random calls and commands have ended."""
        self.last_commands: list[LimitCommand] = []

    async def operate(self, context: ClientContext) -> None:
        await context.pause(0.15)
        if self._cluster.entry_version < Since.TENANT_LIMITS:
            return
        if not self.are_done:
            await context.client._call(_limit_command(context.random), Done, None)
            await context.client.limits()
        elif self.last_commands:
            await context.client._call(self.last_commands[0], Done, None)
            del self.last_commands[0]

    async def produce(self, context: ClientContext) -> None:
        random, calls = context.random, self._cluster.limited_calls
        await context.pause(0.1)
        if self.are_done:
            return
        queue = random.choice(_QUEUES)
        tasks = [self._new_task(context, queue) for _ in range(random.randint(1, 12))]
        await context.client.enqueue_many(queue, tasks)
        if random.random() < 0.3:
            with suppress(RaftqError):  # The enqueue of that task may have failed.
                await context.client.cancel_many([random.choice(list(calls)[-30:])])

    async def use_old_client(self, context: ClientContext) -> None:
        """Make keyless calls, which opt out, and save a keyless schedule that never becomes due."""
        await context.pause(0.15)
        if self.are_done:
            return
        queue, name = context.random.choice(_QUEUES), context.random.choice(_NAMES)
        await context.client.enqueue_many(queue, [self._new_task(context, queue, is_released=True)])
        if context.random.random() < 0.2:
            await context.client.set_schedule(name, queue, call_payload(name, [], {}), every="1d")

    def _new_task(
        self, context: ClientContext, queue: str, *, is_released: bool = False
    ) -> NewTask:
        """Return a call. One without any key is stored as a packed row."""
        random = context.random
        call = LimitedCall(
            queue,
            random.choice(_NAMES),
            limit_key=None if is_released else random.choice((*[None] * 9, *_KEYS, UNLIMITED_KEY)),
            fair_key=random.choice((None, None, _TENANTS[0], *_TENANTS)),
            is_released=is_released,
        )
        options = TaskOptions(limit_key=call.limit_key, fair_key=call.fair_key)
        task = NewTask(
            context.client.new_id(),
            call_payload(call.name, [], {}),
            priority=random.choice((5, 5, 5, 9)),
            options=None if options == TaskOptions() else options,
        )
        self._cluster.limited_calls[task.id] = call
        return task

    async def work(self, context: ClientContext) -> None:
        count = context.random.choice((1, 4, 8))
        leases = await context.client.lease(
            _QUEUES, worker=context.name, count=count, lease=0.8, wait=1.0
        )
        await asyncio.gather(*(_settle(context, lease) for lease in leases))


async def _settle(context: ClientContext, lease: LeasedTask) -> None:
    """Ack, fail or requeue a task, or let its lease expire."""
    await context.pause(0.03)
    fate = context.random.random()
    with suppress(RaftqError):
        if fate < 0.88:
            await context.client.ack(lease.token)
        elif fate < 0.92:
            await context.client.fail(lease.token, "it did not work", is_final=True)
        elif fate < 0.98:
            await context.client.requeue(lease.token, delay=context.random.choice((0.0, 0.1)))


def _limit_command(random: Random) -> LimitCommand:
    key, fate = random.choice(_KEYS), random.random()
    names = [LimitedTask(queue, name) for queue in _QUEUES for name in _NAMES]
    tasks = random.sample(names, random.randint(1, len(names)))
    if fate < 0.4:
        total, per_fair_key = _limit(random, 3), _limit(random, 1)
        both = ((total, per_fair_key), (total, NO_LIMIT), (NO_LIMIT, per_fair_key))
        return DeclareLimit(key, *random.choice(both), tasks)
    if fate < 0.55:
        return WithdrawLimit(tasks[:2])
    if fate < 0.7:
        return SetLimit(key, random.choice((NO_LIMIT, NO_LIMIT, _limit(random, 3))))
    limit = random.choice((NO_LIMIT, _limit(random, 2)))
    return SetOverride(_QUEUES[0], tasks[0].name, limit, random.choice((None, _TENANTS[0])))


def _limit(random: Random, size: int) -> KeyLimit:
    concurrency = random.randint(1, size)
    rate = Rate(random.choice((5, 7)) * size, burst=random.randint(1, 3))
    return KeyLimit(*random.choice(((concurrency, None), (None, rate), (concurrency, rate))))
