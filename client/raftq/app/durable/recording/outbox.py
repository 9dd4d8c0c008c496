"""Assigns the positions of new records, and collects the records that are sent later.

A step's value is sent at once. The records here are sent by `StepRecorder.flush`, before
the next operation begins or when the run ends.
"""

import time
from collections.abc import Iterable
from itertools import count
from typing import Final, NamedTuple

from msgspec import structs

from raftq.app.durable.failures.received import Failures
from raftq.app.durable.records import notes
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import FIRST_VERSION, Note
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.unrecorded_steps import (
    InterruptedStep,
    SendStartedSteps,
    UnrecordedSteps,
)
from raftq.app.tasks.patch_stages import PatchStage
from raftq.protocol.steps import FailedStep


class PendingMarker(NamedTuple):
    """The marker of a patch, which records that `run.patched` has returned True."""

    position: int
    operation: DurableOperation
    """The first new operation after that answer."""
    skippable_at_step: str
    """The operation whose call lets a replay skip the marker; see `RecordOutbox.add_marker`."""


class _StepAndCode(NamedTuple):
    """Identifies a step together with the version and the patches of the code that called it."""

    step_name: str
    version: int
    answered_patches: tuple[str, ...]
    declared_patches: frozenset[tuple[str, PatchStage]]


class RecordOutbox:
    """Numbers a run's new records, and queues those that are not sent at once.

    Args:
        send_started_steps: Passes on the steps that have started, for a stopping worker to record.
    """

    def __init__(self, failures: Failures, *, send_started_steps: SendStartedSteps | None) -> None:
        self._period_by_position: Final = failures.period_by_position
        self._free_positions = count(1)
        self._unrecorded_steps: Final = UnrecordedSteps(send_to_worker=send_started_steps)
        self._has_recorded_markers = False
        self._starts_with_note: set[_StepAndCode] = set()
        """The unfinished steps that already have a note with this version and these patches."""
        self.records: Final[list[FailedStep]] = []
        """The queued records that the cluster stores as failures, such as the tries of a step."""
        self.markers: Final[dict[str, PendingMarker]] = {}
        """By the name of their step."""
        self.marker_count = 0
        """How many markers this run has added. Each counts towards the task's limit of steps."""

    def load(self, records: LoadedRecords) -> None:
        """Continue after the positions of earlier runs, and remember what those have recorded."""
        self._free_positions = count(records.last_position + 1)
        self._unrecorded_steps.renumber_after(records.last_position)
        self._has_recorded_markers = bool(records.patch_markers)
        # One note for each step and version of the code is enough, even across attempts.
        self._starts_with_note = {
            _step_and_code(record.name, record.note) for record in records.unfinished_steps
        }

    def take_position(self) -> int:
        """Take the next free position in the order of the task's outcomes."""
        position = next(self._free_positions)
        self._unrecorded_steps.renumber_after(position)
        return position

    # ------------------------------------------------------------ records to send

    def add_record(self, stored: FailedStep) -> None:
        """Queue a record that the cluster stores as a failure, such as one failed try of a step."""
        # The task's timeline shows when each record began and ended. If unknown, both are now.
        now = time.monotonic()
        self._period_by_position.setdefault(stored.position, (now, now))
        self.records.append(stored)

    def add_marker(self, name: str, operation: DurableOperation, skippable_at_step: str) -> None:
        """Queue the marker of a patch, which records that `run.patched` has returned True.

        Args:
            name: The step name under which the marker is stored: a prefix and the patch's name.
            operation: The first new operation after that answer. The marker is recorded before it.
            skippable_at_step: The step whose call a replay accepts in place of `run.patched`, so that
                the `if` can be deleted later. A name that no step has disables this.
        """
        self.markers[name] = PendingMarker(self.take_position(), operation, skippable_at_step)
        self.marker_count += 1

    def replace_note(self, stored: FailedStep, note: Note) -> None:
        """Change the note of a recorded failure. A record replaces the one at its position."""
        self.records.append(structs.replace(stored, note=notes.encode(note)))

    def withdraw(
        self, stored: FailedStep, *, has_dependents: bool, repair_position: int = 0
    ) -> None:
        """Make a failed step run again, by queuing a record of its failure that no replay raises.

        That record only shows that the step has started. It replaces the failure in the cluster, or
        is added if the failure was never sent.

        Args:
            has_dependents: Whether later records may come from an `except` block for the failure,
                such as a refund. If the step now succeeds, a replay may skip those.
            repair_position: If a repair withdraws it, the last position before that repair.
        """
        note = self._note_for_withdrawal(stored)
        if has_dependents:  # The records between the failure and this position become optional.
            note.last_dependent_position = self.take_position()
        note.reordered_until_position = repair_position
        # An empty note is omitted, because the cluster can evict only failures without a note.
        encoded = b"" if note == Note() else notes.encode(note)
        self.records.append(
            FailedStep(stored.name, stored.position, stored.error, is_replayed=False, note=encoded)
        )

    def record_as_started(self, stored: FailedStep) -> None:
        """Queue a failure that no replay raises, and that only shows that its step has started."""
        self.withdraw(stored, has_dependents=False)

    def add_unfinished(self, step: DurableOperation, text: str) -> None:
        """Queue the record that a step has started, and was interrupted as `text` describes.

        It may have had its effect, so `run.patched` must not later choose a branch without it.
        """
        note = notes.encode(step.note)
        stored = FailedStep(step.name, self.take_position(), text, is_replayed=False, note=note)
        self.record_as_started(stored)

    def remove_sent(self, sent: Iterable[FailedStep]) -> None:
        """Remove the queued records that the cluster has now stored."""
        for failure in sent:
            if failure in self.records:  # A concurrent call may have sent and removed it too.
                self.records.remove(failure)

    # ------------------------------------------------------------ which code has started a step

    def _is_from_changed_code(self, call_note: Note) -> bool:
        """Return whether a call's code has a patch, a raised `version=` or a new name for it."""
        has_patches = self._has_recorded_markers or call_note.patches or call_note.declared_patches
        is_renamed = call_note.original_name != ""
        return bool(has_patches) or call_note.version > FIRST_VERSION or is_renamed

    def _note_for_withdrawal(self, failure: FailedStep) -> Note:
        """Return a note with the version and the patches that have started a step, or an empty one.

        The cluster never evicts a failure with a note, so notes are used sparingly. If version 2
        fails at "charge" in 100 attempts, this remembers the first, and returns 99 empty notes.
        """
        call_note = notes.decode(failure.note)
        if not self._is_from_changed_code(call_note):
            return Note()
        start = _step_and_code(failure.name, call_note)
        if start in self._starts_with_note:
            return Note()
        self._starts_with_note.add(start)
        return _note_of_started_step(call_note)

    # ------------------------------------------------------------ steps that have started

    def on_step_started(self, step: DurableOperation) -> None:
        """Remember a running step, so that the worker can record its start if it has to stop."""
        if step.note.is_nested_or_threaded:
            return  # A replay may skip such a call, so its start would prove nothing.
        encoded_note = b""  # Without a note, the cluster can evict the record.
        if self._is_from_changed_code(step.note):
            encoded_note = notes.encode(_note_of_started_step(step.note))
        self._unrecorded_steps.add(step, encoded_note)

    def on_recorded(self, names: Iterable[str]) -> None:
        """Mark these steps as recorded, so that a stopping worker does not record their start."""
        for name in names:
            self._unrecorded_steps.remove(name)

    @property
    def has_unrecorded_steps(self) -> bool:
        """Whether a step has started of which the cluster has no record yet."""
        return bool(self._unrecorded_steps)

    def interrupted_steps(self) -> list[InterruptedStep]:
        """Number and return the started steps without a record, for a stopping worker to send."""
        return self._unrecorded_steps.as_interrupted(self.take_position)


def _note_of_started_step(call_note: Note) -> Note:
    """Reduce a call's note to what later code needs to know about a step without an outcome."""
    return Note(
        version=call_note.version,
        is_nested_or_threaded=call_note.is_nested_or_threaded,
        original_name=call_note.original_name,
        patches=call_note.patches,
        declared_patches=call_note.declared_patches,
    )


def _step_and_code(step_name: str, note: Note) -> _StepAndCode:
    return _StepAndCode(
        step_name,
        note.version,
        answered_patches=tuple(note.patches or ()),
        declared_patches=frozenset((note.declared_patches or {}).items()),
    )
