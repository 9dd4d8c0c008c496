"""Decides when each async operation of a run may continue, so that a replay repeats every race.

Operations return one at a time, in the order of their positions, and each one only after the
task's coroutines have come to rest from the previous one. Between two returns the coroutines are
deterministic, so a replay reaches the same calls in the same order. A new operation begins only
when no record can be returned, and a wait suspends the task only when nothing else is left to do.

An open operation has a *ticket*, with which it waits for its *turn* to begin, to return or to
suspend the task. The *head* is the ticket whose outcome returns next. A *binding* record is one
that every replay must repeat. Cancellations of one event-loop iteration share a *moment*.
"""

import asyncio
import heapq
import sys
import time
from collections import deque
from collections.abc import Iterable
from contextvars import Context
from enum import Enum, auto
from itertools import count
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from msgspec import Struct

from raftq.app.durable.asyncio_internals import newest_contexts, ready_handles
from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.calls import Calls
from raftq.app.durable.failures import Failures
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.stalls import Stalls
from raftq.app.durable.state import RunState
from raftq.app.errors import Suspended, TimeLimitExceeded
from raftq.app.jobs.run_control import RunControl, current_run

_CHECKS_MAX: Final = 100
"""After this many event-loop iterations, a coroutine that spins counts as being at rest."""
_BLIND_CHECKS: Final = 20
"""The iterations to wait on a loop such as uvloop, whose ready callbacks cannot be inspected. They
let an outcome propagate through nested `gather` calls and task groups."""
_PROMPT_SECONDS: Final = 0.002
"""A call this soon after another call or a return has not waited for a timer or for I/O."""
POLL_SECONDS: Final = 0.005
_TIMEOUT_ADVICE: Final = (
    "this step ended after asyncio.wait had timed out, and the task called no operation in "
    "between, so the step is in time in a replay; if that matters, wait inside one step"
)


class RestDetector:
    """Detects when the coroutines of one run have come to rest: all of them wait for something.

    It looks for the run's callbacks among those that the event loop is about to call.
    asyncio has no public way to do that. Waiting for a fixed number of iterations instead would
    cost more than a step's request, and would be too short for deeply nested coroutines.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, control: RunControl) -> None:
        self._ready: Final = ready_handles(loop)
        self._control: Final = control
        self._checks = 0
        self._newest: ref[asyncio.Handle] | None = None
        """The newest callback when the run was last woken. The older ones are not its own."""

    def note_wake_up(self) -> None:
        """Call this before a coroutine of a run that is at rest continues."""
        self._newest = ref(self._ready[-1]) if self._ready else None

    def check(self) -> bool:
        """Return whether the run is at rest. If not, call this again in the next iteration."""
        self._checks += 1
        if self._ready is None:
            is_at_rest = self._checks > _BLIND_CHECKS
        else:
            is_at_rest = self._checks > _CHECKS_MAX or not self._has_callback(self._ready)
        if is_at_rest:
            self._checks, self._newest = 0, None
        return is_at_rest

    def _has_callback(self, ready: deque[asyncio.Handle]) -> bool:
        """Return whether the loop has a callback of this run, scheduled since the run was woken."""
        newest = None if self._newest is None else self._newest()  # It is a weak reference.
        for context in newest_contexts(ready, after=newest):
            run = context.get(current_run)
            if run is not None and run._control is self._control:
                return True
        return False


class Turn(Enum):
    RETURN = auto()
    BEGIN = auto()
    SUSPEND = auto()


class _Ticket(Struct, eq=False):
    """The state of an operation between its call and its return."""

    operation: DurableOperation
    number: int
    called_at: float
    cancellations: int
    """The count of its asyncio task's cancellations at the call."""
    is_cancelled_by_outcome: bool = False
    turn: Turn | None = None
    granted: asyncio.Future[None] | None = None
    order: tuple[int, int] | None = None
    """Its place among the outcomes that have yet to return."""
    is_postponed: bool = False

    def is_waiting_for(self, turn: Turn) -> bool:
        return self.turn is turn and self.granted is not None and not self.granted.done()


class Turns:
    """The async operations of one run on one event loop."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        replay: Replay,
        failures: Failures,
    ) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._replay: Final = replay
        self._failures: Final = failures
        self._root: Final = attempt.caller
        """The asyncio task that runs the task's function."""
        self._rest: Final = RestDetector(self._loop, attempt.control)
        self._numbers: Final = count()
        self._tickets: dict[DurableOperation, _Ticket] = {}
        self._outcomes: list[tuple[tuple[int, int], int, _Ticket]] = []
        """A heap by order. An entry is stale if its ticket no longer has that place."""
        self._beginning: list[_Ticket] = []
        self._suspending: dict[_Ticket, None] = {}
        self._stalls: Final = Stalls(replay, state, attempt.is_strict)
        self._first_calls: Final = WeakKeyDictionary[object, int]()
        """By asyncio task, the number of its first call."""
        self.has_timed_out = False
        """Whether an `asyncio.wait` has timed out since the latest call or return."""
        self._has_waited_after_stop = False
        self._deferred: set[asyncio.Task[Any] | None] = set()
        """The asyncio tasks whose cancellation came early; see `_is_cancelled_early`."""
        self._is_at_rest = False
        self._is_stalled = False
        self._received_until = self._iterations = 0
        self._replayed_moment: tuple[int, int] | None = None
        """The `moment` of the recorded cancellation that this iteration has delivered."""
        self._active_at = time.monotonic()
        self._late_ms = attempt.elapsed_ms if attempt.elapsed_ms > _PROMPT_SECONDS * 1_000 else 0
        """The `Note.late_ms` of the calls that are made before the next rest."""
        self._callback: asyncio.Handle | None = None

    # ------------------------------------------------------------ for the operations

    def enter(self, operation: DurableOperation) -> None:
        """Give a call its ticket, and write to its note when and from where it was made."""
        now = time.monotonic()
        task = operation.task = asyncio.current_task(self._loop)
        number = next(self._numbers)
        if task is not self._root:
            operation.note.is_branch = True
            self._first_calls.setdefault(task or self, number)
        if self._is_at_rest or now - self._active_at > _PROMPT_SECONDS:
            self._late_ms = max(self._attempt.elapsed_ms, 1)
        operation.note.late_ms, operation.note.after = self._late_ms, self._received_until
        self._active_at = now
        self._tickets[operation] = _Ticket(operation, number, now, task.cancelling() if task else 0)
        self._stalls.note_call(operation)
        self._is_at_rest = self._is_stalled = self.has_timed_out = False

    def raise_if_spinning(self, done: Iterable[asyncio.Future[Any]]) -> None:
        """Raise `Suspended` if `asyncio.wait` returns suspended tasks twice in a stopped run.

        `asyncio.wait` does not raise the exceptions of the `done` tasks, so a loop around it could
        spin. Its first return is allowed, so that the function can cancel its asyncio tasks.
        """
        if not self._state.has_ended or sys.exception() is not None:
            return  # Cleanup code that is handling an exception may wait any number of times.
        if any(not task.cancelled() and isinstance(task.exception(), Suspended) for task in done):
            if self._has_waited_after_stop:
                self._state.check_is_open()  # The run has ended, so this raises.
            self._has_waited_after_stop = True

    def in_order(self, work: Iterable[Any]) -> list[Any]:
        """Return a list. The asyncio tasks of a set are sorted by their first operations."""
        if isinstance(work, set | frozenset):
            return sorted(work, key=lambda task: self._first_calls.get(task, -1))
        return list(work)

    def line_up(self, operation: DurableOperation) -> None:
        """Queue an operation at its position, so that no later outcome returns before it."""
        ticket, order = self._tickets[operation], operation.order
        if ticket.order != order:  # Otherwise it is already queued there.
            ticket.order = order
            if operation.record is None:  # Its new record may name a call that replays must await.
                self._stalls.note_outcome(operation)
            heapq.heappush(self._outcomes, (order, ticket.number, ticket))

    def try_begin(self) -> bool:
        """Take the turn to begin at once and return True, if nothing else can come first."""
        if is_next := self._is_next(None):
            self._is_at_rest = True
        return is_next

    def try_return(self, operation: DurableOperation) -> bool:
        """Take the turn to return at once and return True, if nothing else can come first.

        This is the fast path of `wait`. If the original run cancelled the operation, it does not
        apply, because the operation must stay open until the task cancels it again.
        """
        if (operation.record and operation.record.is_cancellation) or not self._is_next(operation):
            return False
        self._is_at_rest = False
        self._rest.note_wake_up()
        self._received_until = max(self._received_until, operation.position)
        return True

    def _is_next(self, returning: DurableOperation | None) -> bool:
        """Return whether the only open operation may return now or, for None, begin now."""
        if len(self._tickets) > 1 or self._deferred:
            return False
        is_at_rest = self._is_at_rest or self._rest.check()
        return is_at_rest and not self._stalls.seconds_before(returning)

    async def wait(self, operation: DurableOperation, turn: Turn) -> None:
        """Wait for an operation's turn, or until the run has ended.

        The turn to return a recorded cancellation means that the cancellation is overdue.
        """
        ticket = self._tickets[operation]
        ticket.turn = turn
        if turn is Turn.RETURN:
            self.line_up(operation)
        elif turn is Turn.BEGIN:
            self._beginning.append(ticket)
        else:
            self._suspending[ticket] = None
        while True:
            ticket.granted = self._loop.create_future()
            self._schedule()
            try:
                return await ticket.granted
            except asyncio.CancelledError as error:
                if not self._is_cancelled_early(operation, error):
                    raise
                self._deferred.add(operation.task)

    def _is_cancelled_early(self, operation: DurableOperation, error: BaseException) -> bool:
        """Return whether a replayed operation is cancelled earlier than in the original run.

        For example, `asyncio.timeout` expires in a slow replay of a step that was once in time. The
        step still returns its record. The cancellation is deferred to that asyncio task's next
        operation without an outcome, unless it is withdrawn first, as `asyncio.timeout` does at its
        exit. A recorded cancellation that overtakes an earlier outcome is deferred to its own turn.
        """
        record, replay = operation.record, self._replay
        if record is None or isinstance(error, TimeLimitExceeded) or self._attempt.is_interrupted:
            return False
        if record.is_cancellation:
            return replay.is_binding(record) and self._overtakes(record)
        was_received = replay.is_binding(record) and record.position <= replay.received_until
        return was_received or self._is_stalled  # In a stall, the replay itself causes the delay.

    def _overtakes(self, record: StepRecord) -> bool:
        """Return whether repeating a recorded cancellation now would change the original order."""
        if self._state.has_ended:
            return False
        if self._replayed_moment not in (None, record.note.cancelled_after):
            # This event-loop iteration has delivered a cancellation that originally came in a
            # different iteration. The two timers now coincide, as replayed steps take no time.
            return True
        head = self._next_outcome()
        earlier = None if head is None else head.operation.record  # It has yet to return.
        return earlier is not None and earlier is not record and self._replay.is_binding(earlier)

    def leave(self, operation: DurableOperation) -> None:
        ticket = self._tickets.pop(operation)
        ticket.turn = ticket.order = None
        operation.has_ended_at_rest = self._is_at_rest and not ticket.is_cancelled_by_outcome
        self._suspending.pop(ticket, None)
        self._stalls.note_return(operation)
        if self.has_timed_out and operation.new_step is not None:
            self._attempt.warn("timeout_not_recorded", step=operation.name, advice=_TIMEOUT_ADVICE)
        self._is_at_rest = self._is_stalled = self.has_timed_out = False
        self._active_at = time.monotonic()
        self._late_ms = 0
        if self._tickets and not self._loop.is_closed():
            record = operation.record
            self._replayed_moment = record.note.cancelled_after if record else None
            self._deliver_cancellations_at(self._replayed_moment)
            self._schedule()
        else:
            self._cancel_callback()
            self._outcomes.clear()
            self._beginning.clear()

    @property
    def moment(self) -> tuple[int, int]:
        """The value for `Note.cancelled_after`."""
        return self._received_until, self._iterations

    def _deliver_cancellations_at(self, moment: tuple[int, int] | None) -> None:
        """Deliver the deferred cancellations that were recorded in one event-loop iteration."""
        if moment is None or not self._deferred:
            return
        for _, _, ticket in sorted(self._outcomes):
            other = ticket.operation.record if ticket.is_waiting_for(Turn.RETURN) else None
            is_same_moment = other is not None and other.note.cancelled_after == moment
            if is_same_moment and self._is_due_for_cancellation(ticket.operation):
                self._grant(ticket)

    def open_waits(self) -> list[DurableOperation]:
        """Return the waits that may suspend the task, without backoffs, in the order of calls."""
        waiting = [
            ticket
            for operation, ticket in self._tickets.items()
            if operation.wait is not None and not operation.wait.is_backoff
        ]
        # `CancelRequested` postpones all open waits, so that they do not block its handler.
        current = [ticket for ticket in waiting if not ticket.is_postponed]
        return [ticket.operation for ticket in current or waiting]

    def resume_wait(self, operation: DurableOperation) -> None:
        """Queue the outcome of a wait whose signal had already arrived, and wake its coroutine."""
        self.line_up(operation)
        ticket = self._tickets[operation]
        if ticket.is_waiting_for(Turn.SUSPEND):  # Otherwise it is already awake.
            del self._suspending[ticket]
            self._grant(ticket)

    def postpone_open_waits(self) -> None:
        """Let the waits that are called from now on suspend the task before the open ones."""
        for ticket in self._tickets.values():
            ticket.is_postponed = True

    def release_all(self) -> None:
        """Let every operation continue, because the run has ended."""
        self._cancel_callback()
        for ticket in self._tickets.values():
            if ticket.granted is not None and not ticket.granted.done():
                ticket.granted.set_result(None)

    # ------------------------------------------------------------ granting turns

    def _schedule(self, seconds: float = 0.0) -> None:
        self._cancel_callback()
        # The empty context keeps this from counting as one of the run's own callbacks.
        if seconds:
            self._callback = self._loop.call_later(seconds, self._advance, context=Context())
        else:
            self._callback = self._loop.call_soon(self._advance, context=Context())

    def _cancel_callback(self) -> None:
        if self._callback is not None:
            self._callback.cancel()
            self._callback = None

    def _advance(self) -> None:
        """Once all coroutines wait, let operations return, or else begin, or else suspend.

        `leave` schedules this again whenever an operation finishes.
        """
        self._cancel_callback()
        self._iterations, self._replayed_moment = self._iterations + 1, None
        if self._state.has_ended:
            return self.release_all()
        if not self._is_at_rest:
            if not self._rest.check():
                return self._schedule()
            self._is_at_rest = True
            if self._failures.received:
                self._note_cancellations()
        head = self._next_outcome()
        seconds = self._stall_seconds(head)
        self._is_stalled = seconds > 0
        if self._is_stalled:  # The replay has yet to repeat an earlier call or a cancellation.
            self._schedule(seconds)
        elif head is not None and head.is_waiting_for(Turn.RETURN):
            self._grant(head)
        elif self._beginning:
            beginning, self._beginning = self._beginning, []
            for ticket in beginning:
                if ticket.is_waiting_for(Turn.BEGIN):
                    self._grant(ticket)
            # Check again: if these operations were cancelled, none of them would schedule this.
            if len(self._tickets) > 1 or self._suspending:
                self._schedule()
        elif self._suspending:
            self._suspend_if_idle()
        return None

    def _note_cancellations(self) -> None:
        """Flag the steps that the last outcome has cancelled, and that are still cleaning up."""
        for ticket in self._tickets.values():
            if (task := ticket.operation.task) and task.cancelling() > ticket.cancellations:
                ticket.is_cancelled_by_outcome = True

    def _next_outcome(self) -> _Ticket | None:
        """Return the head, if there is one, and leave it in the heap."""
        while self._outcomes:
            order, _, ticket = self._outcomes[0]
            if order == ticket.order:
                return ticket
            heapq.heappop(self._outcomes)  # Its operation has left, or has another position now.
        return None

    def _grant(self, ticket: _Ticket) -> None:
        assert ticket.granted is not None
        if self._is_at_rest or ticket.turn is not Turn.RETURN:
            self._rest.note_wake_up()
        if ticket.turn is Turn.RETURN:
            self._is_at_rest = False
            self._received_until = max(self._received_until, ticket.operation.order[0])
        if self._is_due_for_cancellation(ticket.operation):
            self._deferred.remove(ticket.operation.task)
            ticket.granted.cancel()
        else:
            ticket.granted.set_result(None)

    def _is_due_for_cancellation(self, operation: DurableOperation) -> bool:
        task, record = operation.task, operation.record
        is_deferred = task is not None and task in self._deferred and task.cancelling() > 0
        return is_deferred and (record is None or record.is_cancellation)

    def _suspend_if_idle(self) -> None:
        """Grant one wait the turn to suspend the task, unless that would discard running work.

        One of the running steps may even be the request that a wait expects an answer to.
        """
        if not all(ticket.is_waiting_for(Turn.SUSPEND) for ticket in self._tickets.values()):
            return
        if self._calls.running_step_name() is not None:  # It runs in another thread.
            self._schedule(POLL_SECONDS)
            return
        ticket = _first_to_suspend(self._suspending)
        del self._suspending[ticket]
        self._grant(ticket)

    def _stall_seconds(self, head: _Ticket | None) -> float:
        """Return how long to delay the next outcome, for earlier calls or for its cancellation."""
        seconds = self._stalls.seconds_before(None if head is None else head.operation)
        if seconds or head is None or (record := head.operation.record) is None:
            return seconds
        if record.note.cancelled_ms is None or self._is_due_for_cancellation(head.operation):
            return 0.0
        # The original run cancelled this operation, so wait for the task to do that again.
        expected_at = head.called_at + record.note.cancelled_ms / 1_000
        return self._stalls.seconds_for_cancellation(expected_at)


def _first_to_suspend(tickets: Iterable[_Ticket]) -> _Ticket:
    """Return the longest backoff, which covers the shorter ones, or else the oldest wait."""
    # A postponed wait was open at `CancelRequested`. It comes last, so as not to block the handler.
    candidates = sorted(tickets, key=lambda ticket: (ticket.is_postponed, ticket.number))
    backoffs_ms: dict[_Ticket, int] = {}
    for ticket in candidates:
        wait = ticket.operation.wait
        assert wait is not None
        if wait.is_backoff:
            backoffs_ms[ticket] = wait.timeout_ms or 0
    if backoffs_ms:
        return max(backoffs_ms, key=lambda ticket: backoffs_ms[ticket])
    return candidates[0]
