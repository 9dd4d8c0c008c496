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
    """Match a spawn that starts the same jobs as its record, without building their tasks.

    This is a replay's fast path. It compares only names, queues, keys and arguments, and returns
    None if they differ or if `work` cannot be compared in this way.
    """
    if not hasattr(work, "_build"):  # It is a single task that has already been built.
        return None
    return old_spawns.match_with_either_keys(match=partial(_match_outlines, work, note))


def _match_outlines(work: Any, note: Note) -> SpawnMatch | None:
    """Pair each job in `work` with a recorded one that has the same outlines, or return None.

    An outline is a task's encoded name, queue, keys and arguments.
    """
    members: list[Any] = getattr(work, "_members", [work])  # Only a group has members.
    no_predecessors = Predecessors()
    try:  # Each member returns the outlines of its tasks, and the task that produces its result.
        outlines, last_tasks = zip(
            *[member._outline(no_predecessors) for member in members], strict=True
        )
    except Exception:
        return None  # The caller then builds the tasks, which reports the invalid argument.
    indexes = spawn_digests.pair_jobs(outlines, note)
    if indexes is None or not all(last_tasks):  # A nested group has no last task.
        return None
    # A job has the result type of its last task. `Spawns` fills in the recorded ids.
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
            count_matches=lambda spawn: len(
                self._pair_with_recorded(spawn.jobs_with_defaults, spawn.jobs_as_written, note)
            ),
        )

    def match_drafted(
        self, step: RecordedStep, spawn: DraftedSpawn, recorded_count: int, *, is_group: bool
    ) -> Sequence[int]:
        """Return the index of each drafted job in the record, and report if the jobs differ.

        The first run spawned [a, b, c], and this one spawns [c, x, a]. If the task may continue
        despite that, the result is [2, 1, 0]: x gets b, the recorded job that is left over.
        """
        note = notes.decode(step.note)
        if note.children is None:  # The record has no digests, so jobs are matched by position.
            return range(recorded_count)
        if (indexes := spawn_digests.pair_jobs(spawn.jobs_with_defaults, note)) is not None:
            return indexes  # The jobs are unchanged, apart from their order.

        # Some have changed. Pair those that are still recognizable, for example after a move.
        count = len(note.children)
        pairs = self._pair_with_recorded(
            spawn.jobs_with_defaults[:count], spawn.jobs_as_written[:count], note
        )
        are_all_paired = len(pairs) == len(spawn.jobs_with_defaults) == count
        if not are_all_paired:
            # In an old record, the same jobs look different after a change such as a new queue.
            may_be_same = old_spawns.may_differ_only_in_declarations(
                note, spawn.jobs_with_defaults, pairs
            )
            self._report_changed_jobs(step, has_other_members=is_group and not may_be_same)
        unmatched = iter(sorted(set(range(count)) - set(pairs.values())))
        return [pairs[index] if index in pairs else next(unmatched) for index in range(count)]

    def _report_changed_jobs(self, step: RecordedStep, *, has_other_members: bool) -> None:
        """Diverge because a spawn's jobs differ from its record, unless that is allowed.

        A higher `version=`, for example, allows it. Even then, a strict task must keep the members
        of a group: if [a, b] became [a, x], x would get the result of b.
        """
        if self._records.must_match(step):
            self._state.raise_or_warn_divergence(
                f"step {step.name!r} was recorded with other child tasks"
            )
        elif has_other_members and self._attempt.is_strict:
            self._state.raise_or_warn_divergence(
                f"step {step.name!r} was recorded for a group with other members, so children "
                "would get each other's results"
            )

    def _pair_with_recorded(
        self, planned: JobOutlines, calls: JobOutlines, note: Note
    ) -> dict[int, int]:
        """Return {index in this run: index in the record} for the jobs that the record has too.

        A job is found even if its task has since moved to another module.
        """
        tasks = cast(TaskOwner, self._attempt.app).tasks
        recorded_calls = moved_children.as_recorded(tasks, planned, calls, note)
        return spawn_digests.find_jobs(planned, recorded_calls, note)
