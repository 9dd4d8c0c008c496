"""The patches of a task that declares them. See docs/decisions/replays.md.

Each record has the stages that its code declared, and the answers that preceded it. Those decide,
before the function is called, whether this code has the branches that the task has taken:

- A task on the new branch needs code that declares the patch, unless that was dropped.
- A task that is or may be on the old branch does not continue on code that has retired the patch.
"""

from typing import Final, NamedTuple, override

from raftq.app.durable.code_changes.patch_answers import PatchAnswers
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import PatchStage, PatchStages
from raftq.client.arguments.error_messages import did_you_mean
from raftq.protocol.steps import PATCH_PREFIX

_NO_OPERATION: Final = "\0"
"""Workers of 0.3.0 ignore stages, and pass a marker at the operation that it names."""


class MissingCode(NamedTuple):
    """Why this worker's code cannot continue a task, and which code can."""

    code: str
    """The declaration that resumes the task."""
    reason: str


def missing_code(records: LoadedRecords, stages: PatchStages) -> MissingCode | None:
    """Return why code with these declarations must not continue a task, if there is a reason."""
    return _missing_new_branch(records, stages) or _missing_old_branch(records, stages)


def _missing_new_branch(records: LoadedRecords, stages: PatchStages) -> MissingCode | None:
    """Find a patch that the task has taken, and that this code does not declare."""
    for name, stage in records.required_patches.items():
        if name not in stages:
            # The stages are active, retired and dropped. The next one has the new branch too.
            next_stage = PatchStage(stage + 1)
            code = f"patch {name!r} in {stage.keyword} or {next_stage.keyword}"
            return MissingCode(code, f"the task has the patch {name!r}, which this code lacks")
    return None


def _missing_old_branch(records: LoadedRecords, stages: PatchStages) -> MissingCode | None:
    """Find a retired or dropped patch whose old branch the task needs."""
    release_position = records.override_position  # Where an operator let any code continue, or -1.
    if all(record.position < release_position for record in records.of_all_calls):
        return None  # The task has no records, or none since the operator's release.
    for name, stage in stages.items():
        if stage is PatchStage.ACTIVE:
            continue
        code = f"patch {name!r} in patches, with its old branch"
        if recorded_answer(records, name) is False:
            return MissingCode(code, f"the task has taken the old branch of {name!r}")
        if stage is PatchStage.RETIRED and may_need_old_branch(records, name):
            return MissingCode(code, f"code without the patch {name!r} has run the task")
    return None


def recorded_answer(records: LoadedRecords, name: str) -> bool | None:
    """Return True if a task has taken a patch's new branch, or False for the old one.

    None means that no record shows a call of `run.patched` for this patch.
    """
    if (latest := records.last_record_with_answer(name)) is None:
        return None
    release_position = (
        records.override_position
    )  # Where an operator let older code continue, or -1.
    is_answer_before_release = latest.position < release_position
    if is_answer_before_release:
        older_code_records = _made_without_patch(records, name)
        if any(record.position > release_position for record in older_code_records):
            return False  # Code without the patch did continue, and it has only the old branch.
    return latest.patch_answers.get(
        name, True
    )  # If `latest` lists no answer, it is the record of True.


def may_need_old_branch(records: LoadedRecords, name: str) -> bool:
    """Return whether a task has taken the old branch of a patch, or older code may have."""
    answer = recorded_answer(records, name)
    if answer is None:  # Without the `if`, nothing shows whether older code has passed its place.
        return bool(_made_without_patch(records, name))
    return not answer


def _made_without_patch(records: LoadedRecords, name: str) -> list[StepRecord]:
    """Return the records of code that did not declare a patch."""
    # Only the first unfinished record of a step has a note, so compare those by name.
    tried_with_patch = {
        record.name for record in records.unfinished_steps if name in record.declared_patches
    }
    return [
        record
        for record in records.of_all_calls
        if name not in record.declared_patches and record.name not in tried_with_patch
    ]


class DeclaredPatches(PatchAnswers):
    """Answers `run.patched` for a task that lists its patches in `@app.durable`.

    Args:
        stages: Whether this code declares each patch as active, retired or dropped.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        outbox: RecordOutbox,
        state: RunState,
        stages: PatchStages,
    ) -> None:
        super().__init__(attempt, calls, records, cursor, outbox)
        self._state: Final = state
        self.declared = dict(stages)
        for name, stage in stages.items():
            if self._is_true_from_the_start(name, stage):
                self.answers[name] = True
                cursor.mark_patch_reached(name)
        # Retired code does not call `run.patched`, but the task still needs a marker: the record
        # that keeps older code from continuing it.
        retired = [name for name, stage in stages.items() if stage is PatchStage.RETIRED]
        has_retired_marker = any(name in records.patch_markers for name in retired)
        if retired and not has_retired_marker:
            self._unmarked.append(retired[-1])  # One suffices, because its note lists all answers.

    def _is_true_from_the_start(self, name: str, stage: PatchStage) -> bool:
        """Return whether a patch is True even before the task calls `run.patched`.

        Code that has retired or dropped a patch has no `if`, and always takes the new branch.
        """
        if stage >= PatchStage.RETIRED:  # Retired or dropped.
            return True
        # This code has the `if`. After a rollback, code without it may have run the task before.
        was_retired = any(
            record.declared_patches.get(name, PatchStage.ACTIVE) >= PatchStage.RETIRED
            for record in self._records.of_all_calls
        )
        return was_retired and recorded_answer(self._records, name) is True

    @override
    def answer(self, name: str) -> bool:
        """Return the recorded answer, or else decide one, and keep it for the rest of the run."""
        if name not in self.declared:
            raise InvalidStep(
                f"a task that declares patches must declare all of them, so add {name!r} to "
                f"@app.durable(patches=[…]) and retry the task{did_you_mean(name, self.declared)}"
            )
        if name not in self.answers:
            self.answers[name] = self._decide_answer(name)
        return self.answers[name]

    def _decide_answer(self, name: str) -> bool:
        """Return the recorded answer, or else True unless an earlier run has passed this point."""
        self._cursor.mark_patch_reached(name)
        if (recorded := recorded_answer(self._records, name)) is not None:
            return recorded
        takes_new_branch = self._choose_new_answer_or_diverge(name)
        if not takes_new_branch:
            return False
        self._unmarked.append(name)  # The next new operation records this answer.
        return True

    def _choose_new_answer_or_diverge(self, name: str) -> bool:
        """Return the answer for a patch that has no recorded one.

        It is False if code from before the patch has got past this point, and so has taken the old
        branch. The replay diverges if code that declared the patch got past it without asking.
        """
        if _made_without_patch(self._records, name):
            return not self._has_earlier_run_passed()
        # All earlier runs declared the patch. If one got further, its code lacked the `if`. Only
        # the function's own calls show that, because the asyncio tasks that it starts overlap.
        has_got_further = any(
            not record.note.is_from_subtask for record in self._cursor.uncalled_required
        )
        if has_got_further and self._attempt.is_in_task_function:
            self._state.needed_code_description = (
                f"code that declares patch {name!r} without asking for it here"
            )
            self._state.raise_or_warn_divergence(
                f"an earlier run declared {name!r}, but did not ask at this point"
            )
        return True

    @override
    def annotate(self, operation: DurableOperation) -> None:
        """Add the answers and stages to an operation's note, and put markers before a new one."""
        # A replayed operation needs these too, because its cancellation can be a new record.
        operation.note.patches = dict(self.answers) or None
        operation.note.declared_patches = self.declared
        is_new, is_inside_step = (
            operation.loaded_record is None,
            operation.enclosing_step is not None,
        )
        if is_new and not is_inside_step:
            while self._unmarked:
                marker = PATCH_PREFIX + self._unmarked.pop(0)
                self._outbox.add_marker(marker, operation, _NO_OPERATION)

    @override
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether this run took a new branch, but `record` may come from the old one.

        New code took the new branch before the patch was declared. After a rollback, code without
        the patch continued the task and made `record`. Now the patch is declared, and is True.
        """
        markers = self._records.patch_markers
        taken_before_record = [
            name
            for name, answer in self.answers.items()
            if answer and name in markers and markers[name].position < record.position
        ]
        code_lacked_a_patch = any(
            name not in record.patch_answers and name not in record.declared_patches
            for name in taken_before_record
        )
        code_was_strict = record.note.version > 0  # An `@app.task` records version 0.
        return code_lacked_a_patch and code_was_strict
