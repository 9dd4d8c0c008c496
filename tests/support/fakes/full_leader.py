"""A leader that always appears full, so that nothing but a small working room lets it work."""

import asyncio
from itertools import count

from tests.support.fakes.poll_bench import Bench
from tests.support.state_machine.machines import task_id

from raftq.core.tasks.spill import keep_in_memory
from raftq.node.status import memory_finding
from raftq.protocol import limits
from raftq.protocol.calls import ReplayLeaseCall, WhyCall
from raftq.protocol.commands import (
    EnqueuePart,
    EvictRecorded,
    Fail,
    FailItem,
)
from raftq.protocol.errors import RateLimited
from raftq.protocol.limits import KIB
from raftq.protocol.options import NewTask, TaskOptions
from raftq.server.admission import memory_advice, reserve
from raftq.server.admission.reserve import Reserve
from raftq.server.history.local import History
from raftq.server.queries import Queries
from raftq.server.waiting.lease_waiters import LeaseWaiters

ROOM_BYTES = 256 * KIB
WINDOW = 8


def shrink_room(monkeypatch):
    monkeypatch.setattr(limits, "WORKING_ROOM_BYTES", ROOM_BYTES)
    monkeypatch.setattr(limits, "FOLLOW_UPS_MAX", 40)
    monkeypatch.setattr(limits, "LEASE_WINDOW_TASKS", WINDOW)
    monkeypatch.setattr(reserve, "_OVERDRAFT_BYTES", ROOM_BYTES // 8 * 3)
    monkeypatch.setattr(memory_advice, "_NAMED_FROM_BYTES", ROOM_BYTES // 8)


class FullLeader(Bench):
    """A leader, and workers that repeat a rejected write without holding a slot."""

    def __init__(self, has_history=True, spill=keep_in_memory):
        super().__init__(spill)
        self.used_percent, self.has_history = 97, has_history
        self.reserve = Reserve(
            memory_is_short=lambda: self.used_percent > limits.MEMORY_SHORT_PERCENT,
            memory_left=lambda percent: (percent - self.used_percent) * 100 * KIB,
        )
        self.waiters = LeaseWaiters(self.replica, self.reserve.memory_left, self, self.reserve.room)
        self.machine = self.replica.machine
        self.ids = map(task_id, count(1_000_000))
        self.peak_bytes = 0

    def early_eviction(self, at_once):
        return EvictRecorded(0, self.replica.wall_ms * at_once) if self.has_history else None

    def is_catching_up(self):
        return False

    def admit(self, command):
        return self.reserve.admit(command, self.machine)

    async def write(self, command):
        while True:
            try:
                self.apply(self.admit(command))
            except RateLimited:
                await asyncio.sleep(0.3)
            else:
                self.peak_bytes = max(self.peak_bytes, self.machine.held_bytes)
                return

    async def take(self, *queues, wait=0):
        self._requests += 1
        call = ReplayLeaseCall(
            [*queues] or ["q"], 100, 3_600_000, "w", str(self._requests), 0, 0, True
        )
        self.replica.wall_ms += 1
        now = self.loop.time()
        return (await self.waiters.lease(call, now + 60, now + wait)).leases

    async def work(self, handler, *queues):
        """Run tasks until none is leased for a while. Return the most that one lease took."""
        running, leases_max, idle_polls = [], 0, 0
        while idle_polls < 3:
            leases = await self.take(*queues, wait=1)
            idle_polls = 0 if leases else idle_polls + 1
            leases_max = max(leases_max, len(leases))
            running += [asyncio.create_task(handler(self, lease)) for lease in leases]
        for task in running:
            task.cancel() or task.result()
        return leases_max

    def follow_ups(self, number, payload, queue="q"):
        tasks = [NewTask(next(self.ids), payload, options=KEYED) for _ in range(number)]
        return [EnqueuePart(queue, tasks)]

    def unfinished(self, queue="q"):
        status = self.machine.queue(queue)
        return status.enqueued - status.counts["done"]

    async def why(self, task):
        queries = Queries(self.replica, History(self.replica, None), self.waiters.gate.reason)
        return (await queries.here(WhyCall(task))).reasons

    def finding(self):
        return memory_finding("n1", self.machine, is_stalled=self.waiters.gate.is_stalled())


KEYED = TaskOptions(limit_key="k")


async def dying(leader, lease):
    await leader.write(Fail([FailItem(lease.token, "e" * 4_000, is_final=True)]))
