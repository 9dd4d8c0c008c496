"""Keeps changed code from repeating or replacing work that other code has done or tried.

A replay may skip and reorder the records of a lower version, so only these checks apply to them. A
new operation is *late* if a lower version has already passed its place in the code.
"""

from typing import Final

from raftq.app.durable.code_changes.patches import NEXT_TRIAL, Patches
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState

_REPLACED_ADVICE: Final = (
    "if the late step replaces a skipped one, that work was done twice; declare such a change with "
    "patches=[…] and run.patched, or run.options(formerly=…), and check it with `raftq replay`"
)


class RepeatedWorkGuard:
    """Stops changed code before it repeats recorded work, or skips a step that was begun."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        records: LoadedRecords,
        cursor: ReplayCursor,
        patches: Patches,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records
        self._cursor: Final = cursor
        self._patches: Final = patches

    def check_new_operation(self, operation: DurableOperation) -> None:
        """Diverge if an operation without a record would repeat or replace other code's work.

        This also sets `Note.is_late` if a lower version has already passed its place in the code.
        """
        if self._records.of_lower_versions or self._records.unfinished:
            self.check_unfinished_steps(f"reached the new step {operation.name!r}")
            self._check_is_not_renamed(operation)
            self._flag_if_late(operation)

    def check_unfinished_steps(self, event: str) -> None:
        """Check that this run has called again the steps that other code has left unfinished.

        Such a step may have had an effect, so skipping it is a divergence. If the chosen branch of
        a patch has called none of them, the task is replayed with the other branch instead.

        Args:
            event: What the task has just done, such as "returned".
        """
        for record in self._records.unfinished:
            if not record.is_called and self._patches.is_from_other_code(record):
                self._state.diverge(f"the task {event} without calling the failed {record.name!r}")
        if self._patches.has_missed_unfinished_steps and self._patches.start_next_trial():
            self._state.halt(NEXT_TRIAL)

    def _check_is_not_renamed(self, operation: DurableOperation) -> None:
        """Diverge if a new operation would repeat a lower version's work under another name."""
        same_work = [
            record
            for record in self._records.of_lower_versions
            if _is_same_work(operation.note, record.note)
        ]
        # If the task has made this call under several names, skipping one of them proves nothing.
        is_repeated_on_purpose = any(record.is_called for record in same_work)
        for record in same_work:
            is_still_ahead = record in operation.lower_versions_ahead and not record.is_called
            if is_still_ahead or not is_repeated_on_purpose:
                self._state.diverge(
                    f"the new step {operation.name!r} would repeat the recorded {record.name!r}"
                )

    def _flag_if_late(self, operation: DurableOperation) -> None:
        """Mark an operation as late if the calls of a lower version still lie ahead of it.

        If it is unknown which branch of a patch that version took, a late operation may belong to
        the wrong one, so the replay diverges.
        """
        precedes_outcomes = any(not record.is_called for record in operation.lower_versions_ahead)
        operation.note.is_late = precedes_outcomes or self._precedes_older_unfinished_steps()
        if operation.note.is_late:
            if patch := self._patches.undecidable:
                self._state.diverge(f"a lower version may have taken the other branch of {patch!r}")
            self._cursor.late_names.append(operation.name)

    def _precedes_older_unfinished_steps(self) -> bool:
        """Return whether a lower version's unfinished steps lie ahead, and none has run again."""
        # Only the first such record of a step has its version, so compare by name. A record without
        # a version may be one of version 1.
        unfinished, version = self._records.unfinished, self._records.version
        current_names = {step.name for step in unfinished if max(step.note.version, 1) >= version}
        older_steps = {step for step in unfinished if step.name not in current_names}
        if any(step.is_called for step in older_steps):
            return False
        return not older_steps.isdisjoint(self._cursor.unfinished_ahead())

    def warn_if_replaced(self, *, has_returned: bool) -> None:
        """Warn if this code has both inserted a step and skipped one that a lower version recorded.

        The inserted step may be a replacement, in which case the work was done twice.

        Args:
            has_returned: Whether the task's function has returned, so that no more calls follow.
        """
        late = self._cursor.late_names
        if late and (skipped := self._cursor.skipped_lower_versions(has_returned=has_returned)):
            self._attempt.warn(
                "steps_replaced", late=late[0], skipped=skipped[0], advice=_REPLACED_ADVICE
            )


def _is_same_work(new: Note, old: Note) -> bool:
    """Return whether two spawns share a child, or two steps their function and arguments."""
    if new.children and old.children:
        return not spawn_digests.of_any_job(new).isdisjoint(spawn_digests.of_any_job(old))
    return bool(new.function) and (new.function, new.arguments) == (old.function, old.arguments)
