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
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import Suspended

_PROMPT_SECONDS: Final = 0.002
"""A call this soon after another call or a return has not waited for a timer or for I/O."""
POLL_SECONDS: Final = 0.005
_TIMEOUT_ADVICE: Final = (
    "this step ended after asyncio.wait had timed out, and the task called no operation in "
    "between, so the step is in time in a replay; if that matters, wait inside one step"
)


class Turns:
    """Schedules the async operations of one run on the running event loop.

    An operation calls `enter`, waits for a turn whenever it wants to begin, to return or to suspend
    the task, and finally calls `leave`. Its `TurnTicket` holds its state in between.

    Args:
        calls: The run's open operations, including those of other threads.
        failures: The step failures that the task has received.
        stalls: Computes how long a replay waits for the task to repeat a call.
        deferred: The cancellations that have reached the replay too early.
        sleep_races: Receives the losers of `asyncio.wait`, to warn of a race with a durable sleep.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        failures: Failures,
        stalls: Stalls,
        deferred: DeferredCancellations,
        sleep_races: SleepRaces,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._failures: Final = failures
        self._stalls: Final = stalls
        self._deferred: Final = deferred
        self._sleep_races: Final = sleep_races
        self._loop: Final = asyncio.get_running_loop()
        self._idle_detector: Final = IdleDetector(self._loop, attempt.control)
        self._function_task: Final = attempt.function_thread_or_task
        """The asyncio task that runs the task's function. Any other one is a *branch*."""

        self._ticket_numbers: Final = count()
        self._tickets: Final[dict[DurableOperation, TurnTicket]] = {}
        self._returning: Final = ReturnQueue()
        self._beginning: list[TurnTicket] = []
        self._suspending: Final[dict[TurnTicket, None]] = {}
        """These three hold the tickets that are queued for each kind of turn."""
        self._first_calls: Final = WeakKeyDictionary[object, int]()
        """By branch, the number of its first call."""

        self._is_idle = False
        """Whether all of the run's coroutines are known to be waiting for something."""
        self._is_stalled = False
        """Whether the replay is holding the next outcome back; see `stalls.py`."""
        self._has_wait_timed_out = False
        """Whether an `asyncio.wait` has timed out since the latest call or return."""
        self._has_waited_after_stop = False
        """Whether an `asyncio.wait` has returned a suspended task since the run has ended."""
        self._highest_returned = 0
        """The highest position that has returned."""
        self._iterations = 0
        """Counts the event-loop iterations in which `_advance` has run."""
        self._active_at = time.monotonic()
        """The time of the latest call or return."""
        has_started_late = attempt.elapsed_ms > _PROMPT_SECONDS * 1_000
        self._woken_after_ms = attempt.elapsed_ms if has_started_late else 0
        """The `Note.woken_after_ms` of the calls that are made before the next return."""
        self._callback: asyncio.Handle | None = None
        """The scheduled call of `_advance`."""

    # ------------------------------------------------------------ calls and returns

    def on_called(self, operation: DurableOperation) -> None:
        """Start tracking an operation that the task has just called.

        Its note, which is stored with its record, gets what a replay needs to repeat the order:
        which asyncio task made the call, after which outcome, and whether after a timer or I/O.
        """
        now = time.monotonic()
        task = operation.asyncio_task = asyncio.current_task(self._loop)
        number = next(self._ticket_numbers)
        if task is not self._function_task:
            operation.note.is_from_subtask = True
            self._first_calls.setdefault(task or self, number)  # None cannot be a weak key.
        # If all coroutines were waiting, only a timer or I/O can have woken the caller. A gap in
        # time reveals a blocking one, such as `time.sleep`.
        follows_timer_or_io = self._is_idle or now - self._active_at > _PROMPT_SECONDS
        if follows_timer_or_io:
            self._woken_after_ms = max(self._attempt.elapsed_ms, 1)  # 0 would mean no delay.
        operation.note.woken_after_ms = self._woken_after_ms
        operation.note.called_after_position = self._highest_returned
        cancellations = task.cancelling() if task else 0
        self._tickets[operation] = TurnTicket(operation, number, now, cancellations)
        self._stalls.on_call(operation)
        self._mark_active(now)

    def on_ended(self, operation: DurableOperation) -> None:
        """Remove the ticket of an operation that returns or raises, and continue with the rest."""
        ticket = self._tickets.pop(operation)
        ticket.turn = ticket.order = None  # The queues now skip any entries that it has left.
        self._suspending.pop(ticket, None)
        self._stalls.on_return(operation)
        # Only a timer or I/O can end an operation while the coroutines are idle.
        operation.is_cancelled_by_timer = self._is_idle and not ticket.is_cancelled_by_outcome
        # A step that missed the timeout of `asyncio.wait` takes no time in a replay, and meets it.
        has_recorded_value = operation.new_record is not None
        if self._has_wait_timed_out and has_recorded_value:
            self._attempt.warn("timeout_not_recorded", step=operation.name, advice=_TIMEOUT_ADVICE)
        self._mark_active(time.monotonic())
        self._woken_after_ms = 0
        if self._tickets and not self._loop.is_closed():
            self._deliver_simultaneous_cancellations(operation)
            self._schedule()
        else:
            self._cancel_callback()
            self._returning.clear()
            self._beginning.clear()

    def _mark_active(self, now: float) -> None:
        """Note that the task's code is running, because an operation was called or has ended."""
        self._active_at = now
        self._is_idle = self._is_stalled = self._has_wait_timed_out = False

    def _deliver_simultaneous_cancellations(self, ended: DurableOperation) -> None:
        """If `ended` has replayed a cancellation, deliver those that originally came with it.

        For example, one timeout cancels all steps of a `gather` in the same event-loop iteration.
        Their records then have the same `cancellation_point`, which is None in any other record.
        """
        cancelled_after = (
            ended.loaded_record.note.cancellation_point if ended.loaded_record else None
        )
        self._deferred.replayed_now = cancelled_after
        if cancelled_after is None or not self._deferred.tasks:
            return  # `ended` has replayed no cancellation, or no other one is being held back.
        for ticket in self._returning.in_order():
            record = ticket.operation.loaded_record
            if record is None or record.note.cancellation_point != cancelled_after:
                continue
            if ticket.is_waiting_for(Turn.RETURN) and self._deferred.is_due(ticket.operation):
                self._grant(ticket)

    @property
    def cancellation_point(self) -> tuple[int, int]:
        """When an operation is cancelled now: after which position, and in which loop iteration.

        Its record stores this as `Note.cancellation_point`, so that a replay can repeat the order.
        """
        return self._highest_returned, self._iterations

    # ------------------------------------------------------------ waiting for a turn

    def queue_for_return(self, operation: DurableOperation) -> None:
        """Queue an operation to return in its order, so that no later outcome overtakes it."""
        ticket = self._tickets[operation]
        if ticket.order == operation.order:
            return  # It is already queued there.
        if operation.loaded_record is None:
            self._stalls.annotate_new_outcome(operation)
        self._returning.add(ticket, operation.order)

    def try_begin(self) -> bool:
        """Return whether a new operation may begin at once. If not, it must call `wait`."""
        if not self._may_continue_at_once(returning=None):
            return False
        # The check has found the run idle. It stays so, as the caller still awaits this operation.
        self._is_idle = True
        return True

    def try_return(self, operation: DurableOperation) -> bool:
        """Let an operation return at once if possible. After False, it must call `wait`."""
        if operation.loaded_record is not None and operation.loaded_record.is_cancellation:
            return False  # The original run cancelled it, so it waits for the replay to do so too.
        if not self._may_continue_at_once(returning=operation):
            return False
        self._is_idle = False  # The task's code continues with the outcome.
        self._idle_detector.on_wake_up()
        self._highest_returned = max(self._highest_returned, operation.position)
        return True

    def _may_continue_at_once(self, returning: DurableOperation | None) -> bool:
        """Return whether an operation can skip the queue, because nothing could come before it.

        That is the usual case in a task that awaits one step after another.

        Args:
            returning: That operation if it wants to return, or None if it wants to begin.
        """
        if len(self._tickets) > 1 or self._deferred.tasks:
            return False  # Another operation is open, or a cancellation is being held back.
        # A coroutine that is about to run could still call an operation that comes first.
        is_idle = self._is_idle or self._idle_detector.check()
        return is_idle and not self._stalls.seconds_to_stall(returning)

    async def wait(self, operation: DurableOperation, turn: Turn) -> None:
        """Wait until an operation may begin, return or suspend the task, or the run has ended.

        An operation whose record is a cancellation should end here with `CancelledError`. If this
        returns instead, the task has not repeated that cancellation in time.
        """
        ticket = self._tickets[operation]
        ticket.turn = turn
        if turn is Turn.RETURN:
            self.queue_for_return(operation)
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
                # Keep waiting. `_grant` delivers the cancellation when it is due.
                self._deferred.tasks.add(operation.asyncio_task)

    def _is_cancelled_early(
        self, operation: DurableOperation, error: asyncio.CancelledError
    ) -> bool:
        """Return whether a cancellation has come earlier than in the original run."""
        first = self._returning.first()
        next_record = None if first is None else first.operation.loaded_record
        return self._deferred.is_early(operation, error, next_record, is_stalled=self._is_stalled)

    def release_all(self) -> None:
        """Let every operation continue, because the run has ended."""
        self._cancel_callback()
        for ticket in self._tickets.values():
            if ticket.granted is not None and not ticket.granted.done():
                ticket.granted.set_result(None)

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
        preferred = [ticket for ticket in waiting if not ticket.predates_cancel_request]
        return [ticket.operation for ticket in preferred or waiting]

    def resume_wait(self, operation: DurableOperation) -> None:
        """Queue the outcome of a wait whose signal had already arrived, and wake its coroutine."""
        self.queue_for_return(operation)
        ticket = self._tickets[operation]
        if ticket.is_waiting_for(Turn.SUSPEND):  # Otherwise it is already awake.
            del self._suspending[ticket]
            self._grant(ticket)

    def on_cancel_request(self) -> None:
        """Give the waits that are open now a lower priority than any that are called later.

        When one wait in a `gather` raises `CancelRequested`, the others stay open. If the handler
        then sleeps, the task must be suspended for that sleep, and not for the leftover waits.
        """
        for ticket in self._tickets.values():
            ticket.predates_cancel_request = True

    # ------------------------------------------------------------ for `asyncio_order.py`

    def cancel_timeout_warning(self) -> None:
        """Keep `leave` from warning about the last timeout of `asyncio.wait`."""
        self._has_wait_timed_out = False

    def on_timeout(self) -> None:
        """Note that an `asyncio.wait` has timed out, so that `leave` can warn of a late step."""
        self._has_wait_timed_out = self._state.has_asyncio_wait_timed_out = True

    def on_first_result(self, pending: Collection[object]) -> None:
        """Pass on the losers of an `asyncio.wait`, to warn if a sleep has raced a step."""
        self._sleep_races.on_race_ended(pending)

    def raise_if_spinning(self, done: Iterable[asyncio.Future[Any]]) -> None:
        """Raise `Suspended` if the task keeps calling `asyncio.wait` after its run has stopped.

        Every new operation then raises `Suspended`, but `asyncio.wait` leaves that exception in its
        `done` tasks, so a loop that restarts them would never end. The first such wait may return,
        so that the function can cancel its asyncio tasks. The second one raises.
        """
        if not self._state.is_ending or sys.exception() is not None:
            return  # Cleanup code that is handling an exception may wait any number of times.
        if any(not task.cancelled() and isinstance(task.exception(), Suspended) for task in done):
            if self._has_waited_after_stop:
                self._state.raise_if_ending()  # The run has ended, so this raises.
            self._has_waited_after_stop = True

    def in_order(self, work: Iterable[Any]) -> list[Any]:
        """Return awaitables in an order that a replay repeats.

        A set has no such order, so its asyncio tasks are sorted by when they called their first
        operation. Those that have called none come first. Any other iterable keeps its order.
        """
        if isinstance(work, set | frozenset):
            return sorted(work, key=lambda task: self._first_calls.get(task, -1))
        return list(work)

    # ------------------------------------------------------------ granting turns

    def _schedule(self, seconds: float = 0.0) -> None:
        """Call `_advance` in the next event-loop iteration, or after a delay."""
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
        """Grant the next turn once all coroutines are idle. `leave` then schedules this again."""
        self._cancel_callback()
        self._iterations += 1
        self._deferred.replayed_now = None
        if self._state.is_ending:
            self.release_all()
        elif self._update_is_idle():
            self._grant_next_turn()
        else:
            self._schedule()

    def _update_is_idle(self) -> bool:
        """Find out whether all of the run's coroutines are waiting, and store and return that."""
        if not self._is_idle and self._idle_detector.check():
            self._is_idle = True
            if self._failures.received:  # The flags only serve to find the causes of failures.
                self._flag_cancelled_by_outcome()
        return self._is_idle

    def _flag_cancelled_by_outcome(self) -> None:
        """Flag the open operations that the task has cancelled in response to the last outcome.

        For example, a step fails in a `TaskGroup`, which cancels its sibling. If the sibling's
        cleanup takes a while, it ends in an idle run, and `leave` would attribute that to a timer.
        """
        for ticket in self._tickets.values():
            if (task := ticket.operation.asyncio_task) and task.cancelling() > ticket.cancellations:
                ticket.is_cancelled_by_outcome = True  # It was cancelled since its call.

    def _grant_next_turn(self) -> None:
        """Unless the replay is stalled, let an operation return, or else begin, or else suspend."""
        next_up = self._returning.first()
        stall_seconds = self._stall_seconds(next_up)
        self._is_stalled = stall_seconds > 0
        if self._is_stalled:
            self._schedule(stall_seconds)
        elif next_up is not None and next_up.is_waiting_for(Turn.RETURN):
            self._grant(next_up)
        elif self._beginning:
            self._grant_beginnings()
        elif self._suspending:
            self._grant_suspension()

    def _stall_seconds(self, next_up: TurnTicket | None) -> float:
        """Return how long to grant no turn, so that the task can catch up with the original run.

        It may have yet to make a call that once came earlier, or to cancel the next operation.

        Args:
            next_up: The ticket that returns next, or None if no operation has an outcome.
        """
        if next_up is None:
            return self._stalls.seconds_to_stall(None)
        if seconds := self._stalls.seconds_to_stall(next_up.operation):
            return seconds
        record = next_up.operation.loaded_record
        cancelled_ms = None if record is None else record.note.cancelled_after_ms
        if cancelled_ms is None or self._deferred.is_due(next_up.operation):
            return 0.0  # No cancellation is recorded, or the task has already repeated it.
        # The original run cancelled this operation, so wait for the task to do that again.
        return self._stalls.seconds_for_cancellation(next_up.called_at + cancelled_ms / 1_000)

    def _grant_beginnings(self) -> None:
        """Let all new operations begin, so that they run concurrently."""
        beginning, self._beginning = self._beginning, []
        for ticket in beginning:
            if ticket.is_waiting_for(Turn.BEGIN):
                self._grant(ticket)
        # Do not rely on these operations to schedule `_advance` for the others, because they may
        # all have been cancelled.
        if len(self._tickets) > 1 or self._suspending:
            self._schedule()

    def _grant_suspension(self) -> None:
        """Let one wait suspend the task, unless that would discard running work.

        One of the running steps may even be the request that a wait expects an answer to.
        """
        if not all(ticket.is_waiting_for(Turn.SUSPEND) for ticket in self._tickets.values()):
            return  # Another operation is still at work.
        if self._calls.running_steps():  # They run in other threads, and have no tickets here.
            self._schedule(POLL_SECONDS)
            return
        ticket = first_to_suspend(self._suspending)
        del self._suspending[ticket]
        self._grant(ticket)

    def _grant(self, ticket: TurnTicket) -> None:
        """Wake a waiting operation, or deliver to it a deferred cancellation that is due."""
        assert ticket.granted is not None
        is_return = ticket.turn is Turn.RETURN
        # When one timeout cancels several steps, the first of them has already woken the run.
        is_already_awake = is_return and not self._is_idle
        if not is_already_awake:
            self._idle_detector.on_wake_up()
        if is_return:
            self._is_idle = False  # The task's code continues with the outcome.
            position, _ = ticket.operation.order
            self._highest_returned = max(self._highest_returned, position)
        if self._deferred.is_due(ticket.operation):
            self._deferred.tasks.remove(ticket.operation.asyncio_task)
            ticket.granted.cancel()
        else:
            ticket.granted.set_result(None)
