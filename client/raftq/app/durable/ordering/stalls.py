"""How long a replay holds its next outcome back, until the task repeats what once preceded it.

Timers and I/O outside of steps are not recorded, and a replayed step takes no time. Without such a
*stall*, a step that once missed the deadline of `asyncio.wait` would therefore meet it. Every stall
is bounded, because I/O may order the task's calls differently without changing its result.
"""

import time
from typing import Final, NamedTuple

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import DelayedCall
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState

OVERDUE_SECONDS = 5.0
"""How much later than in the original run a call or a cancellation may come."""
_LENIENT_SECONDS: Final = 0.25
"""The same for the calls of a task that is not strict, which may skip records."""


class _AwaitedCall(NamedTuple):
    """A call that the original run made after a timer or I/O."""

    called_after_position: int
    """The highest position that the task had received by then."""
    call: DelayedCall
    record: StepRecord | None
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
        self._awaited_records: Final = [
            record
            for record in reversed(cursor.uncalled_required)
            # Waiting would not restore the order that a repair has changed, except behind a timer.
            if record not in records.reordered_by_repairs or record.note.woken_after_ms
        ]
        """The records for whose calls the replay may still stall, with the next one last."""
        self._awaited_calls: Final = _delayed_calls(self._awaited_records)
        """The delayed calls for which the replay may still stall, with the next one last."""
        self._called_names: Final[set[str]] = set()
        """The names that this run has called, to recognize a delayed call that has no record."""
        self._open_delayed: Final[dict[DurableOperation, None]] = {}
        """The open operations of this run that were called after a timer or I/O."""
        self._open_in_function = 0
        """How many operations the task's own coroutine, and not a branch, is awaiting."""
        self._returned_at = time.monotonic()
        """When the latest operation returned."""

    def on_call(self, operation: DurableOperation) -> None:
        """Track an operation that the task has just called, until `on_return`."""
        if self._awaited_calls:  # This replay may be waiting for a call of this name.
            self._called_names.add(operation.name)
        if not operation.note.is_from_subtask:
            self._open_in_function += 1
        follows_timer_or_io = operation.note.woken_after_ms
        if (
            follows_timer_or_io and not operation.note.is_nested_or_threaded
        ):  # Later replays wait for it.
            self._open_delayed[operation] = None

    def annotate_new_outcome(self, operation: DurableOperation) -> None:
        """Store with a new outcome the latest call that followed a timer or I/O and is still open.

        For example, while step a runs, another branch calls step b after `asyncio.sleep(1)`. Then a
        ends, and the worker crashes. Step b has no record, so only the note of a can make a replay
        wait for the call of b before it returns a.
        """
        latest = next(reversed(self._open_delayed), None)
        if latest is not None and latest.note.woken_after_ms > operation.note.woken_after_ms:
            operation.note.other_open_call = _call_of(latest)

    def on_return(self, operation: DurableOperation) -> None:
        """Stop tracking a call that has ended."""
        # Once the run has ended, keep the call: it may get no record of its own, so the steps that
        # are still running must mention it in their notes (`annotate_new_outcome`).
        if not self._state.is_ending:
            self._open_delayed.pop(operation, None)
        if not operation.note.is_from_subtask:
            self._open_in_function -= 1
        self._returned_at = time.monotonic()

    def seconds_to_stall(self, returning: DurableOperation | None) -> float:
        """Return how long to hold an operation back, until the task has repeated earlier calls.

        Those are the calls that had already returned at this point of the original run, and then
        those that were still open and had followed a timer or I/O. 0 means that it may continue.

        Args:
            returning: The operation that is about to return, or None if a new one is to begin.
        """
        if seconds := self._seconds_for_earlier_records(returning):
            return seconds
        if (
            returning is None
            or returning.loaded_record is None
            or returning.loaded_record.is_cancellation
        ):
            return 0.0  # A new outcome has no recorded order, and `Turns` times cancellations.
        return self._seconds_for_delayed_calls(returning)

    def _seconds_for_earlier_records(self, returning: DurableOperation | None) -> float:
        """Return how long to wait for the call of a record that must return before `returning`.

        In `gather(a(), b())`, b returned first in the original run. If the replay has called only a
        so far, a waits for the call of b. A new operation (None) waits for the calls of all
        records.
        """
        awaited = self._awaited_records
        while awaited and (returning is None or awaited[-1].order < returning.order):
            record = awaited[-1]  # The list is reversed, so this is the earliest.
            is_uncalled = record in self._cursor.uncalled_required
            if is_uncalled and (seconds := self._seconds_left(_call_of(record))):
                return seconds
            awaited.pop()  # It was called, or it is overdue, which is later reported as skipped.
        return 0.0

    def _seconds_for_delayed_calls(self, returning: DurableOperation) -> float:
        """Return how long to wait for a call that the original run made while `returning` ran.

        For example, step a took 3 s, and another branch called step b after `asyncio.sleep(1)`. A
        replayed a takes no time, so it must wait for the call of b to keep that order.
        """
        awaited = self._awaited_calls
        while awaited and awaited[-1].called_after_position < returning.position:
            call = awaited[-1].call  # The list is reversed, so this is the earliest.
            are_both_in_function = not (call.is_from_subtask or returning.note.is_from_subtask)
            if self._is_called(awaited[-1]) or are_both_in_function:
                awaited.pop()  # It was made, or there is no race, which takes two asyncio tasks.
            elif seconds := self._seconds_left(call):
                return seconds
            else:
                awaited.clear()  # The call is overdue and the order is lost, so stop stalling.
                how = f"{returning.name!r} returned before the call of {call.name!r}"
                self._state.report_lost_order(how)
        return 0.0

    def _is_called(self, awaited: _AwaitedCall) -> bool:
        """Return whether this run has repeated a delayed call."""
        if awaited.record is None:
            return awaited.call.name in self._called_names
        return awaited.record not in self._cursor.uncalled_required

    def seconds_for_cancellation(self, expected_at: float) -> float:
        """Return how much longer the task may take to repeat a cancellation.

        Args:
            expected_at: When it should come according to its record, by `time.monotonic`.
        """
        # The latest return may have started the timeout, so the grace period never starts earlier.
        overdue_at = max(expected_at, self._returned_at) + OVERDUE_SECONDS
        return max(overdue_at - time.monotonic(), 0.0)

    def _seconds_left(self, call: DelayedCall) -> float:
        """Return how much longer the task may take to make a call, or 0 to stop waiting for it.

        If the original run made the call after a timer, 2 s into the run, that timer took at most 2
        s. The replay allows those 2 s and a grace period, counted from the latest return.
        """
        if not call.is_from_subtask and self._open_in_function:
            return 0.0  # The function cannot make this call while it awaits another operation.
        seconds = call.woken_after_ms / 1_000  # This is 0 unless the call was delayed.
        if self._is_strict:
            seconds += OVERDUE_SECONDS
        elif seconds:  # A lenient task may skip calls, so it waits only briefly for a delayed one.
            seconds = min(seconds + _LENIENT_SECONDS, OVERDUE_SECONDS)
        return max(self._returned_at + seconds - time.monotonic(), 0.0)


def _delayed_calls(records: list[StepRecord]) -> list[_AwaitedCall]:
    """Return the calls that followed a timer or I/O in earlier runs, with the earliest one last."""
    calls: list[_AwaitedCall] = []
    for record in records:
        if record.note.woken_after_ms:  # The record's own call was delayed.
            calls.append(_AwaitedCall(record.note.called_after_position, _call_of(record), record))
        if record.note.other_open_call is not None:
            # The note mentions another call, which was open when this operation ended. Its exact
            # place is unknown, so put it just before this outcome.
            calls.append(_AwaitedCall(record.position - 1, record.note.other_open_call, None))
    return sorted(calls, key=lambda awaited: -awaited.called_after_position)


def _call_of(source: StepRecord | DurableOperation) -> DelayedCall:
    """Return the name, the delay and the origin of the call behind a record or an operation."""
    return DelayedCall(source.name, source.note.woken_after_ms, source.note.is_from_subtask)
