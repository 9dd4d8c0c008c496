"""How long a replay holds its next outcome back, until the task repeats what once preceded it.

Timers and I/O outside of steps are not recorded, and a replayed step takes no time. Without a
*stall*, a step that once missed the deadline of `asyncio.wait` would therefore meet it. Every stall
is bounded, because I/O may order the task's calls differently without changing its result.

A call is *late* if a timer or I/O preceded it. The *head* is the operation whose outcome returns
next. The *root* is the asyncio task of the task's function, and any other one is a *branch*.
"""

import time
from typing import Final

from raftq.app.durable.notes import LateCall
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.state import RunState

OVERDUE_SECONDS = 5.0
"""How much later than in the original run a call or a cancellation may come."""
_LENIENT_SECONDS: Final = 0.25
"""The same for the calls of a task that is not strict, which may skip records."""


class Stalls:
    def __init__(self, replay: Replay, state: RunState, is_strict: bool) -> None:
        self._replay: Final = replay
        self._state: Final = state
        self._is_strict: Final = is_strict
        self._expected: Final = [x for x in reversed(replay.unreached) if x not in replay.unawaited]
        """The records for whose calls the replay may still stall, with the next one last."""
        self._late: Final[list[tuple[int, LateCall, StepRecord | None]]] = []
        """Likewise the late calls, with the last position before each, and its record if known."""
        for record in self._expected:
            if record.note.late_ms:
                self._late.append((record.note.after, _call_of(record), record))
            if record.note.behind is not None:
                self._late.append((record.position - 1, record.note.behind, None))
        self._late.sort(key=lambda entry: -entry[0])
        self._called: Final[set[str]] = set()
        self._open_late: Final[dict[DurableOperation, None]] = {}
        self._root_operations = 0
        self._returned_at = time.monotonic()

    def note_call(self, operation: DurableOperation) -> None:
        """Track a call: it may end a stall, keep the root busy, or be late itself."""
        if self._late:
            self._called.add(operation.name)
        self._root_operations += not operation.note.is_branch
        if operation.note.late_ms and not operation.note.is_loose:
            self._open_late[operation] = None

    def note_outcome(self, operation: DurableOperation) -> None:
        """Store the latest late call with an outcome, because that call may never get a record."""
        late = next(reversed(self._open_late)) if self._open_late else None
        if late is not None and late.note.late_ms > operation.note.late_ms:
            operation.note.behind = _call_of(late)

    def note_return(self, operation: DurableOperation) -> None:
        if not self._state.has_ended:  # Otherwise it has no record, but running steps may get one.
            self._open_late.pop(operation, None)
        self._root_operations -= not operation.note.is_branch
        self._returned_at = time.monotonic()

    def seconds_before(self, head: DurableOperation | None) -> float:
        """Return how long `head`, or a new operation if None, must wait for earlier calls."""
        expected, unreached = self._expected, self._replay.unreached  # The earliest record is last.
        # If A once returned before `head`, wait for A's call. Drop each record that needs no wait.
        while expected and (head is None or expected[-1].order < head.order):
            record = expected[-1]
            if record in unreached and (seconds := self._seconds_left(_call_of(record))):
                return seconds
            expected.pop()  # It was called, or else it is overdue, which `rules` reports.
        if head is None or head.record is None or head.record.is_cancellation:
            return 0.0  # A new outcome has no recorded order, and `Turns` times cancellations.
        return self._seconds_for_late_calls(head) if self._late else 0.0

    def _seconds_for_late_calls(self, head: DurableOperation) -> float:
        """Return how long to delay `head` for earlier calls that wait for a timer or for I/O."""
        late, unreached = self._late, self._replay.unreached
        while late:
            called_after, call, record = late[-1]
            if called_after >= head.position:
                break  # This call and the remaining ones originally came after `head` returned.
            is_called = call.name in self._called if record is None else record not in unreached
            may_race = call.is_branch or head.note.is_branch  # A race needs two asyncio tasks.
            if is_called or not may_race:
                late.pop()
            elif seconds := self._seconds_left(call):
                return seconds
            else:
                late.clear()  # The call is overdue and the order is lost, so stop stalling.
                self._state.lose_order(f"{head.name!r} returned before the call of {call.name!r}")
        return 0.0

    def seconds_for_cancellation(self, expected_at: float) -> float:
        return max(max(expected_at, self._returned_at) + OVERDUE_SECONDS - time.monotonic(), 0.0)

    def _seconds_left(self, call: LateCall) -> float:
        """Return how much longer the task may take to make a call."""
        if not call.is_branch and self._root_operations:
            return 0.0  # The root cannot make this call while it awaits another operation.
        seconds = call.late_ms / 1_000  # The original run's age at a late call, or else 0.
        if self._is_strict:
            seconds += OVERDUE_SECONDS
        elif seconds:  # Other tasks may skip the call, so they wait only for a late one, briefly.
            seconds = min(seconds + _LENIENT_SECONDS, OVERDUE_SECONDS)
        return max(self._returned_at + seconds - time.monotonic(), 0.0)


def _call_of(call: StepRecord | DurableOperation) -> LateCall:
    return LateCall(call.name, call.note.late_ms, call.note.is_branch)
