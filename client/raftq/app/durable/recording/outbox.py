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
    next_operation: DurableOperation
    """The first new operation after the call of `run.patched`."""
    skippable_at_step: str
    """The operation whose call lets a replay skip the marker; see `RecordOutbox.add_marker`."""


class _StepWithCodeVersion(NamedTuple):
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
        self._period_by_position: Final = failures.start_and_end_by_position
        self._free_positions = count(1)
        self._unrecorded_steps: Final = UnrecordedSteps(send_to_worker=send_started_steps)
        self._has_recorded_markers = False
        self._stored_code_versions: set[_StepWithCodeVersion] = set()
        """For each unfinished step, the versions and patches that its records already show."""
        self.queued_failures: Final[list[FailedStep]] = []
        """The queued records that the cluster stores as failures, such as the tries of a step."""
        self.markers: Final[dict[str, PendingMarker]] = {}
        """The unsent patch markers, by the step name under which each will be stored."""
        self.marker_count = 0
        """How many markers this run has added. Each counts towards the task's limit of steps."""

    def load(self, records: LoadedRecords) -> None:
        """Continue from the records of earlier runs.

        New positions follow the recorded ones. The patch markers and unfinished steps determine
        which code versions still have to be stored; see `_must_store_code_version`.
        """
        self._free_positions = count(records.last_position + 1)
        self._unrecorded_steps.keep_provisional_positions_above(records.last_position)
        self._has_recorded_markers = bool(records.patch_markers)
        self._stored_code_versions = {
            _step_with_code_version(record.name, record.note) for record in records.unfinished_steps
        }

    def take_position(self) -> int:
        """Take the next free position in the order of the task's outcomes."""
        position = next(self._free_positions)
        if self._unrecorded_steps.is_in_child_process:
            # Running steps have provisional positions, at which the worker records them if it has
            # to kill this process. Those must not collide with the position that is now taken.
            self._unrecorded_steps.keep_provisional_positions_above(position)
        return position

    # ------------------------------------------------------------ records to send

    def add_record(self, stored: FailedStep) -> None:
        """Queue a record that the cluster stores as a failure, such as one failed try of a step."""
        # The task's timeline shows when each record began and ended. If unknown, both are now.
        now = time.monotonic()
        self._period_by_position.setdefault(stored.position, (now, now))
        self.queued_failures.append(stored)

    def add_marker(
        self, name: str, next_operation: DurableOperation, skippable_at_step: str
    ) -> None:
        """Queue the marker of a patch, which records that `run.patched` has returned True.

        Args:
            name: The step name under which the marker is stored: a prefix and the patch's name.
            next_operation: The first new operation after the call of `run.patched`.
            skippable_at_step: A replay that calls this step may omit the call of `run.patched`.
                For `if run.patched("tax"): run.step("add_tax", …)` it is "add_tax", so that later
                code can delete the `if` and keep the step.
        """
        self.markers[name] = PendingMarker(self.take_position(), next_operation, skippable_at_step)
        self.marker_count += 1

    def replace_note(self, stored: FailedStep, note: Note) -> None:
        """Queue a copy of a recorded failure with another note, which replaces the original."""
        self.queued_failures.append(structs.replace(stored, note=notes.encode(note)))

    def withdraw(
        self, stored: FailedStep, *, has_dependents: bool, last_position_before_repair: int = 0
    ) -> None:
        """Make a failed step run again, by queuing a record of its failure that no replay raises.

        The new record replaces the failure, and only shows that the step has started. Its note may
        also show which version of the code has started it; see `_must_store_code_version`.

        Args:
            has_dependents: Whether later records may come from an `except` block for the failure,
                such as a refund. If the step now succeeds, a replay may skip those records.
            last_position_before_repair: Only a repair passes this. The repaired step finishes
                later than it first did, so the calls up to this position may change their order.
        """
        call_note = notes.decode(stored.note)
        if self._must_store_code_version(stored.name, call_note):
            self._stored_code_versions.add(_step_with_code_version(stored.name, call_note))
            note = _note_for_unfinished_step(call_note)
        else:
            note = Note()
        if has_dependents:
            note.last_dependent_position = self.take_position()  # It follows every record so far.
        note.reordered_until_position = last_position_before_repair
        self.queued_failures.append(_failure_that_no_replay_raises(stored, note))

    def record_as_started(self, stored: FailedStep) -> None:
        """Queue a failure that no replay raises, and that only shows that its step has started."""
        self.withdraw(stored, has_dependents=False)

    def add_unfinished(self, step: DurableOperation, text: str) -> None:
        """Queue the record that a step has started, and was interrupted as `text` describes.

        The step may have had its effect. The record keeps a later `run.patched` from choosing a
        branch that omits the step.
        """
        note = notes.encode(step.note)
        stored = FailedStep(step.name, self.take_position(), text, is_replayed=False, note=note)
        self.record_as_started(stored)

    def remove_sent(self, sent: Iterable[FailedStep]) -> None:
        """Remove the queued records that the cluster has now stored."""
        for failure in sent:
            if failure in self.queued_failures:  # A concurrent call may have removed it already.
                self.queued_failures.remove(failure)

    # ------------------------------------------------------------ which code has started a step

    def _uses_patches_versions_or_renames(self, call_note: Note) -> bool:
        """Return whether the task has a patch or a raised `version=`, or the step was renamed."""
        uses_patches = self._has_recorded_markers or call_note.patches or call_note.declared_patches
        has_raised_version = call_note.version > FIRST_VERSION
        is_step_renamed = call_note.original_name != ""
        return bool(uses_patches) or has_raised_version or is_step_renamed

    def _must_store_code_version(self, step_name: str, call_note: Note) -> bool:
        """Return whether the record that `withdraw` queues needs the code's version and patches.

        The cluster never evicts a failure with a note, so notes are used sparingly. If version 2
        fails at "charge" in 100 attempts, only the first failure needs one.
        """
        if not self._uses_patches_versions_or_renames(call_note):
            return False  # The task has only one version of its code so far.
        return _step_with_code_version(step_name, call_note) not in self._stored_code_versions

    # ------------------------------------------------------------ steps that have started

    def on_step_started(self, step: DurableOperation) -> None:
        """Remember a running step, so that the worker can record its start if it has to stop.

        If the task has several versions of its code, the record's note shows which one has started
        the step. Otherwise the record gets no note, which allows the cluster to evict it.
        """
        if step.note.is_nested_or_threaded:
            return  # A replay may skip a nested or threaded call, so its start proves nothing.
        encoded_note = b""
        if self._uses_patches_versions_or_renames(step.note):
            encoded_note = notes.encode(_note_for_unfinished_step(step.note))
        self._unrecorded_steps.add(step, encoded_note)

    def mark_steps_recorded(self, names: Iterable[str]) -> None:
        """Mark these steps as recorded, so that a stopping worker does not record their start."""
        for name in names:
            self._unrecorded_steps.remove(name)

    @property
    def has_run_steps_without_record(self) -> bool:
        """Whether a step has started of which the cluster has no record yet."""
        return bool(self._unrecorded_steps)

    def interrupted_steps(self) -> list[InterruptedStep]:
        """Number and return the started steps without a record, for a stopping worker to send."""
        return self._unrecorded_steps.as_interrupted(self.take_position)


def _failure_that_no_replay_raises(failure: FailedStep, note: Note) -> FailedStep:
    """Return a copy of a failure with another note. A replay calls the step instead of raising."""
    # An empty note is omitted, because the cluster can evict only failures without a note.
    encoded_note = b"" if note == Note() else notes.encode(note)
    return FailedStep(
        failure.name, failure.position, failure.error, is_replayed=False, note=encoded_note
    )


def _note_for_unfinished_step(call_note: Note) -> Note:
    """Return the part of a step's note that is stored if the step starts but has no outcome."""
    return Note(
        # Which code has started the step.
        version=call_note.version,
        patches=call_note.patches,
        declared_patches=call_note.declared_patches,
        # The step's name before a renaming, and whether a replay may skip the call.
        original_name=call_note.original_name,
        is_nested_or_threaded=call_note.is_nested_or_threaded,
    )


def _step_with_code_version(step_name: str, note: Note) -> _StepWithCodeVersion:
    return _StepWithCodeVersion(
        step_name,
        note.version,
        answered_patches=tuple(note.patches or ()),
        declared_patches=frozenset((note.declared_patches or {}).items()),
    )
