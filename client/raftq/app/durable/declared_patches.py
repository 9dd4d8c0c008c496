"""The patches of a task that declares them. See docs/decisions/replays.md.

Each record has the stages that its code declared, and the answers that preceded it. Those decide,
before the function is called, whether this code has the branches that the task has taken:

- A task on the new branch is *bound* to code that declares the patch, unless that was dropped.
- A task that is or may be on the old branch does not continue on code that has retired the patch.
"""

from typing import Final, NamedTuple

from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.patches import Patches
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import PatchStage, PatchStages
from raftq.client.arguments.error_messages import did_you_mean
from raftq.protocol.steps import PATCH_PREFIX

_NO_OPERATION: Final = "\0"
"""Workers of 0.3.0 ignore stages, and pass a marker at the operation that it names."""


class MissingCode(NamedTuple):
    code: str
    """The declaration that resumes the task."""
    reason: str


def missing_code(replay: Replay, stages: PatchStages) -> MissingCode | None:
    """Return why code with these declarations must not continue a task, if there is a reason."""
    for name, stage in replay.bound_patches.items():
        if name not in stages:
            code = f"patch {name!r} in {stage.keyword} or {PatchStage(stage + 1).keyword}"
            return MissingCode(code, f"the task has the patch {name!r}, which this code lacks")
    if all(record.position < replay.released_until for record in replay.calls):
        return None  # The task is new, or an operator has just released it.
    for name, stage in stages.items():
        if stage is PatchStage.ACTIVE:
            continue
        code = f"patch {name!r} in patches, with its old branch"
        if recorded_answer(replay, name) is False:
            return MissingCode(code, f"the task has taken the old branch of {name!r}")
        if stage is PatchStage.RETIRED and may_need_old_branch(replay, name):
            return MissingCode(code, f"code without the patch {name!r} has run the task")
    return None


def recorded_answer(replay: Replay, name: str) -> bool | None:
    if (latest := replay.latest_answer(name)) is None:
        return None
    is_released = latest.position < replay.released_until
    if is_released and any(x.position > replay.released_until for x in _without(replay, name)):
        return False  # Since that answer, an operator has let older code continue.
    return latest.patches.get(name, True)


def may_need_old_branch(replay: Replay, name: str) -> bool:
    """Without the `if`, nothing shows whether older code has passed the place of the patch."""
    answer = recorded_answer(replay, name)
    return bool(_without(replay, name)) if answer is None else not answer


def _without(replay: Replay, name: str) -> list[StepRecord]:
    """Return the records of code that did not declare a patch."""
    # Only a step's first failed try has a note, so compare those by name.
    declared_tries = {record.name for record in replay.tries if name in record.stages}
    return [x for x in replay.calls if name not in x.stages and x.name not in declared_tries]


class DeclaredPatches(Patches):
    def __init__(
        self,
        attempt: DurableAttempt,
        recorder: StepRecorder,
        replay: Replay,
        state: RunState,
        stages: PatchStages,
    ) -> None:
        super().__init__(attempt, recorder, replay)
        self._state: Final = state
        self.stages = dict(stages)
        for name, stage in stages.items():
            recorded = [record.stages.get(name, stage) for record in replay.calls]
            is_retired = max([stage, *recorded]) >= PatchStage.RETIRED
            if is_retired and (stage >= PatchStage.RETIRED or recorded_answer(replay, name)):
                self.answers[name] = True  # Code without the `if` has this answer from the start.
                replay.reach_marker(name)
        retired = [name for name, stage in stages.items() if stage is PatchStage.RETIRED]
        if not any(name in replay.markers for name in retired):
            self.unmarked.extend(retired[-1:])  # One marker has the answers of all.

    def _answer(self, name: str, has_open_operations: bool) -> bool:
        if name not in self.stages:
            raise InvalidStep(
                f"a task that declares patches must declare all of them, so add {name!r} to "
                f"@app.durable(patches=[…]) and retry the task{did_you_mean(name, self.stages)}"
            )
        if name not in self.answers:
            self._replay.reach_marker(name)
            answer = recorded_answer(self._replay, name)
            if answer is None:
                answer = self._is_first_to_pass(name, has_open_operations)
                if answer:
                    self.unmarked.append(name)
            self.answers[name] = answer
        return self.answers[name]

    def _is_first_to_pass(self, name: str, has_open_operations: bool) -> bool:
        replay = self._replay
        if _without(replay, name):
            return not replay.has_passed(has_open_operations=has_open_operations)
        # All earlier runs would have asked here, unless their code lacked the `if` by mistake.
        if self._attempt.is_caller and any(not x.note.is_branch for x in replay.unreached):
            self.needed = f"code that declares patch {name!r} without asking for it here"
            self._state.diverge(f"an earlier run declared {name!r}, but did not ask at this point")
        return True

    def note_call(self, operation: DurableOperation) -> None:
        # A replayed operation needs these too, because its cancellation can be a new record.
        operation.note.patches, operation.note.stages = dict(self.answers) or None, self.stages
        while self.unmarked and not (operation.record or operation.outer):
            self._recorder.add_marker(PATCH_PREFIX + self.unmarked.pop(0), operation, _NO_OPERATION)

    def _is_doubtful(self, record: StepRecord) -> bool:
        """Before a patch was declared, code without it could continue after its marker."""
        markers = self._replay.markers
        return bool(record.note.version) and any(
            name not in record.patches and name not in record.stages
            for name, answer in self.answers.items()
            if answer and name in markers and markers[name].position < record.position
        )
