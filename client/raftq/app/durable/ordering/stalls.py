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

    called_after: int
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
            for record in reversed(cursor.expected)
            # Waiting would not restore the order that a repair has changed, except behind a timer.
            if record not in records.reordered or record.note.delayed_until_ms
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
        """Track a call, which may end a stall, or which later replays may have to stall for."""
        if self._awaited_calls:
            self._called_names.add(operation.name)
        if not operation.note.is_branch:
            self._open_in_function += 1
        if operation.note.delayed_until_ms and not operation.note.is_unordered:
            self._open_delayed[operation] = None

    def annotate_new_outcome(self, operation: DurableOperation) -> None:
        """Write the latest open delayed call into the note of an operation that has just ended.

        That call may never get a record of its own, but a replay must still wait for it before it
        returns this outcome.
        """
        latest = next(reversed(self._open_delayed), None)
        if latest is not None and latest.note.delayed_until_ms > operation.note.delayed_until_ms:
            operation.note.delayed_call = _call_of(latest)

    def on_return(self, operation: DurableOperation) -> None:
        """Stop tracking a call that has ended."""
        # A call that the end of the run has cut off gets no record, so running steps must store it.
        if not self._state.has_ended:
            self._open_delayed.pop(operation, None)
        if not operation.note.is_branch:
            self._open_in_function -= 1
        self._returned_at = time.monotonic()

    def seconds_before(self, returning: DurableOperation | None) -> float:
        """Return how long to wait for the calls that the original run had made by this point.

        Args:
            returning: The operation that is about to return, or None if a new one is to begin.
        """
        if seconds := self._seconds_for_earlier_records(returning):
            return seconds
        if returning is None or returning.record is None or returning.record.is_cancellation:
            return 0.0  # A new outcome has no recorded order, and `Turns` times cancellations.
        return self._seconds_for_delayed_calls(returning)

    def _seconds_for_earlier_records(self, returning: DurableOperation | None) -> float:
        """Return how long to wait for the calls whose outcomes once returned before this one.

        If `returning` is None, a new operation is about to begin, which follows all records. The
        records that need no more waiting are removed from the list.
        """
        awaited = self._awaited_records
        while awaited and (returning is None or awaited[-1].order < returning.order):
            record = awaited[-1]
            is_uncalled = record in self._cursor.expected
            if is_uncalled and (seconds := self._seconds_left(_call_of(record))):
                return seconds
            awaited.pop()  # It was called, or it is overdue, which is later reported as skipped.
        return 0.0

    def _seconds_for_delayed_calls(self, returning: DurableOperation) -> float:
        """Return how long to wait for the delayed calls that were once made before this return.

        The calls that need no more waiting are removed from the list.
        """
        awaited = self._awaited_calls
        while awaited and awaited[-1].called_after < returning.position:
            call = awaited[-1].call
            may_race = call.is_branch or returning.note.is_branch  # That takes two asyncio tasks.
            if self._is_called(awaited[-1]) or not may_race:
                awaited.pop()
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
        return awaited.record not in self._cursor.expected

    def seconds_for_cancellation(self, expected_at: float) -> float:
        """Return how much longer the task may take to repeat a cancellation.

        Args:
            expected_at: When it should come according to its record, by `time.monotonic`.
        """
        overdue_at = max(expected_at, self._returned_at) + OVERDUE_SECONDS
        return max(overdue_at - time.monotonic(), 0.0)

    def _seconds_left(self, call: DelayedCall) -> float:
        """Return how much longer the task may take to make a call, or 0 to stop waiting for it.

        The time counts from the latest return of an operation.
        """
        if not call.is_branch and self._open_in_function:
            return 0.0  # The function cannot make this call while it awaits another operation.
        seconds = call.delayed_until_ms / 1_000  # This is 0 unless the call was delayed.
        if self._is_strict:
            seconds += OVERDUE_SECONDS
        elif seconds:  # A lenient task may skip calls, so it waits only briefly for a delayed one.
            seconds = min(seconds + _LENIENT_SECONDS, OVERDUE_SECONDS)
        return max(self._returned_at + seconds - time.monotonic(), 0.0)


def _delayed_calls(records: list[StepRecord]) -> list[_AwaitedCall]:
    """Return the delayed calls that some records show, with the earliest one last."""
    calls: list[_AwaitedCall] = []
    for record in records:
        if record.note.delayed_until_ms:  # The record's own call was delayed.
            calls.append(_AwaitedCall(record.note.called_after, _call_of(record), record))
        if record.note.delayed_call is not None:
            # Another call was delayed. It is only known to have preceded this record's outcome.
            calls.append(_AwaitedCall(record.position - 1, record.note.delayed_call, None))
    return sorted(calls, key=lambda awaited: -awaited.called_after)


def _call_of(source: StepRecord | DurableOperation) -> DelayedCall:
    """Return the name, the delay and the origin of the call behind a record or an operation."""
    return DelayedCall(source.name, source.note.delayed_until_ms, source.note.is_branch)
