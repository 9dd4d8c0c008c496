"""Decides when each async operation of a run may continue, so that a replay repeats every race.

An operation waits for its *turn* to begin, to return or to suspend the task. Turns are granted only
while the task's coroutines are idle, and in this order of priority:

1. Operations return one at a time, in the order of their positions. Between two returns the
   coroutines are deterministic, so a replay reaches the same calls in the same order.
2. A new operation begins only when no record can be returned.
3. A wait suspends the task only when nothing else is left to do.
"""

import asyncio
import sys
import time
from collections.abc import Collection, Iterable
from contextvars import Context
from itertools import count
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftq.app.durable.failures.received import Failures
from raftq.app.durable.mistakes.sleep_races import SleepRaces
from raftq.app.durable.ordering.cancellations import DeferredCancellations
from raftq.app.durable.ordering.idle_detector import IdleDetector
from raftq.app.durable.ordering.stalls import Stalls
from raftq.app.durable.ordering.tickets import ReturnQueue, Turn, TurnTicket, first_to_suspend
from raftq.app.durable.records.notes import CancellationMoment, Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import Suspended

_BLOCKING_GAP_SECONDS: Final = 0.002
"""A call this soon after another call or a return has not waited for a timer or for I/O."""
POLL_SECONDS: Final = 0.005
_TIMEOUT_ADVICE: Final = (
    "this step ended after asyncio.wait had timed out, and the task called no operation in "
    "between, so the step is in time in a replay; if that matters, wait inside one step"
)


class Turns:
    """Schedules the async operations of one run on the running event loop.

    An operation calls `on_called`, waits for a turn whenever it wants to begin, to return or to
    suspend the task, and finally calls `on_ended`. Its `TurnTicket` holds its state in between.

    Args:
        calls: The run's open operations, including those of other threads.
        failures: The step failures that the task has received.
        stalls: Computes how long a replay waits for the task to repeat a call.
        deferred_cancellations: The cancellations that have reached the replay too early.
        sleep_races: Receives the losers of `asyncio.wait`, to warn of a race with a durable sleep.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        failures: Failures,
        stalls: Stalls,
        deferred_cancellations: DeferredCancellations,
        sleep_races: SleepRaces,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._failures: Final = failures
        self._stalls: Final = stalls
        self._deferred_cancellations: Final = deferred_cancellations
        self._sleep_races: Final = sleep_races
        self._loop: Final = asyncio.get_running_loop()
        self._idle_detector: Final = IdleDetector(self._loop, attempt.control)
        self._asyncio_task_of_function: Final = attempt.function_thread_or_task
        """The asyncio task that runs the task's function. Any other one is a subtask."""

        self._ticket_numbers: Final = count()
        self._tickets: Final[dict[DurableOperation, TurnTicket]] = {}
        self._return_queue: Final = ReturnQueue()
        self._waiting_to_begin: list[TurnTicket] = []
        self._waiting_to_suspend: Final[dict[TurnTicket, None]] = {}
        """These three hold the tickets that are queued for each kind of turn."""
        self._first_call_number_by_subtask: Final = WeakKeyDictionary[object, int]()

        self._is_known_idle = False
        """Whether all of the run's coroutines were last found waiting, and no operation has been
        called or has ended since."""
        self._is_stalled = False
        """Whether the replay is holding the next outcome back; see `stalls.py`."""
        self._has_wait_timed_out = False
        """Whether an `asyncio.wait` has timed out since the latest call or return."""
        self._has_wait_hidden_suspended = False
        """Whether an `asyncio.wait` has returned a subtask that raised `Suspended`."""
        self._highest_returned_position = 0
        self._loop_iteration_count = 0
        """Counts the event-loop iterations in which `_advance` has run."""
        self._last_call_or_return_at = time.monotonic()
        has_time_passed = attempt.elapsed_ms > _BLOCKING_GAP_SECONDS * 1_000
        self._woken_at_run_ms = attempt.elapsed_ms if has_time_passed else 0
        """The `Note.woken_at_run_ms` of the calls that are made before the next return."""
        self._scheduled_advance: asyncio.Handle | None = None

    # ------------------------------------------------------------ calls and returns

    def on_called(self, operation: DurableOperation) -> None:
        """Start tracking an operation that the task has just called.

        Its note, which is stored with its record, gets what a replay needs to repeat the order:
        which asyncio task made the call, after which outcome, and whether after a timer or I/O.
        """
        now = time.monotonic()
        asyncio_task = operation.asyncio_task = asyncio.current_task(self._loop)
        call_number = next(self._ticket_numbers)
        if asyncio_task is not self._asyncio_task_of_function:
            operation.note.is_from_subtask = True
            if asyncio_task is not None:  # Sets of subtasks are later sorted by this number.
                self._first_call_number_by_subtask.setdefault(asyncio_task, call_number)
        self._store_timing_of_call(operation.note, now)
        self._tickets[operation] = TurnTicket(
            operation,
            call_number,
            called_at=now,
            cancelling_count_at_call=asyncio_task.cancelling() if asyncio_task else 0,
        )
        self._stalls.on_call(operation)
        self._mark_active(now)

    def _store_timing_of_call(self, note: Note, now: float) -> None:
        """Store in a call's note which outcome preceded it, and when a timer or I/O woke the task.

        All calls until the next return share that time, because one timer may lead to several.
        """
        # If all coroutines were waiting, only a timer or I/O can have woken one. A gap in time
        # reveals a blocking wait, such as `time.sleep`.
        if self._is_known_idle or now - self._last_call_or_return_at > _BLOCKING_GAP_SECONDS:
            self._woken_at_run_ms = max(self._attempt.elapsed_ms, 1)  # 0 means "no timer or I/O".
        note.woken_at_run_ms = self._woken_at_run_ms
        note.called_after_position = self._highest_returned_position

    def on_ended(self, operation: DurableOperation) -> None:
        """Stop tracking an operation that returns or raises, and continue with the others."""
        ticket = self._remove_ticket(operation)
        self._stalls.on_return(operation)
        # If it was cancelled while all coroutines were waiting, a timer or I/O has done that.
        operation.is_cancelled_by_timer = self._is_known_idle and not ticket.is_cancelled_by_outcome
        self._warn_if_step_missed_wait_timeout(operation)
        self._mark_active(time.monotonic())
        self._woken_at_run_ms = 0  # The next calls follow this outcome, and not a timer or I/O.
        if self._tickets and not self._loop.is_closed():
            self._deliver_simultaneous_cancellations(operation)
            self._schedule_advance()
        else:
            self._stop_granting_turns()

    def _remove_ticket(self, operation: DurableOperation) -> TurnTicket:
        ticket = self._tickets.pop(operation)
        ticket.turn = ticket.queued_order = None  # The queues now skip its remaining entries.
        self._waiting_to_suspend.pop(ticket, None)
        return ticket

    def _warn_if_step_missed_wait_timeout(self, operation: DurableOperation) -> None:
        """Warn if a step has recorded its value after an `asyncio.wait` timed out.

        A replayed step takes no time, so a replay would see the value instead of the timeout.
        """
        if self._has_wait_timed_out and operation.new_record is not None:
            self._attempt.warn("timeout_not_recorded", step=operation.name, advice=_TIMEOUT_ADVICE)

    def _stop_granting_turns(self) -> None:
        self._unschedule_advance()
        self._return_queue.clear()
        self._waiting_to_begin.clear()

    def _mark_active(self, now: float) -> None:
        """Remember that the task's code is running, as an operation was called or has ended."""
        self._last_call_or_return_at = now
        self._is_known_idle = self._is_stalled = self._has_wait_timed_out = False

    def _deliver_simultaneous_cancellations(self, ended: DurableOperation) -> None:
        """If `ended` has replayed a cancellation, deliver those that originally came with it.

        For example, one timeout cancels all steps of a `gather` in the same event-loop iteration.
        Their records then have the same cancellation point.
        """
        deferred = self._deferred_cancellations
        point = _recorded_cancellation_moment(ended)
        # A cancellation with another point must now wait for a later iteration.
        deferred.moment_replayed_in_this_iteration = point
        if point is None or deferred.is_empty:
            return
        for ticket in self._return_queue.in_order():
            if (
                _recorded_cancellation_moment(ticket.operation) == point
                and ticket.is_waiting_for(Turn.RETURN)
                and deferred.has_cancellation_for(ticket.operation)
            ):
                self._grant_return(ticket)

    @property
    def cancellation_moment(self) -> CancellationMoment:
        """When an operation is cancelled now: after which position, and in which loop iteration.

        Its record stores this as `Note.cancellation_moment`, so that a replay can repeat the order.
        """
        return CancellationMoment(self._highest_returned_position, self._loop_iteration_count)

    # ------------------------------------------------------------ waiting for a turn

    def queue_for_return(self, operation: DurableOperation) -> None:
        """Queue an operation to return in its order, so that no later outcome overtakes it."""
        ticket = self._tickets[operation]
        if ticket.queued_order == operation.order:
            return  # A value is queued when it is recorded, and then again when it waits to return.
        if operation.is_new:
            # Its note must list the call, if any, that a replay has to await before this outcome.
            self._stalls.store_open_call_in_note(operation)
        self._return_queue.add(ticket, operation.order)

    def try_begin(self) -> bool:
        """Let a new operation begin at once if possible. After False, it must call `wait`."""
        if not self._check_alone_and_idle() or self._stalls.seconds_before_begin() > 0:
            return False
        # Remember what the check has found. It stays true while the task awaits this operation.
        self._is_known_idle = True
        return True

    def try_return(self, operation: DurableOperation) -> bool:
        """Let an operation return at once if possible. After False, it must call `wait`."""
        if operation.loaded_record is not None and operation.loaded_record.is_cancellation:
            return False  # The original run cancelled it, so it waits for the replay to do so too.
        if not self._check_alone_and_idle() or self._stalls.seconds_before_return(operation) > 0:
            return False
        self._idle_detector.on_wake_up()
        self._mark_returned(operation.position)
        return True

    def _check_alone_and_idle(self) -> bool:
        """Return whether only one operation is open, and no coroutine is about to call another.

        It may then skip the queue, as is usual in a task that awaits one step after another.
        """
        if len(self._tickets) > 1:
            return False
        if not self._deferred_cancellations.is_empty:
            return False  # They are delivered only to operations that wait in a queue.
        return self._is_known_idle or self._idle_detector.check()

    def _mark_returned(self, position: int) -> None:
        """Remember that the task's code is continuing with the outcome at a position."""
        self._is_known_idle = False
        self._highest_returned_position = max(self._highest_returned_position, position)

    async def wait(self, operation: DurableOperation, turn: Turn) -> None:
        """Wait until an operation may begin, return or suspend the task, or the run has ended.

        Raises:
            CancelledError: The operation was cancelled. In a replay, a cancellation that comes
                earlier than in the original run is deferred, so that the recorded order holds.
        """
        ticket = self._tickets[operation]
        self._queue_for_turn(ticket, turn)
        while True:
            ticket.wake_up = self._loop.create_future()
            self._schedule_advance()
            try:
                return await ticket.wake_up
            except asyncio.CancelledError as error:
                if not self._must_defer_cancellation(operation, error):
                    raise
                self._deferred_cancellations.add(operation)  # A later turn delivers it.

    def _queue_for_turn(self, ticket: TurnTicket, turn: Turn) -> None:
        ticket.turn = turn
        if turn is Turn.RETURN:
            self.queue_for_return(ticket.operation)
        elif turn is Turn.BEGIN:
            self._waiting_to_begin.append(ticket)
        else:
            self._waiting_to_suspend[ticket] = None  # The dictionary is an ordered set.

    def _must_defer_cancellation(
        self, operation: DurableOperation, error: asyncio.CancelledError
    ) -> bool:
        """Return whether a cancellation has come earlier than in the original run."""
        next_to_return = self._return_queue.first()
        next_record = None if next_to_return is None else next_to_return.operation.loaded_record
        return self._deferred_cancellations.must_defer(
            operation, error, next_record, is_stalled=self._is_stalled
        )

    def wake_all(self) -> None:
        """Let every operation continue, because the run has ended."""
        self._unschedule_advance()
        for ticket in self._tickets.values():
            if ticket.wake_up is not None and not ticket.wake_up.done():
                ticket.wake_up.set_result(None)

    # ------------------------------------------------------------ sleeps, signal waits and joins

    def open_waits(self) -> list[DurableOperation]:
        """Return the sleeps, signal waits and joins that can wake the task, in call order.

        The backoff before a step's next try is not one of them. If the task's handler of
        `CancelRequested` has called waits, only those count, and not those left over from before.
        """
        waiting = [
            ticket
            for operation, ticket in self._tickets.items()
            if operation.wait is not None and not operation.wait.is_backoff
        ]
        called_since_cancel_request = [
            ticket for ticket in waiting if not ticket.predates_cancel_request
        ]
        return [ticket.operation for ticket in called_since_cancel_request or waiting]

    def resume_wait(self, operation: DurableOperation) -> None:
        """Queue the outcome of a wait whose signal had already arrived, and wake its coroutine."""
        self.queue_for_return(operation)
        ticket = self._tickets[operation]
        if ticket.is_waiting_for(Turn.SUSPEND):  # Otherwise it is already awake.
            del self._waiting_to_suspend[ticket]
            self._grant_begin_or_suspend(ticket)

    def on_cancel_request(self) -> None:
        """Give the waits that are open now a lower priority than any that are called later.

        When one wait in a `gather` raises `CancelRequested`, the others stay open. If the handler
        then sleeps, the task must be suspended for that sleep, and not for the leftover waits.
        """
        for ticket in self._tickets.values():
            ticket.predates_cancel_request = True

    # ------------------------------------------------------------ for `asyncio_order.py`

    def suppress_timeout_warning(self) -> None:
        """Do not warn about steps that have missed the last timeout of `asyncio.wait`."""
        self._has_wait_timed_out = False

    def on_asyncio_wait_timeout(self) -> None:
        """Remember that an `asyncio.wait` has timed out, to warn if a step ends afterwards."""
        self._has_wait_timed_out = self._state.has_asyncio_wait_timed_out = True

    def on_asyncio_wait_first_result(self, pending: Collection[object]) -> None:
        """Pass on the losers of an `asyncio.wait`, to warn if a sleep has raced a step."""
        self._sleep_races.on_race_ended(pending)

    def raise_if_spinning(self, done: Iterable[asyncio.Future[Any]]) -> None:
        """Raise `Suspended` if the task keeps calling `asyncio.wait` after its run has stopped.

        Every new operation then raises `Suspended`, but `asyncio.wait` leaves that exception in its
        finished subtasks, so a loop that restarts them would never end. The first such wait may
        return, so that the task's function can cancel its subtasks. The second one raises.
        """
        if not self._state.is_ending or sys.exception() is not None:
            return  # Cleanup code that is handling an exception may wait any number of times.
        if any(_has_raised_suspended(future) for future in done):
            if self._has_wait_hidden_suspended:
                self._state.raise_if_ending()  # The run has ended, so this raises.
            self._has_wait_hidden_suspended = True

    def in_repeatable_order(self, work: Iterable[Any]) -> list[Any]:
        """Return awaitables in an order that a replay repeats.

        A set has no such order, so its subtasks are sorted by when they called their first
        operation. Those that have called none come first. Any other iterable keeps its order.
        """
        if isinstance(work, set | frozenset):
            call_numbers = self._first_call_number_by_subtask
            return sorted(work, key=lambda subtask: call_numbers.get(subtask, -1))
        return list(work)

    # ------------------------------------------------------------ granting turns

    def _schedule_advance(self, seconds: float = 0.0) -> None:
        """Call `_advance` in the next event-loop iteration, or after a delay."""
        self._unschedule_advance()
        # The empty context keeps this from counting as one of the run's own callbacks.
        if seconds > 0:
            self._scheduled_advance = self._loop.call_later(
                seconds, self._advance, context=Context()
            )
        else:
            self._scheduled_advance = self._loop.call_soon(self._advance, context=Context())

    def _unschedule_advance(self) -> None:
        if self._scheduled_advance is not None:
            self._scheduled_advance.cancel()
            self._scheduled_advance = None

    def _advance(self) -> None:
        """Grant the next turn if all coroutines are idle, or else check again in a moment.

        The event loop calls this after an operation has asked for a turn or has ended.
        """
        self._unschedule_advance()
        self._start_loop_iteration()
        if self._state.is_ending:
            self.wake_all()
            return
        if not self._is_known_idle and self._idle_detector.check():
            self._on_became_idle()
        if self._is_known_idle:
            self._grant_next_turn()
        else:
            self._schedule_advance()

    def _start_loop_iteration(self) -> None:
        """Keep later cancellations from counting as simultaneous with the earlier ones."""
        self._loop_iteration_count += 1  # The records of new cancellations store this number.
        self._deferred_cancellations.moment_replayed_in_this_iteration = None

    def _on_became_idle(self) -> None:
        """Remember that the task has finished reacting to the last outcome, and is waiting."""
        self._is_known_idle = True
        if self._failures.received:  # What cancelled an operation matters only after a failure.
            self._mark_operations_cancelled_by_outcome()

    def _mark_operations_cancelled_by_outcome(self) -> None:
        """Mark the open operations that the task has cancelled in response to the last outcome.

        For example, a step fails in a `TaskGroup`, which cancels its sibling. If the sibling's
        cleanup takes a while, it would otherwise look as if a timer had cancelled it.
        """
        for ticket in self._tickets.values():
            asyncio_task = ticket.operation.asyncio_task
            if asyncio_task and asyncio_task.cancelling() > ticket.cancelling_count_at_call:
                ticket.is_cancelled_by_outcome = True

    def _grant_next_turn(self) -> None:
        """Unless the replay is stalled, let an operation return, or else begin, or else suspend."""
        next_to_return = self._return_queue.first()
        if next_to_return is None:
            stall_seconds = self._stalls.seconds_before_begin()
        else:
            stall_seconds = self._stall_seconds_before_return(next_to_return)
        self._is_stalled = stall_seconds > 0
        if self._is_stalled:
            self._schedule_advance(stall_seconds)
        elif next_to_return is not None and next_to_return.is_waiting_for(Turn.RETURN):
            self._grant_return(next_to_return)
        elif self._waiting_to_begin:
            self._let_new_operations_begin()
        elif self._waiting_to_suspend:
            self._let_one_wait_suspend()

    def _stall_seconds_before_return(self, ticket: TurnTicket) -> float:
        """Return how long an outcome waits for the task to repeat a call or a cancellation."""
        seconds_for_missing_call = self._stalls.seconds_before_return(ticket.operation)
        if seconds_for_missing_call > 0:
            return seconds_for_missing_call
        return self._seconds_for_missing_cancellation(ticket)

    def _seconds_for_missing_cancellation(self, ticket: TurnTicket) -> float:
        """Return how long to wait for the task to cancel an operation, as the original run did."""
        record = ticket.operation.loaded_record
        if record is None or record.note.cancelled_at_run_ms is None:
            return 0.0  # No earlier run has cancelled it.
        if self._deferred_cancellations.has_cancellation_for(ticket.operation):
            return 0.0  # The task has already cancelled it, and only the delivery is left.
        expected_at = ticket.called_at + record.note.cancelled_at_run_ms / 1_000
        return self._stalls.seconds_for_cancellation(expected_at)

    def _let_new_operations_begin(self) -> None:
        """Let all new operations begin, so that they run concurrently."""
        tickets, self._waiting_to_begin = self._waiting_to_begin, []
        for ticket in tickets:
            if ticket.is_waiting_for(Turn.BEGIN):  # Otherwise it has been cancelled meanwhile.
                self._grant_begin_or_suspend(ticket)
        # If all of them were cancelled, nothing else would schedule the turns of the others. A
        # single open operation needs that only if it is waiting to suspend the task.
        has_several_open_operations = len(self._tickets) > 1
        if has_several_open_operations or self._waiting_to_suspend:
            self._schedule_advance()

    def _let_one_wait_suspend(self) -> None:
        """Let one wait suspend the task, unless that would discard running work.

        One of the running steps may even be the request that a wait expects an answer to.
        """
        if not all(ticket.is_waiting_for(Turn.SUSPEND) for ticket in self._tickets.values()):
            return  # Another operation is still at work.
        if self._calls.running_steps():  # They run in other threads, and have no tickets here.
            self._schedule_advance(POLL_SECONDS)
            return
        ticket = first_to_suspend(self._waiting_to_suspend)
        del self._waiting_to_suspend[ticket]
        self._grant_begin_or_suspend(ticket)

    def _grant_begin_or_suspend(self, ticket: TurnTicket) -> None:
        """Wake an operation that gives the task no outcome yet, so the task's code stays idle."""
        self._idle_detector.on_wake_up()
        self._wake_or_cancel(ticket)

    def _grant_return(self, ticket: TurnTicket) -> None:
        """Wake an operation, so that the task's code continues with its outcome."""
        # When one timeout cancels several steps, only the first of them wakes the idle run.
        if self._is_known_idle:
            self._idle_detector.on_wake_up()
        position, _ = ticket.operation.order
        self._mark_returned(position)
        self._wake_or_cancel(ticket)

    def _wake_or_cancel(self, ticket: TurnTicket) -> None:
        """End an operation's `wait`: with its deferred cancellation if it has one, or normally."""
        assert ticket.wake_up is not None
        if self._deferred_cancellations.has_cancellation_for(ticket.operation):
            self._deferred_cancellations.remove(ticket.operation)
            ticket.wake_up.cancel()
        else:
            ticket.wake_up.set_result(None)


def _recorded_cancellation_moment(operation: DurableOperation) -> CancellationMoment | None:
    """Return when an earlier run cancelled an operation, or None if none did."""
    record = operation.loaded_record
    return None if record is None else record.note.cancellation_moment


def _has_raised_suspended(finished: asyncio.Future[Any]) -> bool:
    return not finished.cancelled() and isinstance(finished.exception(), Suspended)
