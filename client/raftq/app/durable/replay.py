"""What earlier runs of a task have recorded, and how much of it this run has reached.

A run *reaches* a record when it repeats its call, and *receives* it when that call returns. Every
correct replay reaches the *binding* records, but may skip the `older` ones of lower versions. A
*try* is a failure after which the step runs again. A *marker* records that `run.patched` was True.
A *branch* is an asyncio task other than that of the function. Only *strict* tasks have a version.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import compress
from typing import Final

from raftq.app.durable import notes
from raftq.app.durable.notes import Malformed, Note
from raftq.app.tasks.patch_stages import PatchStage
from raftq.protocol.steps import PATCH_PREFIX, FailedStep, RecordedStep, StepList


@dataclass(slots=True, eq=False)
class StepRecord:
    """The outcome of one call of an operation."""

    stored: RecordedStep | FailedStep
    note: Note
    is_optional: bool = False
    """Whether a correct replay may not reach it, for example because it belongs to the handler of
    a failure that has since been forgotten."""
    is_called: bool = False

    @property
    def name(self) -> str:
        return self.stored.name

    @property
    def position(self) -> int:
        return self.stored.position

    @property
    def order(self) -> tuple[int, int]:
        """Its place in the order of returns. A cancellation does not wait for its turn, so it can
        reach the task before outcomes with lower positions."""
        after = self.note.cancelled_after
        return (self.position, 0) if after is None else (after[0], self.position)

    @property
    def patches(self) -> dict[str, bool]:
        return self.note.patches or {}

    @property
    def stages(self) -> dict[str, PatchStage]:
        return self.note.stages or {}

    @property
    def is_cancellation(self) -> bool:
        return self.note.cancelled_ms is not None


class Replay:
    """The records of a task. A name has one for each call: its failures, and then its value."""

    def __init__(self, recorded: StepList, version: int) -> None:
        self.restarts: Final = recorded.restarts  # Counts restarts from a step, and new rounds.
        self.has_pending_cancel: Final = recorded.is_cancel_requested and not any(
            step.is_cancel_request for step in recorded.steps
        )
        self._furthest: StepRecord | None = None  # The latest binding record received so far.
        self._pending: dict[str, deque[StepRecord]] = {}
        """By name, the records that this run has not received yet."""
        failures = [StepRecord(step, notes.decode(step.note)) for step in recorded.failures]
        values = [StepRecord(step, notes.decode(step.note)) for step in recorded.steps]
        # A *forgotten* failure is not raised again, so a replay may skip the steps of its handler.
        # These are the positions that such steps may have.
        forgotten = [
            range(failure.position + 1, failure.note.forgotten_at + 1)
            for failure in failures
            if failure.note.forgotten_at
        ]
        replayed = list(compress(failures, [failure.is_replayed for failure in recorded.failures]))
        for record in replayed + values:
            calls = self._pending.setdefault(record.name, deque())
            # A call can be interrupted while its value is being recorded. The task never saw it.
            is_superseded = bool(calls) and calls[-1].position >= record.position
            record.is_optional = is_superseded or any(record.position in span for span in forgotten)
            calls.append(record)
        ordered = sorted(replayed + values, key=lambda record: record.order)
        self.records: Final = [record for record in ordered if not record.note.is_release]
        self.released_until: Final = max(
            [record.position for record in values if record.note.is_release], default=-1
        )
        """Where an operator's *release* let older code continue. No earlier record is binding."""
        self.tries: Final = [
            record
            for record in failures
            if record.name not in self._pending and record.name != PATCH_PREFIX
            if not any(record.position in span for span in forgotten)
        ]
        """The failures of steps that run again. They may have had an effect."""
        self.calls: Final = [*self.records, *self.tries]
        self.bound_patches: Final[dict[str, PatchStage]] = {
            name: stage
            for record in self.calls
            if record.note.stages and record.position > self.released_until
            for name, stage in record.stages.items()
            if record.patches.get(name) and stage is not PatchStage.DROPPED
        }
        """The patches that code must declare to continue the task, with their recorded stages."""
        self.markers: Final = {
            x.name.removeprefix(PATCH_PREFIX): x for x in values if x.note.before
        }
        self.trial: Final = next((x for x in failures if x.name == PATCH_PREFIX), None)
        """The answers of `run.patched` to try next, stored as a failure; see `patch_trials.py`."""
        has_declared_change = bool(self.markers or self.bound_patches) or self.newest_version() > 1
        self.version: Final = max(version, 1) if has_declared_change else version
        """An `@app.task` has 0, but counts as strict once newer code has declared a change."""
        self.older: Final = [
            record
            for record in self.records
            if self.version and not self._binds(record.position, record.note)
            if not (record.is_optional or record.note.is_loose or record.note.before)
        ]
        """The records of a strict task that would be binding if this version had made them."""
        self.late_names: Final = [record.name for record in ordered if record.note.is_late]
        """The operations that were inserted at a point that a lower version had passed."""
        self._renamed: Final = {
            x.note.formerly: x.name for x in (*self.tries, *ordered) if x.note.formerly
        }
        self._received: Final[dict[int, int]] = {}
        """By the version that recorded it, the highest position that this run has received."""
        self.unreached: Final = dict.fromkeys(filter(self.is_binding, ordered))
        """The binding records whose operations this run has not called yet, in order."""
        self.received_until: Final = max([record.note.after for record in ordered], default=0)
        """The task is known to have received the outcomes up to this position."""
        positions = [max(record.position, record.note.forgotten_at) for record in failures + values]
        self.last_position: Final = max(positions, default=0)
        self.malformed: Final = {
            record.name: mark
            for record in failures
            if (mark := record.note.malformed)
            and (mark is Malformed.SKIPPED or record.position == self.last_position)
        }
        """By wait, whether its unreadable signal was skipped or, as the last record, escaped."""
        numbered = [record for record in ordered if record.note.call and not record.is_optional]
        # A repair can reorder the calls after its failure, for example behind a semaphore.
        repaired = [
            range(x.position, x.note.repaired_at + 1) for x in failures if x.note.repaired_at
        ]
        reordered = {x for span in repaired for x in ordered if x.position in span}
        self.unawaited: Final = {record for record in reordered if not record.note.late_ms}
        """No timer preceded these calls, so waiting would not restore their order."""
        numbered = [x for x in numbered if x not in reordered]  # Their feed items are emitted anew.
        self.last_called: Final = max(numbered, key=lambda record: record.note.call, default=None)
        """The record whose operation was called last."""
        self.last_call: Final = self.last_called.note.call if self.last_called else 0
        """The number of that call."""

    def is_binding(self, record: StepRecord) -> bool:
        """Return whether every correct replay repeats the call that made a record."""
        is_exempt = record.is_optional or record.note.is_loose or not record.position
        return not is_exempt and self._binds(record.position, record.note)

    def is_checked(self, stored: RecordedStep | FailedStep) -> bool:
        """Return whether a call that reaches a record must be the same as the one that made it."""
        return self._binds(stored.position, notes.decode(stored.note))

    def _binds(self, position: int, note: Note) -> bool:
        """A strict task obeys its own and higher versions, and a lenient one lenient records."""
        is_current = note.version >= self.version if self.version else note.version == 0
        return is_current and position > self.released_until

    def newest_version(self) -> int:
        records = [x for x in self.calls if x.position > self.released_until]
        return max([record.note.version for record in records], default=0)

    def is_ahead(self, record: StepRecord) -> bool:
        """Return whether this run has neither called a record nor received a later one."""
        received = self._received.get(record.note.version, 0)
        return not record.is_called and record.position >= received

    def latest_answer(self, patch: str) -> StepRecord | None:
        marker = self.markers.get(patch)
        answered = [record for record in self.calls if patch in record.patches or record is marker]
        return max(answered, key=lambda record: record.position, default=None)

    def reach_marker(self, patch: str) -> None:
        if marker := self.markers.get(patch):
            self.reach(marker)

    def has_passed(self, *, has_open_operations: bool) -> bool:
        """Return whether an earlier run got further than this run has so far."""
        if self.unreached or self.tries_ahead() or any(map(self.is_ahead, self.older)):
            return True
        if has_open_operations:
            return False  # The other records may be an open operation's inner steps or handlers.
        received = self._last_received
        return any(not record.is_called and record.position > received for record in self.records)

    def tries_ahead(self) -> list[StepRecord]:
        return [x for x in self.tries if not x.is_called and x.position > self._last_received]

    @property
    def _last_received(self) -> int:
        return max(self._received.values(), default=0)

    def due_calls(self, *, is_branch: bool) -> Iterator[StepRecord]:
        """Yield the records that may be called next, by the function or by its asyncio branches."""
        if not self.version:  # Only strict tasks have one.
            return
        received = self._last_received
        for record in self.unreached:
            is_marker = bool(record.note.before)
            if is_marker or record.note.is_branch != is_branch:
                continue
            if record.note.after <= received:  # Every outcome that preceded its call has returned.
                yield record
            if not is_branch:
                return  # The task's own coroutine makes one call at a time.

    def skipped_names(self, has_returned: bool) -> list[str]:
        """Return the older records that this run has passed without calling them."""
        uncalled = [record for record in self.older if not record.is_called]
        return [record.name for record in uncalled if has_returned or not self.is_ahead(record)]

    def step_names(self, name: str, formerly: str) -> tuple[str, str]:
        """Return a step's name in this task's records, and its name before a renaming, or "".

        A step that another release has recorded keeps the names of that record. If "pay" was
        renamed to "charge", its old record gives ("pay", ""), and a new one ("charge", "pay").
        """
        if not (formerly or self._renamed):
            return name, ""
        name_in_other_release = self._renamed.get(formerly or name, "")
        for alias in (name, formerly, name_in_other_release):
            if calls := self._pending.get(alias) or [x for x in self.tries if x.name == alias]:
                return alias, calls[0].note.formerly
        return name, formerly

    def has_record(self, name: str) -> bool:
        return bool(self._pending.get(name))

    def has_value(self, name: str) -> bool:
        calls = self._pending.get(name)
        return isinstance(calls[-1].stored, RecordedStep) if calls else False

    def ended_steps(self) -> set[str]:
        """Return the names whose records end a call. Use this before the replay begins."""
        records = [record for calls in self._pending.values() for record in calls]
        return {record.name for record in records if not record.note.is_try}

    def look_up(self, name: str) -> tuple[StepRecord | None, list[StepRecord]]:
        """Reach and return the outcome of a name's next call, if any, and its failed tries."""
        tries: list[StepRecord] = []
        self.note_call(name)
        for record in self._pending.get(name, ()):
            self.reach(record)
            if not record.note.is_try:
                return record, tries
            tries.append(record)
        return None, tries

    def note_call(self, name: str) -> None:
        """Mark as called an operation's failed tries, and the patch markers just before it.

        Code from which `if run.patched(…)` has been deleted would otherwise skip those markers.
        """
        for record in self.tries:
            record.is_called |= name == record.name
        for marker in self.markers.values():
            if marker.note.before == name and marker.note.version <= self.version:
                self.reach(marker)

    def reach(self, record: StepRecord) -> None:
        record.is_called = True
        self.unreached.pop(record, None)

    def note_received(self, position: int, note: Note) -> None:
        if not note.is_late and position > self._received.get(note.version, 0):
            self._received[note.version] = position

    def note_return(self, record: StepRecord) -> StepRecord | None:
        """Note that a replayed call returns. If a later record returned first, return that."""
        self.note_received(record.position, record.note)
        if self.is_binding(record):
            if self._furthest is not None and self._furthest.position > record.position:
                return self._furthest
            self._furthest = record
        return None

    def take_skipped(self) -> list[str]:
        """Return the names of the unreached records, which are then no longer expected."""
        names = list(dict.fromkeys([record.name for record in list(self.unreached)]))
        self.unreached.clear()
        return names

    def finish_call(self, name: str) -> None:
        """Drop the records that `look_up` returned, so that the next call gets the next ones."""
        calls = self._pending.get(name)
        while calls and calls.popleft().note.is_try:
            pass

    def keep_for_next_call(self, step: RecordedStep) -> None:
        """Add a value whose call was interrupted before it could return."""
        record = StepRecord(step, notes.decode(step.note), is_optional=True)
        self._pending.setdefault(step.name, deque()).append(record)

    def unread_steps(self) -> Iterator[RecordedStep]:
        """Yield the values and ended waits that this run has not received and may still need."""
        for calls in list(self._pending.values()):
            if calls and not calls[0].is_optional and isinstance(calls[0].stored, RecordedStep):
                yield calls[0].stored
