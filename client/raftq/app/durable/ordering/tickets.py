"""What `Turns` keeps for each open async operation, and the queue of those that have an outcome."""

import asyncio
import heapq
from collections.abc import Collection
from enum import Enum, auto
from typing import Final, TypeAlias

from msgspec import Struct

from raftq.app.durable.run.operation import DurableOperation

ReturnPlace: TypeAlias = tuple[int, int]
"""A `DurableOperation.order`: the sort key by which outcomes return to the task, lowest first."""


class Turn(Enum):
    """What an operation is waiting to do."""

    RETURN = auto()
    BEGIN = auto()
    SUSPEND = auto()


class TurnTicket(Struct, eq=False):
    """The state of an operation between its call and its return."""

    operation: DurableOperation
    call_number: int
    """How many async operations the run had called before this one."""
    called_at: float
    cancelling_count_at_call: int
    """What `cancelling()` of its asyncio task returned at the call."""
    is_cancelled_by_other_outcome: bool = False
    """Whether the task has cancelled it in response to the outcome of another operation."""
    turn: Turn | None = None
    """The turn that it last asked for, or None before its first request and after its end."""
    wake_up: asyncio.Future[None] | None = None
    """The operation awaits this future for its turn."""
    place_in_return_queue: ReturnPlace | None = None
    """Its place in the `ReturnQueue`, or None if it is not in it."""
    predates_cancel_request: bool = False
    """Whether it is a wait that was already open when the task received `CancelRequested`."""

    def is_waiting_for(self, turn: Turn) -> bool:
        """Return whether the operation has asked for this turn, and has not been woken yet."""
        return self.turn is turn and self.wake_up is not None and not self.wake_up.done()

    def leave_queues(self) -> None:
        """Invalidate this ticket's entries in the begin and return queues, which then skip them."""
        self.turn = None
        self.place_in_return_queue = None

    def was_cancelled_since_call(self) -> bool:
        """Return whether the asyncio task that awaits the operation was cancelled meanwhile."""
        asyncio_task = self.operation.asyncio_task
        if asyncio_task is None:
            return False
        return asyncio_task.cancelling() > self.cancelling_count_at_call


class ReturnQueue:
    """The tickets that have an outcome, in the order in which they must return.

    Removing an entry from a heap is slow, so the entry of a ticket that leaves the queue stays. An
    entry is valid only while its place equals the ticket's `place_in_return_queue`.
    """

    def __init__(self) -> None:
        self._heap: Final[list[tuple[ReturnPlace, int, TurnTicket]]] = []
        """Entries of (place, call number, ticket). The call number breaks ties."""

    def add(self, ticket: TurnTicket, place: ReturnPlace) -> None:
        """Queue a ticket. Lower places return first, and equal ones in the order of the calls."""
        ticket.place_in_return_queue = place  # This invalidates an entry at any other place.
        heapq.heappush(self._heap, (place, ticket.call_number, ticket))

    def first(self) -> TurnTicket | None:
        """Return the ticket that returns next, and drop the outdated heap entries ahead of it."""
        while self._heap:
            place, _, ticket = self._heap[0]
            if place == ticket.place_in_return_queue:
                return ticket
            heapq.heappop(self._heap)  # The ticket has left the queue, or has a new place.
        return None

    def in_order(self) -> list[TurnTicket]:
        """Return the tickets in order. The list may include tickets that have left the queue."""
        return [ticket for _, _, ticket in sorted(self._heap)]

    def clear(self) -> None:
        self._heap.clear()


def first_to_suspend(tickets: Collection[TurnTicket]) -> TurnTicket:
    """Choose the wait that suspends the task: the longest backoff, or else the oldest wait.

    A backoff is the pause before a step's next try. With backoffs of 5 s and 30 s, the task is
    suspended for 30 s, after which both steps may try again.
    """
    backoffs_ms: dict[TurnTicket, int] = {}
    for ticket in tickets:
        wait = ticket.operation.wait
        assert wait is not None
        if wait.is_backoff:
            backoffs_ms[ticket] = wait.timeout_ms or 0
    if backoffs_ms:
        longest_ms = max(backoffs_ms.values())
        tickets = [ticket for ticket in backoffs_ms if backoffs_ms[ticket] == longest_ms]
    # The waits of a `CancelRequested` handler go before those that the exception has left open.
    return min(tickets, key=lambda ticket: (ticket.predates_cancel_request, ticket.call_number))
