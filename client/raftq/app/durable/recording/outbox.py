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
from raftq.app.durable.run.unrecorded_steps import (
    InterruptedStep,
    SendStartedSteps,
    UnrecordedSteps,
)
from raftq.protocol.steps import FailedStep


class PendingMarker(NamedTuple):
    """The marker of a patch, which records that `run.patched` has returned True."""

    position: int
    operation: DurableOperation
    """The first new operation after that answer."""
    implied_by_step: str
    """The operation whose call lets a replay skip the marker; see `RecordOutbox.add_marker`."""


class RecordOutbox:
    """Numbers a run's new records, and queues those that are not sent at once.

    Args:
        send_started_steps: Passes on the steps that have started, for a stopping worker to record.
    """

    def __init__(self, failures: Failures, *, send_started_steps: SendStartedSteps | None) -> None:
        self._periods: Final = failures.periods
        self._positions = count(1)
        self._unrecorded: Final = UnrecordedSteps(publish=send_started_steps)
        self._has_recorded_markers = False
        self._known_code: set[Hashable] = set()
        """Identifies each unfinished step together with the code that has already recorded it."""
        self.records: Final[list[FailedStep]] = []
        """The queued records that the cluster stores as failures, such as the tries of a step."""
        self.markers: Final[dict[str, PendingMarker]] = {}
        """By the name of their step."""
        self.marker_count = 0
        """How many markers this run has added. Each counts towards the task's limit of steps."""

    def load(self, records: LoadedRecords) -> None:
        """Number the new records after those of earlier runs."""
        self._positions = count(records.last_position + 1)
        self._unrecorded.on_position_taken(records.last_position)
        self._has_recorded_markers = bool(records.patch_markers)
        self._known_code = {
            _code_key(record.name, record.note) for record in records.unfinished_steps
        }

    def next_position(self) -> int:
        """Take the next free position in the order of the task's outcomes."""
        position = next(self._positions)
        self._unrecorded.on_position_taken(position)
        return position

    # ------------------------------------------------------------ records to send

    def add_record(self, stored: FailedStep) -> None:
        """Queue a record that the cluster stores as a failure, such as one failed try of a step."""
        # The task's timeline shows when each record began and ended. If unknown, both are now.
        now = time.monotonic()
        self._periods.setdefault(stored.position, (now, now))
        self.records.append(stored)

    def add_marker(self, name: str, operation: DurableOperation, implied_by_step: str) -> None:
        """Queue the marker of a patch, which records that `run.patched` has returned True.

        Args:
            name: The step name under which the marker is stored: a prefix and the patch's name.
            operation: The first new operation after that answer. The marker is recorded before it.
            implied_by_step: If `if run.patched("tax"):` is later deleted around the step "add-tax",
                no replay asks for the marker. With "add-tax" here, calling that step counts as
                asking. A declared patch passes a name that no operation has, so that workers of
                0.3.0, which ignore declarations, cannot skip its marker in this way.
        """
        self.markers[name] = PendingMarker(self.next_position(), operation, implied_by_step)
        self.marker_count += 1

    def replace_note(self, stored: FailedStep, note: Note) -> None:
        """Change the note of a recorded failure. A record replaces the one at its position."""
        self.records.append(structs.replace(stored, note=notes.encode(note)))

    def withdraw(
        self, stored: FailedStep, *, has_dependents: bool, repair_position: int = 0
    ) -> None:
        """Queue a failure as "this step has started, but has no outcome", so that it runs again.

        The new record replaces the failure in the cluster, or is added if that was never sent.

        Args:
            has_dependents: Whether later records may come from an `except` block for the failure,
                such as a refund. If the step now succeeds, a replay may skip those.
            repair_position: If a repair withdraws it, the last position before that repair.
        """
        note = self._code_note_if_new(stored) or Note()
        if has_dependents:  # The records between the failure and this position become optional.
            note.last_dependent_position = self.next_position()
        note.repair_position = repair_position
        # An empty note is omitted, because the cluster can evict only failures without a note.
        encoded = b"" if note == Note() else notes.encode(note)
        self.records.append(
            FailedStep(stored.name, stored.position, stored.error, is_replayed=False, note=encoded)
        )

    def add_unfinished(self, step: DurableOperation, text: str) -> None:
        """Queue the record that a step has started, and was interrupted as `text` describes.

        "charge" may have had its effect, so `run.patched` must not later choose a branch without
        it. Such a record has the same form as a withdrawn failure.
        """
        note = notes.encode(step.note)
        stored = FailedStep(step.name, self.next_position(), text, is_replayed=False, note=note)
        self.withdraw(stored, has_dependents=False)

    def remove_sent(self, sent: Iterable[FailedStep]) -> None:
        for failure in sent:
            if failure in self.records:  # A concurrent call may have sent and removed it too.
                self.records.remove(failure)

    # ------------------------------------------------------------ which code has tried a step

    def _code_note(self, call: Note) -> Note | None:
        """Return the part of a call's note that identifies its code: the version and the patches.

        Return None for code that was never changed. A failure needs no note then, which lets the
        cluster evict it.
        """
        has_patches = self._has_recorded_markers or call.patches or call.declared_patches
        is_changed_code = has_patches or call.version > 1 or call.original_name
        if not is_changed_code:
            return None
        return Note(
            version=call.version,
            is_nested_or_threaded=call.is_nested_or_threaded,
            original_name=call.original_name,
            patches=call.patches,
            declared_patches=call.declared_patches,
        )

    def _code_note_if_new(self, stored: FailedStep) -> Note | None:
        """Return which version and patches have tried a step, or None if no note is needed.

        The cluster never evicts a failure with a note. So if version 2 fails at "charge" in 100
        attempts, only the first of those failures gets one.
        """
        note = self._code_note(notes.decode(stored.note))
        if note is None or (key := _code_key(stored.name, note)) in self._known_code:
            return None
        self._known_code.add(key)
        return note

    # ------------------------------------------------------------ steps that have started

    def on_step_started(self, step: DurableOperation) -> None:
        """Remember a running step, so that the worker can record its start if it has to stop."""
        may_be_skipped_by_replay = (
            step.note.is_nested_or_threaded
        )  # For example, inside another step.
        if not may_be_skipped_by_replay:
            note = self._code_note(step.note)
            self._unrecorded.add(step, b"" if note is None else notes.encode(note))

    def on_recorded(self, names: Iterable[str]) -> None:
        """Note that the cluster now has a record of these steps."""
        for name in names:
            self._unrecorded.remove(name)

    @property
    def has_unrecorded_steps(self) -> bool:
        """Whether a step has started of which the cluster has no record yet."""
        return bool(self._unrecorded)

    def interrupted_steps(self) -> list[InterruptedStep]:
        """Number and return the started steps without a record, for a stopping worker to send."""
        return self._unrecorded.as_interrupted(self.next_position)


def _code_key(name: str, note: Note) -> Hashable:
    """Identify a step together with the version and the patches of the code that called it."""
    return (
        name,
        note.version,
        tuple(note.patches or ()),
        frozenset((note.declared_patches or {}).items()),
    )
