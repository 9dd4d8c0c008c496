"""Steps that start child tasks.

The *members* of a spawn are those of its group, or else its one workflow. A replay matches them
with the recorded jobs by *outlines* of their calls, which cost less than *drafting* the tasks.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain, repeat
from typing import Any, Final, NamedTuple, TypeVar, cast
from uuid import UUID

import msgspec

from raftq.app.durable import digests, moved_children, notes, rules
from raftq.app.durable.children import decode_ids
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.errors import InvalidArguments, InvalidStep
from raftq.app.jobs.job import Job
from raftq.app.tasks.drafts import DraftBatch
from raftq.app.tasks.flows import Group, Predecessors, not_a_workflow
from raftq.app.tasks.keys import unaligned_keys
from raftq.app.tasks.task import TaskOwner
from raftq.protocol.fields import OnConflict
from raftq.protocol.steps import RecordedStep, StepKind

J = TypeVar("J")
W = TypeVar("W")
_Outlines = list[list[msgspec.Raw]]
_NO_ID: Final = UUID(int=0)


class _Drafted(NamedTuple):
    """The tasks of a spawn, with the job and the two kinds of outline of each member."""

    plan: DraftBatch[Any]
    jobs: list[Job[Any]]
    children: _Outlines
    calls: _Outlines


_NOTHING: Final = _Drafted(DraftBatch([], lambda _: ()), [], [], [])


def check_enqueue(journal: StepJournal, *, is_replay: bool) -> None:
    """Warn about an enqueue with a new id, if a replay of this task would repeat it."""
    is_durable = is_replay or journal.attempt.is_strict or journal.recorder.has_new_steps
    if is_durable and journal.attempt.current_step is None and not journal.state.is_closed:
        advice = "every replay enqueues this again; use run.spawn, run.follow_up or a step"
        journal.attempt.warn("enqueue_outside_step", advice=advice)


async def spawn(
    journal: StepJournal,
    driver: StepDriver,
    name: str,
    work: W,
    make_plan: Callable[[W], DraftBatch[J]],
) -> J:
    """Start work as a step, and return its jobs with the ids of the first run."""
    if not hasattr(work, "_plan"):
        raise InvalidStep(f"step {name!r} cannot start this work: {not_a_workflow(work).message}")
    name, is_group = journal.attempt.checked_name(name), isinstance(work, Group)
    if (match := _match_record(journal, name, work)) is None:
        with unaligned_keys():
            match = _match_record(journal, name, work)
    # With a match, the record has everything, and nothing needs to be drafted.
    drafted = _NOTHING if match else _draft_as_recorded(journal, name, work, make_plan)
    plan, jobs, children, calls = drafted

    async def perform(step: DurableOperation) -> RecordedStep:
        """Record, for each job, its id and those of its workflow."""
        step.is_running = True
        step.follow_ups += [(draft.queue, draft._new_task) for draft in plan.drafts]
        ids = [[job.id, *(job._flow_ids if len(job._flow_ids) > 1 else ())] for job in jobs]
        return await journal.recorder.record_value(driver, step, msgspec.msgpack.encode(ids))

    note = Note(
        children=[*map(digests.of_job, children)],
        all_children=digests.of_outlines(children),
        child_calls=digests.of_calls(calls),
        child_tasks=moved_children.full_names(calls),
    )
    step = rules.unwrap(
        await rules.operate(journal, driver, name, (StepKind.VALUE,), note, perform)
    )
    recorded = _recorded_ids(journal, step, is_group=is_group)
    jobs, indexes = match or (jobs, _match_children(journal, step, children, calls, is_group))
    # These jobs have other ids in a replay, and only supply the types of the results.
    models = chain(jobs, repeat(jobs[-1] if jobs else journal.attempt.app.job(_NO_ID)))
    member_ids = [recorded[index] for index in indexes]
    started = [job._with_id(ids[0], ids[1:]) for ids, job in zip(member_ids, models, strict=False)]
    journal.children.note_spawned(name, step.value)
    return cast(J, started if is_group else started[0])


def _draft(name: str, work: W, make_plan: Callable[[W], DraftBatch[Any]]) -> _Drafted:
    plan = make_plan(work)
    jobs: list[Job[Any]] = plan.outcome({}) if isinstance(work, Group) else [plan.outcome({})]
    _check_plan(name, plan, jobs)
    drafts = {draft.id: draft for draft in plan.drafts}
    members = [[drafts[id_] for id_ in job._flow_ids or [job.id]] for job in jobs]
    children = [[draft._outline() for draft in member] for member in members]
    calls = [[draft._call_outline() for draft in member] for member in members]
    return _Drafted(plan, jobs, children, calls)


def _draft_as_recorded(
    journal: StepJournal, name: str, work: W, make_plan: Callable[[W], DraftBatch[Any]]
) -> _Drafted:
    """Draft a spawn. A replay uses `unaligned_keys` if they match more of the recorded jobs."""
    record, _ = journal.replay.look_up(name)
    if not record or not isinstance(record.stored, RecordedStep):
        return _draft(name, work, make_plan)

    def count_matches(drafted: _Drafted) -> int:
        return len(_find_jobs(journal, drafted.children, drafted.calls, record.note))

    try:
        drafted = _draft(name, work, make_plan)
    except InvalidArguments:  # The children exist, so their keys cannot be rejected any more.
        with unaligned_keys():
            return _draft(name, work, make_plan)
    if count_matches(drafted) < len(record.note.children or ()):
        with suppress(InvalidArguments), unaligned_keys():
            drafted = max(drafted, _draft(name, work, make_plan), key=count_matches)
    return drafted


def _match_record(
    journal: StepJournal, name: str, work: Any
) -> tuple[list[Job[Any]], Sequence[int]] | None:
    """Match a replayed spawn with its record, to avoid the cost of drafting its tasks again.

    For each member, return a placeholder job with its result type, and the index of its recorded
    job. Return None if the work is new, differs from the record, or is not a `Flow` (no `_build`).
    """
    record, _ = journal.replay.look_up(name)
    if not record or not isinstance(record.stored, RecordedStep) or not hasattr(work, "_build"):
        return None
    members: list[Any] = getattr(work, "_members", [work])  # Only a group has members.
    no_predecessors = Predecessors()
    try:
        outlines, last_tasks = zip(
            *[member._outline(no_predecessors) for member in members], strict=True
        )
    except Exception:
        return None  # Drafting reports what is wrong with an argument.
    indexes = digests.pair_jobs(outlines, record.note)
    if indexes is None or not all(last_tasks):  # A nested group has no last task.
        return None
    jobs = {last: last._task.job(_NO_ID) for last in set(last_tasks)}
    return [jobs[last] for last in last_tasks], indexes


def _match_children(
    journal: StepJournal, step: RecordedStep, planned: _Outlines, calls: _Outlines, is_group: bool
) -> Sequence[int]:
    """Return the index of each planned job's record. A group made from a set may be reordered.

    `planned` describes the jobs exactly, and `calls` omits what their tasks' declarations add. A
    task that continues despite a difference gets all recorded jobs, with the unmatched ones in the
    remaining places in order.
    """
    note = notes.decode(step.note)
    if note.children is None:  # The record has no digests, so jobs are matched by position.
        return range(len(decode_ids(step.value)))
    if (indexes := digests.pair_jobs(planned, note)) is not None:
        return indexes
    count = len(note.children)
    pairs = _find_jobs(journal, planned[:count], calls[:count], note)
    are_all_paired = len(pairs) == len(planned) == count
    if not are_all_paired:
        # In an old record without `child_calls`, a task's new queue looks like other members.
        may_be_same = len(planned) == count and not note.child_calls and _is_uniform(planned, pairs)
        if journal.replay.is_checked(step):  # False for the record of a lower version, for example.
            journal.state.diverge(f"step {step.name!r} was recorded with other child tasks")
        elif is_group and journal.attempt.is_strict and not may_be_same:
            journal.state.diverge(
                f"step {step.name!r} was recorded for a group with other members, so children "
                "would get each other's results"
            )
    unmatched = iter(sorted(set(range(count)) - set(pairs.values())))
    return [pairs[index] if index in pairs else next(unmatched) for index in range(count)]


def _find_jobs(
    journal: StepJournal, planned: _Outlines, calls: _Outlines, note: Note
) -> dict[int, int]:
    tasks = cast(TaskOwner, journal.attempt.app).tasks
    return digests.find_jobs(planned, moved_children.as_recorded(tasks, planned, calls, note), note)


def _is_uniform(planned: _Outlines, pairs: dict[int, int]) -> bool:
    """Return whether a changed declaration, such as a new queue, can explain the unpaired jobs."""
    names = [digests.task_names(outlines) for outlines in planned]
    changed = {name for index, name in enumerate(names) if index not in pairs}
    unchanged = {names[index] for index in pairs}
    has_moved_member = any(index != recorded_index for index, recorded_index in pairs.items())
    return not has_moved_member and changed.isdisjoint(unchanged)  # It affects all calls of a task.


def _check_plan(name: str, plan: DraftBatch[Any], jobs: Sequence[object]) -> None:
    """Raise InvalidStep for work that a spawn cannot record as fixed task ids."""
    for draft in plan.drafts:
        options = draft._new_task.options
        if options is not None and options.on_conflict is OnConflict.EXISTING:
            raise InvalidStep(
                f"step {name!r} cannot start a task with on_conflict='existing', whose id is not "
                "known beforehand; enqueue it in an ordinary step that returns the job's id"
            )
        if options is not None and options.debounce_key is not None:
            raise InvalidStep(
                f"step {name!r} cannot start a debounced task, which another call may replace; "
                "enqueue it in an ordinary step"
            )
    if any(isinstance(job, list) for job in jobs):  # The job of a nested group is a list.
        raise InvalidStep(
            f"step {name!r} cannot start a group of groups; put their members into one group, or "
            "start each group in a step of its own"
        )


def _recorded_ids(journal: StepJournal, step: RecordedStep, *, is_group: bool) -> list[list[UUID]]:
    """Return the task ids of each recorded job, or raise if the record is not of such a spawn."""
    try:
        recorded = decode_ids(step.value)
    except msgspec.DecodeError:
        recorded = None
    if recorded is None or (not is_group and len(recorded) != 1):
        how = f"step {step.name!r} was recorded for other work"
        raise journal.state.mismatch(how, "give it a new name")
    return recorded
