"""Decides when each async operation of a run may continue, so that a replay repeats every race.

An operation waits for its *turn* to begin, to return or to suspend the task. Turns are granted only
while all of the task's coroutines are waiting for something, and in this order of priority:

1. Operations return one at a time, in the order of their positions. Between two returns the
   coroutines are deterministic, so a replay reaches the same calls in the same order.
2. A new operation begins only when no record can be returned.
3. A wait suspends the task only when nothing else is left to do.
"""

import asyncio
import contextvars
import time
from itertools import count
from typing import Final

from raftq.app.durable.failures.received import Failures
from raftq.app.durable.mistakes.sleep_races import SleepRaces
from raftq.app.durable.ordering.asyncio_waits import AsyncioWaits
from raftq.app.durable.ordering.call_timing import CallTiming
from raftq.app.durable.ordering.cancellations import DeferredCancellations
from raftq.app.durable.ordering.idle_detector import IdleDetector
from raftq.app.durable.ordering.stalls import Stalls
from raftq.app.durable.ordering.subtask_order import SubtaskOrder
from raftq.app.durable.ordering.tickets import ReturnQueue, Turn, TurnTicket, first_to_suspend
from raftq.app.durable.records.notes import CancellationMoment
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState

POLL_SECONDS: Final = 0.005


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
        self._state: Final = state
        self._calls: Final = calls
        self._failures: Final = failures
        self._stalls: Final = stalls
        self._deferred_cancellations: Final = deferred_cancellations
        self._loop: Final = asyncio.get_running_loop()
        self._idle_detector: Final = IdleDetector(self._loop, attempt.control)
        self._asyncio_task_of_function: Final = attempt.function_thread_or_task
        """The asyncio task that runs the task's function. Any other one is a subtask."""
        self._call_timing: Final = CallTiming(attempt)
        self.asyncio_waits: Final = AsyncioWaits(attempt, state, sleep_races)
        self.subtask_order: Final = SubtaskOrder()

        self._call_numbers: Final = count()
        self._tickets: Final[dict[DurableOperation, TurnTicket]] = {}
        """The ticket of each open operation, in the order of the calls."""
        self._return_queue: Final = ReturnQueue()
        self._waiting_to_begin: list[TurnTicket] = []
        self._waiting_to_suspend: Final[dict[TurnTicket, None]] = {}
        """An ordered set of the waits that are ready to suspend the task."""

        self._are_all_coroutines_waiting = False
        """Whether the last check found all of the run's coroutines waiting, and no operation has
        been called or has been given its outcome since."""
        self._is_stalled = False
        """Whether the replay is pausing until the task repeats a call; see `stalls.py`."""
        self._loop_iteration_count = 0
        """Counts the event-loop iterations in which `_check_for_next_turn` was called."""
        self._scheduled_turn_check: asyncio.Handle | None = None

    # ------------------------------------------------------------ calls and returns

    def on_called(self, operation: DurableOperation) -> None:
        """Start tracking an operation that the task has just called, by giving it a ticket.

        The operation's note gets what a replay needs to repeat the order of the calls: whether a
        subtask made the call, after which outcome, and whether after a timer or I/O.
        """
        now = time.monotonic()
        asyncio_task = operation.asyncio_task = asyncio.current_task(self._loop)
        call_number = next(self._call_numbers)
        if asyncio_task is not self._asyncio_task_of_function:
            operation.note.is_from_subtask = True
            if asyncio_task is not None:
                self.subtask_order.on_called(asyncio_task, call_number)
        self._call_timing.store_in_note(
            operation.note, now, were_all_coroutines_waiting=self._are_all_coroutines_waiting
        )
        self._tickets[operation] = TurnTicket(
            operation,
            call_number,
            called_at=now,
            cancelling_count_at_call=asyncio_task.cancelling() if asyncio_task else 0,
        )
        self._stalls.on_call(operation)
        self._on_task_progress()

    def on_ended(self, operation: DurableOperation) -> None:
        """Stop tracking an operation that returns or raises, and continue with the open ones."""
        ticket = self._tickets.pop(operation)
        ticket.leave_queues()
        self._waiting_to_suspend.pop(ticket, None)
        self._stalls.on_return(operation)
        # This flag is read only if the operation was cancelled. While all coroutines are waiting,
        # none is reacting to an outcome, so only a timer or I/O can have cancelled the operation.
        operation.is_first_cancelled_by_timer = (
            self._are_all_coroutines_waiting and not ticket.is_cancelled_by_other_outcome
        )
        if self.asyncio_waits.has_timed_out_since_last_operation:
            self.asyncio_waits.warn_if_step_ended_after_timeout(operation)
        self._call_timing.on_operation_ended()
        self._on_task_progress()
        has_open_operations = len(self._tickets) > 0
        if has_open_operations and not self._loop.is_closed():
            self._continue_open_operations_after(operation)
        else:
            self._stop_granting_turns()

    def _on_task_progress(self) -> None:
        """Mark the task as running, because it has called an operation or one has ended."""
        self._are_all_coroutines_waiting = False
        self._is_stalled = False
        # Only a step that ends directly after a timeout of `asyncio.wait` causes a warning.
        if self.asyncio_waits.has_timed_out_since_last_operation:
            self.asyncio_waits.clear_last_timeout()

    def _stop_granting_turns(self) -> None:
        if self._scheduled_turn_check is not None:
            self._unschedule_turn_check()
        self._return_queue.clear()
        self._waiting_to_begin.clear()

    def _continue_open_operations_after(self, ended: DurableOperation) -> None:
        """Schedule the next turn, after an operation has ended while others are still open.

        If `ended` has replayed a cancellation, the cancellations that originally came together with
        that one are delivered right now, instead of in separate turns.
        """
        moment = _recorded_cancellation_moment(ended)
        self._deferred_cancellations.on_operation_ended(moment)
        if moment is not None and not self._deferred_cancellations.is_empty:
            self._deliver_deferred_cancellations_of(moment)
        self._schedule_turn_check()

    def _deliver_deferred_cancellations_of(self, moment: CancellationMoment) -> None:
        """Raise the deferred cancellations of the operations that were once cancelled together.

        For example, one timeout cancelled all steps of a `gather` in the original run, so their
        records have the same `moment`. The replay cancels them in one event-loop iteration too.
        """
        for ticket in self._return_queue.in_order():
            if (
                _recorded_cancellation_moment(ticket.operation) == moment
                and ticket.is_waiting_for(Turn.RETURN)
                and self._deferred_cancellations.has_cancellation_for(ticket.operation)
            ):
                self._wake_with_outcome(ticket)  # Its outcome is the cancellation.

    @property
    def cancellation_moment(self) -> CancellationMoment:
        """The current moment, for the record of an operation that the task is cancelling now.

        A replay uses the recorded moment to repeat the order of outcomes and cancellations.
        """
        return CancellationMoment(
            last_received_position=self._call_timing.highest_returned_position,
            loop_iteration=self._loop_iteration_count,
        )

    # ------------------------------------------------------------ waiting for a turn

    def queue_for_return(self, operation: DurableOperation) -> None:
        """Reserve an operation's place in the order of returns, so that later outcomes wait for it.

        A new step is queued as soon as it has a position, while its value is still being recorded.
        `wait` queues the step a second time, which changes nothing.
        """
        ticket, place = self._tickets[operation], operation.order
        is_already_queued = ticket.place_in_return_queue == place
        if is_already_queued:
            return
        if operation.loaded_record is None and self._stalls.open_calls_after_timer_or_io:
            # A timer or I/O may have triggered another call while this operation ran. The note,
            # which is about to be recorded, makes later replays wait for that call.
            self._stalls.store_preceding_open_call_in_note(operation)
        self._return_queue.add(ticket, place)

    def try_begin(self) -> bool:
        """Let a new operation begin without queueing, and return whether that was possible.

        After False, the operation must call `wait` for its turn.
        """
        if not self._has_no_competitor():
            return False
        if self._stalls.expected_records and self._stalls.poll_seconds_until_begin() > 0:
            return False  # The replay is waiting for the task to repeat a recorded call.
        # The calling coroutine now awaits this operation, and all others were already waiting.
        self._are_all_coroutines_waiting = True
        return True

    def try_return(self, operation: DurableOperation) -> bool:
        """Let an operation return without queueing, and return whether that was possible.

        After False, the operation must call `wait` for its turn.
        """
        if operation.loaded_record is not None and operation.loaded_record.is_cancellation:
            return False  # The original run cancelled it, so it must wait to be cancelled again.
        if not self._has_no_competitor():
            return False
        if self._stalls.poll_seconds_until_return(operation) > 0:
            return False  # The task has yet to repeat a call that once preceded this outcome.
        # No other coroutine of this run is ready, so the next check need not search the same queue.
        self._idle_detector.skip_queued_callbacks_in_next_check()
        self._on_coroutine_resumed(operation.position)
        return True

    def _has_no_competitor(self) -> bool:
        """Return whether the calling operation needs no turn, because nothing can run before it.

        That is the usual case in a task that awaits one step after another.
        """
        if len(self._tickets) > 1:
            return False  # Another operation is open.
        if not self._deferred_cancellations.is_empty:
            return False  # A cancellation came too early in the replay, and a turn must deliver it.
        # Use the result of the last check if it still holds, or else inspect the event loop.
        return self._are_all_coroutines_waiting or self._idle_detector.check()

    def _on_coroutine_resumed(self, position: int) -> None:
        """Remember that a coroutine stops waiting, because it receives an operation's outcome."""
        self._are_all_coroutines_waiting = False
        self._call_timing.on_outcome_returned(position)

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
            self._schedule_turn_check()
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
        self._unschedule_turn_check()
        for ticket in self._tickets.values():
            if ticket.wake_up is not None and not ticket.wake_up.done():
                ticket.wake_up.set_result(None)

    # ------------------------------------------------------------ sleeps, signal waits and joins

    def open_waits_except_backoffs(self) -> list[DurableOperation]:
        """Return the sleeps, signal waits and joins that can wake the task, in call order.

        The backoff before a step's next try is left out. So are the waits from before a
        `CancelRequested`, if its handler has begun newer ones: they would cut the cleanup short.
        """
        waits = [
            operation
            for operation in self._tickets
            if operation.wait is not None and not operation.wait.is_backoff
        ]
        current_waits = [wait for wait in waits if not self._tickets[wait].predates_cancel_request]
        return current_waits if len(current_waits) > 0 else waits

    def resume_wait(self, operation: DurableOperation) -> None:
        """Let a signal wait return instead of suspending the task, because its signal has arrived.

        The wait gets its place in the order of returns. If it is still queued to suspend the task,
        it is woken, so that it finds the signal.
        """
        self.queue_for_return(operation)
        ticket = self._tickets[operation]
        if ticket.is_waiting_for(Turn.SUSPEND):
            del self._waiting_to_suspend[ticket]
            self._wake_without_outcome(ticket)

    def on_cancel_request(self) -> None:
        """Give the waits that are open now a lower priority than any that are called later.

        When one wait in a `gather` raises `CancelRequested`, the others stay open. If the handler
        then sleeps, the task must be suspended for that sleep, and not for the leftover waits.
        """
        for ticket in self._tickets.values():
            ticket.predates_cancel_request = True

    # ------------------------------------------------------------ granting turns

    def _schedule_turn_check(self, delay_seconds: float = 0.0) -> None:
        """Call `_check_for_next_turn` in the next event-loop iteration, or after a delay."""
        self._unschedule_turn_check()
        # With this run's context variables, the check would look like task code to `IdleDetector`.
        empty_context = contextvars.Context()
        if delay_seconds > 0:
            self._scheduled_turn_check = self._loop.call_later(
                delay_seconds, self._check_for_next_turn, context=empty_context
            )
        else:
            self._scheduled_turn_check = self._loop.call_soon(
                self._check_for_next_turn, context=empty_context
            )

    def _unschedule_turn_check(self) -> None:
        if self._scheduled_turn_check is not None:
            self._scheduled_turn_check.cancel()
            self._scheduled_turn_check = None

    def _check_for_next_turn(self) -> None:
        """Grant the next turn if all of the task's coroutines are waiting, or else check again.

        The event loop calls this after an operation has asked for a turn or has ended. If the run
        is ending, all operations are woken instead.
        """
        self._unschedule_turn_check()
        self._on_new_loop_iteration()
        if self._state.is_ending:
            self.wake_all()
            return
        if not self._are_all_coroutines_waiting and self._idle_detector.check():
            self._on_all_coroutines_waiting()
        if self._are_all_coroutines_waiting:
            self._grant_next_turn()
        else:
            self._schedule_turn_check()

    def _on_new_loop_iteration(self) -> None:
        """Count an event-loop iteration. Only cancellations in the same one are simultaneous."""
        self._loop_iteration_count += 1
        self._deferred_cancellations.on_new_loop_iteration()

    def _on_all_coroutines_waiting(self) -> None:
        """Remember that the task has finished reacting to the last outcome.

        Any open operation that is cancelled by now counts as cancelled by that outcome, and not by
        a timer. For example, a step has failed in a `TaskGroup`, which has cancelled a second step.
        """
        self._are_all_coroutines_waiting = True
        if len(self._failures.received) == 0:
            return  # The cause of a cancellation matters only for choosing failed steps to retry.
        for ticket in self._tickets.values():
            if ticket.was_cancelled_since_call():
                ticket.is_cancelled_by_other_outcome = True

    def _grant_next_turn(self) -> None:
        """Let an operation return, or else begin, or else suspend the task.

        A stalled replay, which waits for the task to repeat a call, grants nothing until later.
        """
        next_to_return = self._return_queue.first()
        stall_seconds = self._poll_stall_seconds(next_to_return)
        self._is_stalled = stall_seconds > 0
        if self._is_stalled:
            self._schedule_turn_check(stall_seconds)
        # The first in the queue is not waiting for its turn yet if its value is being recorded.
        elif next_to_return is not None and next_to_return.is_waiting_for(Turn.RETURN):
            self._wake_with_outcome(next_to_return)
        elif self._waiting_to_begin:
            self._let_new_operations_begin()
        elif self._waiting_to_suspend:
            self._let_one_wait_suspend_unless_work_is_running()

    def _poll_stall_seconds(self, next_to_return: TurnTicket | None) -> float:
        """Return how long the replay still waits for the task to repeat a call or a cancellation.

        Args:
            next_to_return: The operation whose outcome is due next. If there is none, the next turn
                is that of a new operation.
        """
        if next_to_return is None:
            return self._stalls.poll_seconds_until_begin()
        seconds_for_missing_call = self._stalls.poll_seconds_until_return(next_to_return.operation)
        if seconds_for_missing_call > 0:
            return seconds_for_missing_call
        return self._seconds_for_task_to_repeat_cancellation(next_to_return)

    def _seconds_for_task_to_repeat_cancellation(self, ticket: TurnTicket) -> float:
        """Return how long to wait for the task to cancel an operation, as the original run did."""
        record = ticket.operation.loaded_record
        if record is None or record.note.cancelled_at_run_ms is None:
            return 0.0  # No earlier run has cancelled it.
        if self._deferred_cancellations.has_cancellation_for(ticket.operation):
            return 0.0  # The task has already cancelled it, and only the delivery is left.
        # If the cancellation came 2 s into the original run, it came at most 2 s after the call.
        latest_expected_at = ticket.called_at + record.note.cancelled_at_run_ms / 1_000
        return self._stalls.seconds_until_cancellation_is_overdue(latest_expected_at)

    def _let_new_operations_begin(self) -> None:
        """Wake all new operations, so that they run concurrently, and schedule the next turn."""
        beginning, self._waiting_to_begin = self._waiting_to_begin, []
        for ticket in beginning:
            if ticket.is_waiting_for(Turn.BEGIN):  # Otherwise it has been cancelled meanwhile.
                self._wake_without_outcome(ticket)
        # Another open operation may still need a turn. If none does, the extra check is harmless.
        has_several_open_operations = len(self._tickets) > 1
        if has_several_open_operations or len(self._waiting_to_suspend) > 0:
            self._schedule_turn_check()

    def _let_one_wait_suspend_unless_work_is_running(self) -> None:
        """Let one sleep, signal wait or join suspend the task, once no other operation is at work.

        A suspension would discard the running steps. One of those steps may even send the request
        whose answer the task is waiting for.
        """
        if not all(ticket.is_waiting_for(Turn.SUSPEND) for ticket in self._tickets.values()):
            return  # Another async operation is at work, and its end schedules the next turn.
        if self._calls.running_steps():  # Steps in other threads schedule no turn, so poll.
            self._schedule_turn_check(POLL_SECONDS)
            return
        ticket = first_to_suspend(self._waiting_to_suspend)
        del self._waiting_to_suspend[ticket]
        self._wake_without_outcome(ticket)

    def _wake_without_outcome(self, ticket: TurnTicket) -> None:
        """Wake an operation that has more work to do, such as calling a step's function.

        The task's coroutines still count as waiting, because they receive nothing yet. The event
        loop's queued callbacks therefore belong to other tasks, and need not be searched again.
        """
        self._idle_detector.skip_queued_callbacks_in_next_check()
        self._wake_or_deliver_deferred_cancellation(ticket)

    def _wake_with_outcome(self, ticket: TurnTicket) -> None:
        """Wake an operation, so that the task receives its value, failure or cancellation."""
        if self._are_all_coroutines_waiting:  # The event loop has queued only other tasks' work.
            self._idle_detector.skip_queued_callbacks_in_next_check()
        # This is the operation's position, or for a replayed cancellation, the preceding outcome's.
        received_position, _ = ticket.operation.order
        self._on_coroutine_resumed(received_position)
        self._wake_or_deliver_deferred_cancellation(ticket)

    def _wake_or_deliver_deferred_cancellation(self, ticket: TurnTicket) -> None:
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
