"""Matches the jobs of a replayed spawn with the recorded ones, which may be in another order."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from raftq.app.durable.code_changes import moved_children
from raftq.app.durable.compat import old_spawns
from raftq.app.durable.operations.spawn_drafts import DraftedSpawn, MakePlan, draft_spawn
from raftq.app.durable.records import notes, spawn_digests
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobOutlines
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.jobs.job import Job
from raftq.app.tasks.flows import Predecessors
from raftq.app.tasks.task import TaskOwner
from raftq.protocol.steps import RecordedStep

NO_ID: Final = UUID(int=0)
"""The id of a template job, which a recorded id replaces."""


class SpawnMatch(NamedTuple):
    """Which recorded job belongs to each job that a spawn returns."""

    templates: list[Job[Any]]
    """For each job that the code starts, a job with its result type, but without its real id."""
    indexes: Sequence[int]
    """For each job to return, the index of its ids in the record."""


def match_unchanged(work: Any, note: Note) -> SpawnMatch | None:
    """Match a replayed spawn with its record, without the cost of building its tasks.

    This compares only their *outlines*: the encoded names, queues, keys and arguments.

    Return None if it differs from the record, or is a single draft, which has no `_build`.
    """
    if not hasattr(work, "_build"):
        return None
    return old_spawns.match_with_either_keys(match=partial(_match_outlines, work, note))


def _match_outlines(work: Any, note: Note) -> SpawnMatch | None:
    """Return the match if every member of a group, or the one workflow, has a recorded job."""
    members: list[Any] = getattr(work, "_members", [work])  # Only a group has members.
    no_predecessors = Predecessors()
    try:  # Each member returns the outlines of its tasks, and the task that produces its result.
        outlines, last_tasks = zip(
            *[member._outline(no_predecessors) for member in members], strict=True
        )
    except Exception:
        return None  # Drafting reports what is wrong with an argument.
    indexes = spawn_digests.pair_jobs(outlines, note)
    if indexes is None or not all(last_tasks):  # A nested group has no last task.
        return None
    templates = {last: last._task.job(NO_ID) for last in set(last_tasks)}
    return SpawnMatch([templates[last] for last in last_tasks], indexes)


class SpawnMatcher:
    """Matches a spawn that had to be drafted, for example because its children have changed."""

    def __init__(self, attempt: DurableAttempt, state: RunState, records: LoadedRecords) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records

    def draft_as_recorded(
        self, name: str, work: object, make_plan: MakePlan, note: Note
    ) -> DraftedSpawn:
        """Build the tasks of a recorded spawn, in the way that matches the most of its jobs.

        Older releases computed the keys of children differently, so there is more than one way.
        """
        return old_spawns.draft_with_best_keys(
            len(note.children or ()),
            draft=partial(draft_spawn, name, work, make_plan),
            count_matches=lambda spawn: len(self._find_jobs(spawn.planned, spawn.calls, note)),
        )

    def match_drafted(
        self, step: RecordedStep, spawn: DraftedSpawn, recorded_count: int, *, is_group: bool
    ) -> Sequence[int]:
        """Return the index of each drafted job's record, and report if the jobs differ.

        A task that continues despite a difference gets all recorded jobs, with the unmatched ones
        in the remaining places in order. If [a, b, c] was recorded, [c, x, a] gives [2, 1, 0].
        """
        note = notes.decode(step.note)
        if note.children is None:  # The record has no digests, so jobs are matched by position.
            return range(recorded_count)
        if (indexes := spawn_digests.pair_jobs(spawn.planned, note)) is not None:
            return indexes  # The jobs are unchanged, apart from their order.

        # Some have changed. Pair those that are still recognizable, for example after a move.
        count = len(note.children)
        pairs = self._find_jobs(spawn.planned[:count], spawn.calls[:count], note)
        are_all_paired = len(pairs) == len(spawn.planned) == count
        if not are_all_paired:
            may_be_same = old_spawns.may_differ_only_in_declarations(note, spawn.planned, pairs)
            self._report_other_jobs(step, has_other_members=is_group and not may_be_same)
        unmatched = iter(sorted(set(range(count)) - set(pairs.values())))
        return [pairs[index] if index in pairs else next(unmatched) for index in range(count)]

    def _report_other_jobs(self, step: RecordedStep, *, has_other_members: bool) -> None:
        """Report that a spawn starts other jobs than the recorded ones, if that matters.

        It does if the code must repeat the recorded call exactly. Where it need not, for example
        after a new `version=`, it matters only if a strict task would get the wrong results.
        """
        if self._records.is_checked(step):
            self._state.diverge(f"step {step.name!r} was recorded with other child tasks")
        elif has_other_members and self._attempt.is_strict:
            self._state.diverge(
                f"step {step.name!r} was recorded for a group with other members, so children "
                "would get each other's results"
            )

    def _find_jobs(self, planned: JobOutlines, calls: JobOutlines, note: Note) -> dict[int, int]:
        """Map the index of each job to that of its record, even if its task has moved."""
        tasks = cast(TaskOwner, self._attempt.app).tasks
        recorded_calls = moved_children.as_recorded(tasks, planned, calls, note)
        return spawn_digests.find_jobs(planned, recorded_calls, note)
