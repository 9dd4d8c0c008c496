"""Assigns the positions of new records, and collects the records that are sent later.

A step's value is sent at once. The records here are sent by `StepRecorder.flush`, before
the next operation begins or when the run ends.
"""

import time
from collections.abc import Hashable, Iterable
from itertools import count
from typing import Final, NamedTuple

from msgspec import structs

from raftq.app.durable.failures.received import Failures
from raftq.app.durable.records import notes
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.unrecorded_steps import InterruptedStep, PublishTries, UnrecordedSteps
from raftq.protocol.steps import FailedStep


class PendingMarker(NamedTuple):
    """The marker of a patch, which records that `run.patched` has returned True."""

    position: int
    operation: DurableOperation
    """The first new operation after that answer."""
    passable_at: str
    """The name of the operation at which code without the patch may pass the marker."""


class Outbox:
    """Numbers a run's new records, and queues those that are not sent at once.

    Args:
        publish_tries: Passes on the steps that have begun, for a stopping worker to record.
    """

    def __init__(self, failures: Failures, *, publish_tries: PublishTries | None) -> None:
        self._periods: Final = failures.periods
        self._positions = count(1)
        self._unrecorded: Final = UnrecordedSteps(publish=publish_tries)
        self._has_recorded_markers = False
        self._known_code: set[Hashable] = set()
        """Identifies each unfinished step together with the code that has already recorded it."""
        self.records: Final[list[FailedStep]] = []
        """The queued records that the cluster stores as failures, such as the tries of a step."""
        self.markers: Final[dict[str, PendingMarker]] = {}
        """By the name of their step."""
        self.marker_count = 0
        """How many markers this run has added. Each counts towards the task's limit of steps."""

    def continue_after(self, records: LoadedRecords) -> None:
        """Number the new records after those of earlier runs."""
        self._positions = count(records.last_position + 1)
        self._unrecorded.on_position_taken(records.last_position)
        self._has_recorded_markers = bool(records.patch_markers)
        self._known_code = {_code_key(record.name, record.note) for record in records.unfinished}

    def next_position(self) -> int:
        """Take the next free position in the order of the task's outcomes."""
        position = next(self._positions)
        self._unrecorded.on_position_taken(position)
        return position

    # ------------------------------------------------------------ records to send

    def add_record(self, stored: FailedStep) -> None:
        """Add a record that the cluster stores as a failure, such as a step's own retry."""
        now = time.monotonic()  # A record without a period also needs its place in the timeline.
        self._periods.setdefault(stored.position, (now, now))
        self.records.append(stored)

    def add_marker(self, name: str, operation: DurableOperation, passable_at: str) -> None:
        """Queue the marker of a patch, which records that `run.patched` has returned True.

        Args:
            operation: The first new operation after that answer. The marker is recorded before it.
            passable_at: The name at which code without the patch may pass the marker.
        """
        self.markers[name] = PendingMarker(self.next_position(), operation, passable_at)
        self.marker_count += 1

    def replace_note(self, stored: FailedStep, note: Note) -> None:
        """Change the note of a recorded failure. A record replaces the one at its position."""
        self.records.append(structs.replace(stored, note=notes.encode(note)))

    def withdraw(self, stored: FailedStep, *, has_dependents: bool, repaired_at: int = 0) -> None:
        """Turn a failure into the record of an unfinished step, so that the step runs again.

        Args:
            has_dependents: Whether later records may belong to a handler of the failure.
            repaired_at: If `raftq task repair` withdraws it, the last position before that repair.
        """
        note = self._first_code_note(stored) or Note()
        if has_dependents:
            note.withdrawn_at = self.next_position()
        note.repaired_at = repaired_at
        # The cluster keeps every failure that has a note, so an empty one is omitted.
        encoded = b"" if note == Note() else notes.encode(note)
        self.records.append(
            FailedStep(stored.name, stored.position, stored.error, is_replayed=False, note=encoded)
        )

    def add_unfinished(self, step: DurableOperation, text: str) -> None:
        """Record that a step without an outcome has begun, so that no patch replaces it."""
        note = notes.encode(step.note)
        stored = FailedStep(step.name, self.next_position(), text, is_replayed=False, note=note)
        self.withdraw(stored, has_dependents=False)

    def remove_sent(self, sent: Iterable[FailedStep]) -> None:
        for failure in sent:
            if failure in self.records:  # A concurrent call may have sent and removed it too.
                self.records.remove(failure)

    # ------------------------------------------------------------ which code has tried a step

    def _code_note(self, call: Note) -> Note | None:
        """Return a note with only the version and the patches of the code that made a call.

        Return None if the code declares no change, because the cluster keeps every failure that
        has a note.
        """
        has_patches = self._has_recorded_markers or call.patches or call.stages
        if not (has_patches or call.version > 1 or call.formerly):
            return None
        return Note(
            version=call.version,
            is_unordered=call.is_unordered,
            formerly=call.formerly,
            patches=call.patches,
            stages=call.stages,
        )

    def _first_code_note(self, stored: FailedStep) -> Note | None:
        """Return `_code_note` once for each step and code, so that retries accumulate no notes."""
        note = self._code_note(notes.decode(stored.note))
        if note is None or (key := _code_key(stored.name, note)) in self._known_code:
            return None
        self._known_code.add(key)
        return note

    # ------------------------------------------------------------ steps that have begun

    def on_step_started(self, step: DurableOperation) -> None:
        """Note that a step has begun, so that a worker that stops during it can record a try."""
        if not step.note.is_unordered:  # A replay may skip such a step anyway.
            note = self._code_note(step.note)
            self._unrecorded.add(step, b"" if note is None else notes.encode(note))

    def on_recorded(self, names: Iterable[str]) -> None:
        """Note that the cluster now has a record of these steps."""
        for name in names:
            self._unrecorded.remove(name)

    @property
    def has_unrecorded_steps(self) -> bool:
        """Whether a step has begun of which the cluster has no record yet."""
        return bool(self._unrecorded)

    def unrecorded_tries(self) -> list[InterruptedStep]:
        """Return those steps for a stopping worker to record, each with a new position."""
        return self._unrecorded.tries(self.next_position)


def _code_key(name: str, note: Note) -> Hashable:
    """Identify a step together with the version and the patches of the code that called it."""
    return name, note.version, tuple(note.patches or ()), frozenset((note.stages or {}).items())
