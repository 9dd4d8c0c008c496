"""What `Turns` keeps for each open async operation, and the queue of those that have an outcome."""

import asyncio
import heapq
from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

from msgspec import Struct

from raftq.app.durable.run.operation import DurableOperation


class Turn(Enum):
    """What an operation is waiting to do."""

    RETURN = auto()
    BEGIN = auto()
    SUSPEND = auto()


class TurnTicket(Struct, eq=False):
    """The state of an operation between its call and its return."""

    operation: DurableOperation
    number: int
    """Counts the calls of the run."""
    called_at: float
    cancelling_count_at_call: int
    """What `cancelling()` of its asyncio task returned at the call."""
    is_cancelled_by_outcome: bool = False
    """Whether the task has cancelled it in response to the outcome of another operation."""
    turn: Turn | None = None
    """What it has last asked to do, if anything."""
    wake_up: asyncio.Future[None] | None = None
    """The operation awaits this future for its turn."""
    queued_order: tuple[int, int] | None = None
    """Its place in the `ReturnQueue`, or None if it is not in it."""
    predates_cancel_request: bool = False
    """Whether it is a wait that was already open when the task received `CancelRequested`."""

    def is_waiting_for(self, turn: Turn) -> bool:
        """Return whether the operation has asked for this turn, and has not been woken yet."""
        return self.turn is turn and self.wake_up is not None and not self.wake_up.done()


class ReturnQueue:
    """The tickets that have an outcome, in the order in which they must return.

    A ticket is removed lazily: its entry is stale once the ticket has another `queued_order`.
    """

    def __init__(self) -> None:
        self._heap: Final[list[tuple[tuple[int, int], int, TurnTicket]]] = []
        """Entries of (order, ticket number, ticket). The number breaks ties."""

    def add(self, ticket: TurnTicket, order: tuple[int, int]) -> None:
        ticket.queued_order = order
        heapq.heappush(self._heap, (order, ticket.number, ticket))

    def first(self) -> TurnTicket | None:
        """Return the ticket that returns next, and drop the stale entries ahead of it."""
        while self._heap:
            order, _, ticket = self._heap[0]
            if order == ticket.queued_order:
                return ticket
            heapq.heappop(self._heap)  # It is stale: the ticket has left, or was queued again.
        return None

    def in_order(self) -> list[TurnTicket]:
        """Return the tickets in order, including stale ones that have left the queue."""
        return [ticket for _, _, ticket in sorted(self._heap)]

    def clear(self) -> None:
        self._heap.clear()


def first_to_suspend(tickets: Iterable[TurnTicket]) -> TurnTicket:
    """Choose the wait that suspends the task: the longest backoff, or else the oldest wait.

    A backoff is the pause before a step's next try. With backoffs of 5 s and 30 s, the task is
    suspended for 30 s, after which both steps may try again.
    """
    # A wait from before a `CancelRequested` comes last, so that it does not block the handler.
    candidates = sorted(tickets, key=lambda ticket: (ticket.predates_cancel_request, ticket.number))
    backoffs_ms: dict[TurnTicket, int] = {}
    for ticket in candidates:
        wait = ticket.operation.wait
        assert wait is not None
        if wait.is_backoff:
            backoffs_ms[ticket] = wait.timeout_ms or 0
    if backoffs_ms:
        return max(backoffs_ms, key=lambda ticket: backoffs_ms[ticket])
    return candidates[0]
