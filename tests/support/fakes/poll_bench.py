"""Long polls on a fake replica, and tasks for them."""

import asyncio
from typing import Final
from uuid import UUID

from tests.support.fakes.fake_replica import FakeReplica

from raftq.consensus.contract import ReplicaView
from raftq.core.state.effects import Applied
from raftq.core.tasks.spill import keep_in_memory
from raftq.protocol.calls import Call, LeaseCall
from raftq.protocol.commands import Command, Enqueue, Lease
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Leased, Reply
from raftq.server.waiting.lease_waiters import LeaseWaiters

SOON: Final = 5.0


class Bench:
    """Lease waiters on a fake replica."""

    def __init__(self, spill=keep_in_memory) -> None:
        self.loop = asyncio.get_running_loop()
        self.replica = FakeReplica(spill=spill)
        self.waiters = LeaseWaiters(self.replica)
        self.replica.attach(self, self._reject)
        self._tasks = 0
        self._requests = 0

    def on_applied(self, applied: Applied) -> None:
        self.waiters.on_applied(applied)

    def on_leader_changed(self, view: ReplicaView) -> None:
        self.waiters.fail_all()

    def on_schedules_due(self) -> None: ...

    async def _reject(
        self, call: Call, deadline: float, _mark: IdempotencyKey | None = None
    ) -> Reply:
        raise AssertionError("no call should be forwarded here")

    def enqueue(
        self,
        queue: str = "q",
        count: int = 1,
        payload: bytes = b"p",
        options: TaskOptions | None = None,
    ) -> None:
        """Apply an enqueue, as if another client had done it."""
        tasks: list[NewTask] = []
        for _ in range(count):
            self._tasks += 1
            tasks.append(NewTask(UUID(int=self._tasks).bytes, payload, options=options))
        self.replica.apply([Enqueue(queue, tasks)])

    def apply(self, *commands: Command) -> None:
        """Apply an entry, as if other clients had proposed its commands."""
        self.replica.apply(list(commands))

    def lease(
        self,
        queues: list[str] | None = None,
        count: int = 1,
        wait: float = SOON,
        request: str | None = None,
        worker: str = "w",
    ) -> "asyncio.Future[Leased]":
        """Ask for leases, waiting for them some seconds."""
        self._requests += 1
        request_id = request or f"r{self._requests}"
        call = LeaseCall(queues or ["q"], count, 30_000, worker, request_id, int(wait * 1_000))
        now = self.loop.time()
        return self.waiters.lease(call, now + wait + SOON, now + wait)

    @property
    def leases_proposed(self) -> int:
        """Leases that were committed."""
        return sum(isinstance(command, Lease) for command in self.replica.commands)
