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
"""How much later than in the original run a call or a cancellation may come."""
_LENIENT_OVERDUE_SECONDS: Final = 0.25
"""The same for the calls of a task that is not strict, which may skip records."""


class _ExpectedCall(NamedTuple):
    """A call that the original run made after a timer or I/O, and that a replay should repeat."""

    call: DelayedCall
    called_after_position: int
    """The highest position that the task had received by then."""
    own_record: StepRecord | None
    """None if the call is known only from the note of another operation."""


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
        self._expected_delayed_calls: Final = _calls_after_timer_or_io(self._expected_records)
        """The delayed calls for which the replay may still stall, earliest first."""
        self._called_names: Final[set[str]] = set()
        """The names that this run has called, to recognize a delayed call that has no record."""
        self._open_calls_after_timer_or_io: Final[dict[DurableOperation, None]] = {}
        """An ordered set of this run's delayed calls, for the notes of other outcomes."""
        self._open_call_count_of_function = 0
        """How many operations the task's function itself, and not a subtask, is awaiting."""
        self._last_return_at = time.monotonic()

    # ------------------------------------------------------------ the calls of this run

    def on_call(self, operation: DurableOperation) -> None:
        """Track an operation that the task has just called, until `on_return`."""
        note = operation.note
        if self._expected_delayed_calls:  # This may be one of them, which ends a stall.
            self._called_names.add(operation.name)
        if not note.is_from_subtask:  # The task's function can make no other call meanwhile.
            self._open_call_count_of_function += 1
        # Later replays must wait for such a call, except for one that they may skip or reorder.
        if note.follows_timer_or_io and not note.is_nested_or_threaded:
            self._open_calls_after_timer_or_io[operation] = None

    def on_return(self, operation: DurableOperation) -> None:
        """Track that an operation has returned or raised."""
        # A call that the end of the run cuts short may get no record. It stays listed as open, so
        # that the steps that are still running mention it in their notes.
        if not self._state.is_ending:
            self._open_calls_after_timer_or_io.pop(operation, None)
        if not operation.note.is_from_subtask:
            self._open_call_count_of_function -= 1
        self._last_return_at = time.monotonic()

    def store_open_call_in_note(self, operation: DurableOperation) -> None:
        """Store with a new outcome the latest call that followed a timer or I/O and is still open.

        For example, while step a runs, a subtask calls step b after `asyncio.sleep(1)`. Then a
        ends, and the worker crashes. Step b has no record, so only the note of a can make a replay
        wait for the call of b before it returns a.
        """
        latest = next(reversed(self._open_calls_after_timer_or_io), None)
        if latest is None:
            return
        # Both values are times since the start of the run.
        was_called_during_operation = latest.note.woken_at_run_ms > operation.note.woken_at_run_ms
        if was_called_during_operation:
            operation.note.other_open_call = _call_of(latest)

    # ------------------------------------------------------------ how long to stall

    def seconds_before_begin(self) -> float:
        """Return how long new operations must wait for the task to repeat its recorded calls.

        Records that need no more waiting are dropped from the queue. 0 means that none is left.
        """
        while self._expected_records:
            if seconds := self._seconds_left_to_call(self._expected_records[0]):
                return seconds
            self._expected_records.popleft()
        return 0.0

    def seconds_before_return(self, operation: DurableOperation) -> float:
        """Return how long an outcome must wait for the calls that once preceded it, or else 0."""
        if seconds := self._seconds_for_earlier_records(operation):
            return seconds
        record = operation.loaded_record
        if record is None:
            return 0.0  # A new outcome has no original run, whose timing it would have to repeat.
        if record.is_cancellation:
            return 0.0  # Its timing is left to `seconds_for_cancellation`.
        return self._seconds_for_calls_made_during(operation)

    def seconds_for_cancellation(self, expected_at: float) -> float:
        """Return how much longer the task may take to repeat a cancellation.

        Args:
            expected_at: When it should come according to its record, by `time.monotonic`.
        """
        # The latest return may have started the timeout, so the grace period never starts earlier.
        overdue_at = max(expected_at, self._last_return_at) + OVERDUE_SECONDS
        return _seconds_until(overdue_at)

    def _seconds_for_earlier_records(self, returning: DurableOperation) -> float:
        """Return how long to wait for the call of a record that must return before `returning`.

        In `gather(a(), b())`, b returned first in the original run. If the replay has called only a
        so far, a waits for the call of b. Records that need no more waiting leave the queue.
        """
        records = self._expected_records
        while records and records[0].order < returning.order:
            if seconds := self._seconds_left_to_call(records[0]):
                return seconds
            records.popleft()
        return 0.0

    def _seconds_left_to_call(self, record: StepRecord) -> float:
        """Return how long to wait for a record's call, or 0 if it has been made or is overdue."""
        if record in self._cursor.uncalled_required:
            return self._seconds_until_call_is_overdue(_call_of(record))
        return 0.0

    def _seconds_for_calls_made_during(self, returning: DurableOperation) -> float:
        """Return how long to wait for a call that the original run made while `returning` ran.

        For example, step a took 3 s, and a subtask called step b after `asyncio.sleep(1)`. A
        replayed a takes no time, so it must wait for the call of b to keep that order. If that call
        is overdue, this reports that the order is lost.
        """
        queue = self._expected_delayed_calls
        while queue and queue[0].called_after_position < returning.position:
            expected = queue[0]
            # A race takes two asyncio tasks, so one of the two calls must be from a subtask.
            can_race = expected.call.is_from_subtask or returning.note.is_from_subtask
            if self._has_repeated(expected) or not can_race:
                queue.popleft()
            elif seconds := self._seconds_until_call_is_overdue(expected.call):
                return seconds
            else:
                queue.clear()  # Once the order is lost, further stalls cannot restore it.
                how = f"{returning.name!r} returned before the call of {expected.call.name!r}"
                self._state.warn_of_changed_order(how)
        return 0.0

    def _has_repeated(self, expected: _ExpectedCall) -> bool:
        """Return whether this run has made a call that it is expected to repeat."""
        if expected.own_record is None:
            # Another operation's note has mentioned this call, and gives only its name.
            return expected.call.name in self._called_names
        is_still_missing = expected.own_record in self._cursor.uncalled_required
        return not is_still_missing

    def _seconds_until_call_is_overdue(self, call: DelayedCall) -> float:
        """Return how much longer the task may take to make a call, or 0 to stop waiting for it."""
        if not call.is_from_subtask and self._open_call_count_of_function > 0:
            return 0.0  # The task's function cannot make it while it awaits another operation.
        return _seconds_until(self._last_return_at + self._allowed_seconds(call))

    def _allowed_seconds(self, call: DelayedCall) -> float:
        """Return how long after the latest return the task may take to repeat a call.

        If the original run made the call after a timer, 2 s into the run, that timer took at most
        2 s. The replay allows those 2 s and a grace period.
        """
        timer_seconds_max = call.woken_at_run_ms / 1_000
        if self._is_strict:
            return timer_seconds_max + OVERDUE_SECONDS
        # A lenient task may skip the call, so it waits only if a timer or I/O preceded that, and in
        # total no longer than the grace period of a strict task.
        if timer_seconds_max == 0:
            return 0.0
        return min(timer_seconds_max + _LENIENT_OVERDUE_SECONDS, OVERDUE_SECONDS)


def _seconds_until(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.0)


def _calls_after_timer_or_io(records: Iterable[StepRecord]) -> deque[_ExpectedCall]:
    """Return the calls that followed a timer or I/O in earlier runs, earliest first."""
    calls: list[_ExpectedCall] = []
    for record in records:
        note = record.note
        if note.other_open_call is not None:
            # Another such call was still open when this operation ended. Its exact place is
            # unknown, so put it just before this outcome.
            calls.append(
                _ExpectedCall(
                    note.other_open_call, called_after_position=record.position - 1, own_record=None
                )
            )
        if note.follows_timer_or_io:
            calls.append(
                _ExpectedCall(_call_of(record), note.called_after_position, own_record=record)
            )
    return deque(sorted(calls, key=lambda expected: expected.called_after_position))


def _call_of(source: StepRecord | DurableOperation) -> DelayedCall:
    """Return the name, the delay and the origin of the call behind a record or an operation."""
    return DelayedCall(source.name, source.note.woken_at_run_ms, source.note.is_from_subtask)
