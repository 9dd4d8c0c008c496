"""Clients that own a queue, and therefore know the correct response to each call.

They check idempotency: a call that a node or the client retries must return the result of its first
attempt, not "there was nothing to do". Their calls are not in the history, whose checks cover only
plain tasks.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from raftq.protocol.errors import OutcomeUnknown, RaftqError, RequestError
from raftq.protocol.replies import LeasedTask
from raftq.selftest.workload import ClientContext

_LATER_SECONDS: Final = 3_600.0

_LEASE_SECONDS: Final = 60.0
"""Longer than any run, so that these leases never expire."""

_POLL_SECONDS: Final = 30.0


@dataclass(eq=False)
class Bookkeeper:
    """A client with the expected state of its queue, in which None means unknown.

    Attributes:
        other_queues: The queues that are reserved for clients outside the history.
        may_start: Returns whether the cluster stores responses yet. A new cluster does so once all
            its members have connected.
        on_wrong_response: Called with a description of each wrong response.
    """

    context: ClientContext
    other_queues: set[str]
    may_start: Callable[[], bool]
    on_wrong_response: Callable[[str], None]

    async def run(self) -> None:
        context = self.context
        while not self.may_start() and not context.is_stopping():
            await context.pause(0.02)
        self._use_new_queue()
        while not context.is_stopping():
            try:
                await self._step()
            except OutcomeUnknown:  # The call may still take effect, so switch to a new queue.
                self._use_new_queue()
            except RequestError as error:
                self.on_wrong_response(f"{context.name} had a valid request rejected: {error!r}")
            except RaftqError:
                await context.pause(0.1)

    def _use_new_queue(self) -> None:
        self.queue = f"kept-{len(self.other_queues)}"
        self.other_queues.add(self.queue)
        self.is_paused: bool | None = None
        self.waiting: int | None = 0
        """The number of scheduled tasks."""

    async def _step(self) -> None:
        action = self.context.random.choice(
            (self._pause, self._enqueue, self._enqueue, self._cancel, self._wake_polls)
        )
        await action()
        await self.context.pause(0.03)

    def _expect(self, what: str, actual: object, known: object) -> None:
        if known is not None and actual != known:
            self.on_wrong_response(
                f"{self.context.name}: {what} returned {actual}, expected {known}"
            )

    async def _pause(self) -> None:
        pauses = self.context.random.random() < 0.5
        before, self.is_paused = self.is_paused, None
        call = self.context.client.pause if pauses else self.context.client.resume
        actual = await call(self.queue)
        self._expect("pause or resume", actual, None if before is None else before != pauses)
        self.is_paused = pauses

    async def _enqueue(self) -> None:
        before, self.waiting = self.waiting, None
        new = [self.context.client.new_task(b"kept", delay=_LATER_SECONDS) for _ in range(3)]
        for created in (True, False):
            actual = await self.context.client.enqueue_many(self.queue, new)
            self._expect("enqueue", [task.created for task in actual], [created] * len(new))
        self.waiting = None if before is None else before + len(new)

    async def _cancel(self) -> None:
        before, self.waiting = self.waiting, None
        actual = await self.context.client.cancel_where(queue=self.queue)
        self._expect("cancel", actual, before)
        self.waiting = 0

    async def _wake_polls(self) -> None:
        """Make a task ready while a poll waits for it, then requeue it while another poll waits."""
        if self.is_paused is not False:  # None means unknown, and a paused queue grants no lease.
            return
        before, self.waiting = self.waiting, None  # The task count stays unknown if a call fails.
        new = await self.context.client.enqueue(self.queue, b"kept", delay=_LATER_SECONDS)
        first = await self._lease_during(self.context.client.edit(UUID(bytes=new.id), delay=0))
        last = await self._lease_during(self.context.client.requeue(first.token))
        await self.context.client.ack(last.token)
        self.waiting = before

    async def _lease_during(self, call: Awaitable[object]) -> LeasedTask:
        """Start a long poll, make a call that readies a task, and return the resulting lease."""
        poll = asyncio.create_task(self._lease())
        try:
            await call
            return await poll
        finally:
            poll.cancel()

    async def _lease(self) -> LeasedTask:
        # A poll returns early and empty if a late duplicate replaces it.
        while True:
            leases = await self.context.client.lease(
                self.queue, worker=self.context.name, lease=_LEASE_SECONDS, wait=_POLL_SECONDS
            )
            if leases:
                return leases[0]
