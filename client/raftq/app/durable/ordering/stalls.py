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
"""The same for the calls of a task that is not strict, which may skip records."""


class _ExpectedCall(NamedTuple):
    """A call that the original run made after a timer or I/O, and that a replay should repeat."""

    call: DelayedCall
    called_after_position: int
    """The highest position that the task had received by then."""
    own_record: StepRecord | None
    """None if the call is known only from the note of another operation."""

    def originally_preceded(self, returning: DurableOperation) -> bool:
        """Return whether the original run made this call before it received an outcome."""
        return self.called_after_position < returning.position

    def can_race_with(self, returning: DurableOperation) -> bool:
        """Return whether a subtask made either call. A race needs two asyncio tasks."""
        return self.call.is_from_subtask or returning.note.is_from_subtask


class Stalls:
    """Computes how long a replay waits for the task to repeat a call or a cancellation.

    A *delayed* call is one that followed a timer or I/O outside of steps, such as `asyncio.sleep`.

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
        self._expected_records: Final = deque(
            record
            for record in cursor.uncalled_required
            # Waiting would not restore the order that a repair has changed, except after a timer.
            if record not in records.reordered_by_repairs or record.note.follows_timer_or_io
        )
        """The records for whose calls the replay may still stall, earliest first."""
        self._expected_delayed_calls: Final = _recorded_delayed_calls(self._expected_records)
        """The delayed calls for which the replay may still stall, earliest first."""
        self._called_names: Final[set[str]] = set()
        """The names that this run has called, to recognize a delayed call that has no record."""
        self._open_delayed_calls: Final[dict[DurableOperation, None]] = {}
        """An ordered set of this run's delayed calls, for the notes of other outcomes."""
        self._operation_count_awaited_by_function = 0
        """How many operations the task's function itself, and not a subtask, is awaiting."""
        self._last_return_at = time.monotonic()

    # ------------------------------------------------------------ the calls of this run

    def on_call(self, operation: DurableOperation) -> None:
        """Remember a call that the task has just made, because stalls depend on the open calls."""
        note = operation.note
        # This replay may be stalling for a call of which it knows only the name.
        if self._expected_delayed_calls:
            self._called_names.add(operation.name)
        # While the task's function awaits this operation, no stall waits for its next call.
        if not note.is_from_subtask:
            self._operation_count_awaited_by_function += 1
        # Later replays must stall for a call that follows a timer or I/O, if its order is fixed.
        if note.follows_timer_or_io and not note.is_nested_or_threaded:
            self._open_delayed_calls[operation] = None  # The dictionary is an ordered set.

    def on_return(self, operation: DurableOperation) -> None:
        """Stop counting an operation as open, and restart the time that a stall may last."""
        self._unlist_delayed_call_unless_run_is_ending(operation)
        if not operation.note.is_from_subtask:  # The task's function itself was awaiting it.
            self._operation_count_awaited_by_function -= 1
        self._last_return_at = time.monotonic()

    def _unlist_delayed_call_unless_run_is_ending(self, ended: DurableOperation) -> None:
        """Remove an ended operation from the open calls that followed a timer or I/O.

        The latest call in that list is stored with each new outcome, so that a replay waits for the
        call even if it has no record. An operation that the end of the run cuts short may get no
        record, so it stays listed for the outcomes of the steps that are still running.
        """
        if not self._state.is_ending:
            self._open_delayed_calls.pop(ended, None)

    def store_preceding_open_call_in_note(self, operation: DurableOperation) -> None:
        """Store in a finished step's note a call that a timer or I/O triggered while the step ran.

        For example, while step a runs, a subtask calls step b after `asyncio.sleep(1)`. Then a
        ends, and the worker crashes. Step b has no record, so only the note of a can make a replay
        wait for the call of b before it returns a.

        Only the latest call that followed a timer or I/O and is still open is considered.
        """
        latest_open_call = next(reversed(self._open_delayed_calls), None)
        if latest_open_call is None:
            return
        # `woken_at_run_ms` is when the timer or I/O before a call ended, or 0 if there was none.
        was_triggered_later = latest_open_call.note.woken_at_run_ms > operation.note.woken_at_run_ms
        if was_triggered_later:
            operation.note.other_open_call = _describe_call(latest_open_call)

    # ------------------------------------------------------------ how long to stall

    def update_stall_before_begin(self) -> float:
        """Return the seconds that new operations still wait for the task to repeat recorded calls.

        The update stops expecting each record whose call has been made or is overdue. The result is
        0 once no record is expected any more.
        """
        while self._expected_records:
            seconds_left = self._seconds_to_wait_for_call_of(self._expected_records[0])
            if seconds_left > 0:
                return seconds_left
            self._expected_records.popleft()  # Its call has been made, or is overdue.
        return 0.0

    def update_stall_before_return(self, operation: DurableOperation) -> float:
        """Return the seconds that an outcome still waits for the task to repeat calls, or else 0.

        Every outcome waits for the calls whose recorded outcomes must return first. A replayed
        value or failure then also waits for the calls that a timer or I/O triggered while the
        operation originally ran. The update stops expecting calls that are made or overdue.
        """
        seconds_left = self._update_stall_for_earlier_outcomes(operation)
        if seconds_left > 0:
            return seconds_left
        record = operation.loaded_record
        if record is None:
            return 0.0  # A new outcome has no original run, whose timing it would have to repeat.
        if record.is_cancellation:
            return 0.0  # `seconds_until_cancellation_is_overdue` decides how long it waits.
        return self._update_stall_for_delayed_calls(operation)

    def seconds_until_cancellation_is_overdue(self, expected_at: float) -> float:
        """Return how much longer the task may take to repeat a cancellation.

        Args:
            expected_at: When it should come according to its record, by `time.monotonic`.
        """
        # The task may have started its timeout only after the latest outcome that it received.
        grace_period_starts_at = max(expected_at, self._last_return_at)
        return _seconds_until(grace_period_starts_at + OVERDUE_SECONDS)

    def _update_stall_for_earlier_outcomes(self, returning: DurableOperation) -> float:
        """Return the seconds to wait for the call of a record that must return before `returning`.

        In `gather(a(), b())`, b returned first in the original run. If the replay has called only a
        so far, a waits for the call of b. The update stops expecting calls that were made or are
        overdue.
        """
        records = self._expected_records
        while records and records[0].order < returning.order:
            seconds_left = self._seconds_to_wait_for_call_of(records[0])
            if seconds_left > 0:
                return seconds_left
            records.popleft()  # Its call has been made, or is overdue.
        return 0.0

    def _seconds_to_wait_for_call_of(self, record: StepRecord) -> float:
        """Return how long to wait for a record's call, or 0 if it has been made or is overdue."""
        if record in self._cursor.uncalled_required:
            return self._seconds_until_call_is_overdue(_describe_call(record))
        return 0.0

    def _update_stall_for_delayed_calls(self, returning: DurableOperation) -> float:
        """Return the seconds to wait for a call that a timer or I/O triggered while a step ran.

        For example, step a took 3 s, and a subtask called step b after `asyncio.sleep(1)`. A
        replayed a takes no time, so it must wait for the call of b to keep that order.

        The update stops expecting each call that needs no waiting, and gives up if one is overdue.
        """
        expected_calls = self._expected_delayed_calls
        while expected_calls and expected_calls[0].originally_preceded(returning):
            expected = expected_calls[0]
            if self._has_repeated(expected) or not expected.can_race_with(returning):
                expected_calls.popleft()
                continue
            seconds_left = self._seconds_until_call_is_overdue(expected.call)
            if seconds_left > 0:
                return seconds_left
            self._give_up_on_delayed_calls(returning, overdue_call=expected.call)
        return 0.0

    def _give_up_on_delayed_calls(
        self, returning: DurableOperation, overdue_call: DelayedCall
    ) -> None:
        """Stop stalling for calls that followed a timer or I/O, and warn of the changed order.

        `returning` now returns before a call that once preceded it. No later stall can undo that.
        """
        self._expected_delayed_calls.clear()
        how = f"{returning.name!r} returned before the call of {overdue_call.name!r}"
        self._state.warn_of_changed_order(how)

    def _has_repeated(self, expected: _ExpectedCall) -> bool:
        """Return whether this run has made a call that it is expected to repeat."""
        if expected.own_record is None:
            # The call never got a record. Another operation's note has preserved its name.
            return expected.call.name in self._called_names
        is_still_missing = expected.own_record in self._cursor.uncalled_required
        return not is_still_missing

    def _seconds_until_call_is_overdue(self, call: DelayedCall) -> float:
        """Return how much longer the task may take to make a call, or 0 to stop waiting for it."""
        is_function_busy = self._operation_count_awaited_by_function > 0
        if is_function_busy and not call.is_from_subtask:
            return 0.0  # The task's function cannot make a call while it awaits another operation.
        return _seconds_until(self._last_return_at + self._stall_seconds_max(call))

    def _stall_seconds_max(self, call: DelayedCall) -> float:
        """Return the longest time that a replay waits for the task to repeat a recorded call.

        The replay must wait for the timer or I/O that preceded the call, whose duration is not
        recorded. If the call came 2 s into the original run, that duration was at most 2 s. The
        replay then allows 2 s plus a grace period.
        """
        grace_seconds = OVERDUE_SECONDS
        timer_seconds_max = call.woken_at_run_ms / 1_000
        if self._is_strict:
            return timer_seconds_max + grace_seconds
        # A lenient task may never repeat the call, so its stalls are rare and short.
        followed_timer_or_io = call.woken_at_run_ms != 0
        if not followed_timer_or_io:
            return 0.0
        return min(timer_seconds_max + _LENIENT_GRACE_SECONDS, grace_seconds)


def _seconds_until(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.0)


def _recorded_delayed_calls(records: Iterable[StepRecord]) -> deque[_ExpectedCall]:
    """Return the calls that followed a timer or I/O in earlier runs, earliest first.

    A record can show two such calls: its own, and the call of another operation that was still open
    when the record was made. That other operation may never have got a record.
    """
    calls: list[_ExpectedCall] = []
    for record in records:
        note = record.note
        if note.other_open_call is not None:
            calls.append(_expect_just_before(record, note.other_open_call))
        if note.follows_timer_or_io:
            own_call = _describe_call(record)
            calls.append(_ExpectedCall(own_call, note.called_after_position, own_record=record))
    return deque(sorted(calls, key=lambda expected: expected.called_after_position))


def _expect_just_before(outcome: StepRecord, call: DelayedCall) -> _ExpectedCall:
    """Place a call directly before an outcome, when it is only known to have come before it."""
    previous_position = outcome.position - 1
    return _ExpectedCall(call, called_after_position=previous_position, own_record=None)


def _describe_call(source: StepRecord | DurableOperation) -> DelayedCall:
    """Return a call's name, when a timer or I/O triggered it, and whether a subtask made it."""
    return DelayedCall(source.name, source.note.woken_at_run_ms, source.note.is_from_subtask)
