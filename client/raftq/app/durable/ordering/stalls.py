"""How long a replay holds its next outcome back, until the task repeats what once preceded it.

Timers and I/O outside of steps are not recorded, and a replayed step takes no time. Without such a
*stall*, a step that once missed the deadline of `asyncio.wait` would therefore meet it. Every stall
is bounded, because I/O may order the task's calls differently without changing its result.
"""

import time
from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import DelayedCall
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState

OVERDUE_SECONDS = 5.0
"""The grace period: how much later than in the original run a call or a cancellation may come."""
_LENIENT_GRACE_SECONDS: Final = 0.25
"""The grace period for the calls of a task that is not strict, which may never repeat them."""


class _ExpectedCall(NamedTuple):
    """A call that the original run made after a timer or I/O, and that a replay should repeat."""

    call: DelayedCall
    called_after_position: int
    """The highest position that the task had received by then."""
    record: StepRecord | None
    """None if the call is known only from the note of another operation."""


class Stalls:
    """Computes how long a replay waits for the task to repeat a call or a cancellation.

    The `poll_` methods return those seconds, and stop expecting calls that are made or overdue.

    Args:
        records: What the earlier runs have recorded.
        cursor: Shows which of those records this run has not called yet.
        is_strict: Whether the task is an `@app.durable`, which must repeat its recorded calls.
    """

    def __init__(
        self, state: RunState, records: LoadedRecords, cursor: ReplayCursor, *, is_strict: bool
    ) -> None:
        self._state: Final = state
        self._cursor: Final = cursor
        self._is_strict: Final = is_strict
        self.expected_records: Final = deque(
            record
            for record in cursor.uncalled_required
            # A repaired step may hold a semaphore that blocks the calls after it. A replay waits
            # for such a call only if it followed a timer or I/O.
            if record not in records.reordered_by_repairs or record.note.follows_timer_or_io
        )
        """The records for whose calls the replay may still stall, earliest first."""
        self._expected_calls_after_timer_or_io: Final = _calls_after_timer_or_io(
            self.expected_records
        )
        """The calls after a timer or I/O for which the replay may still stall, earliest first."""
        self._called_names: Final[set[str]] = set()
        """The names that this run has called, to recognize an expected call that has no record."""
        self.open_calls_after_timer_or_io: Final[dict[DurableOperation, None]] = {}
        """An ordered set of this run's calls that followed a timer or I/O, and have no outcome."""
        self._operation_count_awaited_by_function = 0
        """How many operations the task's function itself, and not a subtask, is awaiting."""
        self._last_return_at = time.monotonic()

    # ------------------------------------------------------------ the calls of this run

    def on_call(self, operation: DurableOperation) -> None:
        """Track a call until `on_return`, for this run's stalls and for other steps' notes."""
        note = operation.note
        if self._expected_calls_after_timer_or_io:  # Otherwise no stall looks for the name.
            self._called_names.add(operation.name)
        if not note.is_from_subtask:  # No stall waits for the function while it awaits this call.
            self._operation_count_awaited_by_function += 1
        will_replay_repeat_call = not note.is_nested_or_threaded
        if note.follows_timer_or_io and will_replay_repeat_call:
            self.open_calls_after_timer_or_io[operation] = None  # This is an ordered set.

    def on_return(self, operation: DurableOperation) -> None:
        """Stop tracking an operation that has ended. The next stall's deadline counts from now."""
        # If the run is ending, this operation may get no record. Keep its call, so that the steps
        # that finish later store it in their notes, and a replay still waits for it.
        if operation in self.open_calls_after_timer_or_io and not self._state.is_ending:
            del self.open_calls_after_timer_or_io[operation]
        if not operation.note.is_from_subtask:  # The task's function can make calls again.
            self._operation_count_awaited_by_function -= 1
        self._last_return_at = time.monotonic()

    def store_preceding_open_call_in_note(self, finished: DurableOperation) -> None:
        """Store in a finished step's note the latest open call that followed a timer or I/O.

        For example, while step a runs, a subtask calls step b after `asyncio.sleep(1)`. Step a
        ends, and the worker crashes. Step b has no record, so only step a's note can make a replay
        wait for the call of step b before step a returns.
        """
        open_call = next(reversed(self.open_calls_after_timer_or_io), None)
        if open_call is None:
            return
        # `woken_at_run_ms` is when the timer or I/O before a call ended, or 0 if there was none.
        was_called_after_step = open_call.note.woken_at_run_ms > finished.note.woken_at_run_ms
        if was_called_after_step:
            finished.note.other_open_call = _describe_call(open_call)

    # ------------------------------------------------------------ how long to stall

    def poll_seconds_until_begin(self) -> float:
        """Return how long new operations must still wait for the task to repeat recorded calls.

        Each poll stops expecting the calls that have been made or are overdue.
        """
        while self.expected_records:
            seconds_left = self._seconds_to_wait_for_call_of(self.expected_records[0])
            if seconds_left > 0:
                return seconds_left
            self.expected_records.popleft()  # Its call has been made, or is overdue.
        return 0.0

    def poll_seconds_until_return(self, returning: DurableOperation) -> float:
        """Return how long an outcome must still wait for the task to repeat recorded calls.

        For example, in `gather(a(), b())`, step b returned first in the original run. If the replay
        has called only step a so far, that outcome must wait for the call of step b.

        Each poll stops expecting the calls that have been made or are overdue.
        """
        records = self.expected_records
        while records and records[0].order < returning.order:  # This record must return first.
            seconds_left = self._seconds_to_wait_for_call_of(records[0])
            if seconds_left > 0:
                return seconds_left
            records.popleft()  # Its call has been made, or is overdue.
        own_record = returning.loaded_record
        if own_record is None or own_record.is_cancellation:
            return 0.0  # Only a replayed value or failure returns sooner than it originally did.
        return self._poll_seconds_for_calls_after_timer_or_io(returning)

    def seconds_until_cancellation_is_overdue(self, expected_at: float) -> float:
        """Return how much longer the task may take to repeat a cancellation.

        Args:
            expected_at: The latest `time.monotonic` at which the record predicts the cancellation.
        """
        # The task may have started its timeout only after the latest outcome that it received.
        grace_period_starts_at = max(expected_at, self._last_return_at)
        return _seconds_until(grace_period_starts_at + OVERDUE_SECONDS)

    def _seconds_to_wait_for_call_of(self, record: StepRecord) -> float:
        """Return how long to wait for a record's call, or 0 if it has been made or is overdue."""
        if record in self._cursor.uncalled_required:
            return self._seconds_until_call_is_overdue(_describe_call(record))
        return 0.0

    def _poll_seconds_for_calls_after_timer_or_io(self, returning: DurableOperation) -> float:
        """Return how long a replayed step must wait for calls that were made while it first ran.

        For example, step a took 3 s, and a subtask called step b after `asyncio.sleep(1)`. A
        replayed step takes no time, so step a must wait for the call of step b to keep that order.

        If a call is overdue, this warns that the order has changed, and stops expecting any others.
        """
        expected_calls = self._expected_calls_after_timer_or_io
        while expected_calls and expected_calls[0].called_after_position < returning.position:
            expected = expected_calls[0]  # This call once came before the step's return.
            # Without a subtask, the code alone fixes the order of the call and the step.
            involves_subtask = expected.call.is_from_subtask or returning.note.is_from_subtask
            if self._was_called_in_this_run(expected) or not involves_subtask:
                expected_calls.popleft()
                continue
            seconds_left = self._seconds_until_call_is_overdue(expected.call)
            if seconds_left > 0:
                return seconds_left
            expected_calls.clear()  # The order changes now, and no later stall can restore it.
            how = f"{returning.name!r} returned before the call of {expected.call.name!r}"
            self._state.warn_of_changed_order(how)
        return 0.0

    def _was_called_in_this_run(self, expected: _ExpectedCall) -> bool:
        """Return whether the replay has repeated a call that an earlier run made."""
        if expected.record is None:  # Only the call's name is known, from another operation's note.
            return expected.call.name in self._called_names
        # A record leaves `uncalled_required` when the task calls it, or is allowed to skip it.
        return expected.record not in self._cursor.uncalled_required

    def _seconds_until_call_is_overdue(self, call: DelayedCall) -> float:
        """Return how much longer the task may take to make a call, or 0 to stop waiting for it."""
        is_function_busy = self._operation_count_awaited_by_function > 0
        if is_function_busy and not call.is_from_subtask:
            return 0.0  # The task's function cannot make a call while it awaits another operation.
        return _seconds_until(self._last_return_at + self._stall_seconds_max(call))

    def _stall_seconds_max(self, call: DelayedCall) -> float:
        """Return the longest time that a replay waits for the task to repeat a recorded call.

        The duration of a timer or I/O before the call is not recorded. But a timer that ended 2 s
        into the original run took at most 2 s, so the replay allows 2 s plus a grace period.
        """
        timer_seconds_max = call.woken_at_run_ms / 1_000
        if self._is_strict:
            return timer_seconds_max + OVERDUE_SECONDS
        # A lenient task may never repeat the call. It therefore waits only for a timer or I/O, and
        # in total no longer than a strict task's grace period.
        if timer_seconds_max == 0:  # No timer or I/O preceded the call.
            return 0.0
        return min(timer_seconds_max + _LENIENT_GRACE_SECONDS, OVERDUE_SECONDS)


def _seconds_until(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.0)


def _calls_after_timer_or_io(records: Iterable[StepRecord]) -> deque[_ExpectedCall]:
    """Return the calls that followed a timer or I/O in earlier runs, earliest first.

    A record can show two such calls: its own, and the call of another operation that was still open
    when the record was made. That other operation may never have got a record.
    """
    calls: list[_ExpectedCall] = []
    for record in records:
        note = record.note
        if note.other_open_call is not None:
            # The other call is only known to precede this outcome, so assume the latest position.
            latest_position = record.position - 1
            calls.append(_ExpectedCall(note.other_open_call, latest_position, record=None))
        if note.follows_timer_or_io:
            own_call = _describe_call(record)
            calls.append(_ExpectedCall(own_call, note.called_after_position, record))
    return deque(sorted(calls, key=lambda expected: expected.called_after_position))


def _describe_call(source: StepRecord | DurableOperation) -> DelayedCall:
    """Return a call's name, when a timer or I/O triggered it, and whether a subtask made it."""
    return DelayedCall(source.name, source.note.woken_at_run_ms, source.note.is_from_subtask)
