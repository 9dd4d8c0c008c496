"""Workflows: signatures, chains, groups and joins.

A workflow is enqueued atomically in one request. Each of its tasks lists its parents, so the
cluster advances it without a coordinator. A worker fetches the parents' results when it runs a
task.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from typing import Any, Final, Generic, NoReturn, Protocol, TypeVar, Unpack, overload
from uuid import UUID

import msgspec
from msgspec import Raw, Struct, structs

from raftq._aliases import released_names
from raftq.app.jobs.job import Job
from raftq.app.serialization import envelope
from raftq.app.tasks.drafts import Draft, DraftBatch, Producer, around_sending
from raftq.app.tasks.options import CallOptions, Chained
from raftq.app.tasks.placement import Placeable, Placement, are_spread
from raftq.client.arguments.iterables import in_order
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.replies import EnqueuedTask

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
J_co = TypeVar("J_co", covariant=True)
JOIN: Final = "raftq.join"
WHEN_FAILED: Final = "raftq.when_failed"
"""The names of the internal tasks that every App has."""
_NO_FINAL_TASK: Final = (
    "a chain must end with a task, not a group; add a task that takes the list of the group's "
    "results, or enqueue the group itself"
)


class FlowProducer(Producer, Protocol):
    """The part of an App that a workflow needs."""

    @property
    def _placement(self) -> Placement: ...
    @property
    def _builtin_tasks(self) -> Mapping[str, TaskSource[Any]]: ...


class TaskSource(Placeable, Protocol[R_co]):
    """The part of a task that a signature needs."""

    @property
    def app(self) -> FlowProducer: ...
    @property
    def task_name(self) -> str: ...
    @property
    def _has_new_id(self) -> bool: ...
    def options(self, **options: Unpack[CallOptions]) -> TaskSource[R_co]: ...
    def _make_draft(
        self, args: tuple[object, ...], kwargs: Mapping[str, object], chained: Chained | None
    ) -> Draft[R_co]: ...
    def _outline(
        self, args: tuple[object, ...], kwargs: Mapping[str, object], chained: Chained | None
    ) -> Raw: ...


class Predecessors(Struct, frozen=True):
    """The tasks that precede a part of a workflow."""

    tasks: Sequence[bytes] = ()
    is_group: bool = False
    """Whether their results are passed as a list, even if there is only one."""
    is_empty: bool = False
    """Whether they are an empty group, whose result is an empty list."""

    def chained(self, takes_results: bool) -> Chained | None:
        if not self.tasks:
            return None
        takes = len(self.tasks) if self.is_group else 0
        return Chained(self.tasks, takes if takes_results and not self.is_empty else None)


_ANY_ID: Final = b""
Outline = tuple[list[Raw], "TaskSource[Any] | None"]
"""The outlines of a workflow's drafts, and the task that returns its result, if there is one."""


class BuiltFlow(Struct, frozen=True):
    drafts: list[Draft[Any]]
    """All tasks of the workflow, parents first."""
    ends: list[Draft[Any]]
    """The tasks whose results are the workflow's result."""


@released_names("build is_group is_spread plan queues sources")
class Flow(ABC, Generic[J_co]):
    """The base class of workflows. `a | b` chains two of them.

    Example:
        >>> job = (add.s(1, 2) | add.s(10) | add.s(100)).enqueue()
        >>> _ = testing.run_pending()
        >>> job.result()
        113
    """

    _is_group = False
    """Whether the result is a list with one item per member."""

    @property
    @abstractmethod
    def app(self) -> FlowProducer: ...

    @abstractmethod
    def _build(self, before: Predecessors) -> BuiltFlow:
        """Return drafts with new ids that run after the tasks in `before` have finished."""

    @abstractmethod
    def _outline(self, before: Predecessors) -> Outline:
        """Describe what `_build` returns, at a fraction of its cost."""

    @abstractmethod
    def _plan(self) -> DraftBatch[J_co]:
        """Return drafts with new ids, and the function that creates their jobs."""

    def enqueue(self) -> J_co:
        """Enqueue the workflow atomically, and return its job, or a list of jobs for a group.

        Raises:
            InvalidArguments: A task's arguments do not match its function or cannot be encoded.
            OutcomeUnknown: The workflow may have been enqueued. A retry would create new tasks.
        """
        has_new_id = any(source._has_new_id for source in self._sources())
        with around_sending(self.app, *self._queues(), has_new_id=has_new_id):
            return self.app._placement.enqueue(self.app._access, self._sources(), self._plan)

    async def aenqueue(self) -> J_co:
        """Async version of `enqueue`."""
        has_new_id = any(source._has_new_id for source in self._sources())
        with around_sending(self.app, *self._queues(), has_new_id=has_new_id):
            return await self.app._placement.aenqueue(self.app._access, self._sources(), self._plan)

    @property
    def _is_spread(self) -> bool:
        """Whether the workflow may go to any Raft group, because all of its tasks may."""
        return are_spread(self._sources())

    @abstractmethod
    def _sources(self) -> list[TaskSource[Any]]:
        """Return each task of the workflow, with its options."""

    def _queues(self) -> list[str]:
        """Return the queue of each task."""
        return [source._policy.queue for source in self._sources()]

    @overload
    def __or__(self, other: Single[R]) -> Chain[R]: ...
    @overload
    def __or__(self, other: Group[Any]) -> OpenChain: ...
    def __or__(self, other: Flow[Any]) -> Chain[Any] | OpenChain:
        parts: Sequence[Flow[Any]] = self._work if isinstance(self, Chain) else [self]
        return OpenChain(parts) | other


class Single(Flow[Job[R_co]]):
    """A workflow with a single result."""

    def _plan(self) -> DraftBatch[Job[R_co]]:
        built = self._build(Predecessors())
        (end,) = built.ends

        def job(made: Mapping[bytes, EnqueuedTask]) -> Job[R_co]:
            end_job = end._job(made.get(end._new_task.id))
            end_job._flow_ids = ids = [draft.id for draft in built.drafts]
            is_awaited = (not draft._is_callback for draft in built.drafts)
            end_job._preceding_ids = list(compress(ids, is_awaited))
            return end_job

        return DraftBatch(built.drafts, job)

    def on_success(self, step: Signature[Any]) -> Single[R_co]:
        """Return this workflow with a callback that receives its result as the first argument.

        The workflow's job still refers to the workflow's own last task, not to the callback.
        """
        return WithCallback(self, step, when_failed=False)

    def on_failure(self, step: Signature[Any]) -> Single[R_co]:
        """Return this workflow with a callback that receives a `FailedTask` if the workflow fails.

        A workflow fails when its last task is dead, cancelled or expired, whichever task caused it.
        If the workflow is retried, the callback waits for it, and is cancelled if it succeeds.
        """
        return WithCallback(self, step, when_failed=True)


@released_names("draft_for_failure")
class Signature(Single[R_co]):
    """One call of a task in a workflow. `task.s(…)` returns one."""

    def __init__(
        self,
        source: TaskSource[R_co],
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        takes_results: bool = True,
    ) -> None:
        self._source: Final = source
        self._args: Final = args
        self._kwargs: Final = kwargs
        self._takes_results: Final = takes_results

    def __repr__(self) -> str:
        return f"<signature {self._source.task_name!r}>"

    def without_results(self) -> Signature[R_co]:
        """Return a copy of this signature that does not receive the preceding results."""
        return Signature(self._source, self._args, self._kwargs, takes_results=False)

    @property
    def app(self) -> FlowProducer:
        return self._source.app

    def _build(self, before: Predecessors) -> BuiltFlow:
        args = self._args
        if before.is_empty and self._takes_results:
            no_results: list[object] = []
            args = (no_results, *args)
        if len(before.tasks) <= limits.PARENTS_MAX:
            chained = before.chained(self._takes_results)
            draft = self._source._make_draft(args, self._kwargs, chained)
            return BuiltFlow([draft], [draft])
        takes = 0 if self._takes_results else None
        last_join_id = self.app._placement.id_in_workflow(self.app._access.new_id())
        draft = self._source._make_draft(args, self._kwargs, Chained([last_join_id], takes))
        return BuiltFlow([*_joins(self.app, draft, before.tasks), draft], [draft])

    def _outline(self, before: Predecessors) -> Outline:
        source, takes_results = self._source, self._takes_results
        args = (list[object](), *self._args) if before.is_empty and takes_results else self._args
        chained = before.chained(takes_results) if before.tasks else None
        return [source._outline(args, self._kwargs, chained)], source

    def _draft_for_failure(self) -> Draft[R_co]:
        """Return a draft whose first argument, the failure, is filled in later."""
        takes = 0 if self._takes_results else None
        return self._source._make_draft(self._args, self._kwargs, Chained((), takes))

    def _sources(self) -> list[TaskSource[Any]]:
        return [self._source]


Step = Signature
"""An alias of `Signature`. It is unrelated to durable steps."""


class WithCallback(Single[R_co]):
    """A workflow with an `on_success` or `on_failure` callback."""

    def __init__(self, work: Single[R_co], callback: Signature[Any], *, when_failed: bool) -> None:
        self._work: Final = work
        _check_parts([callback])
        self._callback: Final = callback
        self._when_failed: Final = when_failed

    @property
    def app(self) -> FlowProducer:
        return self._work.app

    def _build(self, before: Predecessors) -> BuiltFlow:
        built = self._work._build(before)
        (end,) = built.ends
        if self._when_failed:
            last = _failure_trigger(self.app, end, self._callback._draft_for_failure())
        else:
            (last,) = self._callback._build(Predecessors([end._new_task.id])).drafts
        last._is_callback = True
        return BuiltFlow([*built.drafts, last], built.ends)

    def _outline(self, before: Predecessors) -> Outline:
        calls, end = self._work._outline(before)
        return calls + self._callback._outline(Predecessors([_ANY_ID]))[0], end

    def _sources(self) -> list[TaskSource[Any]]:
        return [*self._work._sources(), *self._callback._sources()]


class Chain(Single[R_co]):
    """Workflows that run in order, with the result of the last one. See `App.chain`."""

    def __init__(self, work: Sequence[Flow[Any]]) -> None:
        work = in_order("work", work)
        _check_parts(work)
        if not work or work[-1]._is_group:
            raise InvalidRequest(_NO_FINAL_TASK)
        self._work: Final = work

    def __repr__(self) -> str:
        return f"<chain of {len(self._work)}>"

    @property
    def app(self) -> FlowProducer:
        return self._work[0].app

    def _build(self, before: Predecessors) -> BuiltFlow:
        drafts: list[Draft[Any]] = []
        built = BuiltFlow([], [])
        for part in self._work:
            built = part._build(before)
            drafts += built.drafts
            ends = [end._new_task.id for end in built.ends]
            before = Predecessors(ends or before.tasks, part._is_group, is_empty=not ends)
        return BuiltFlow(drafts, built.ends)

    def _outline(self, before: Predecessors) -> Outline:
        """Return the encoded calls that a replay compares, and the task that has the result."""
        calls: list[Raw] = []
        last_task = None
        for part in self._work:
            part_calls, last_task = part._outline(before)
            calls += part_calls
            if part_calls:
                # An outline contains no task ids, so a placeholder stands for this part's tasks.
                before = Predecessors([_ANY_ID])
            else:
                # After an empty group, the next part waits for the tasks before that group.
                before = Predecessors(before.tasks, is_empty=True)
        return calls, last_task

    def _sources(self) -> list[TaskSource[Any]]:
        return [source for part in self._work for source in part._sources()]


class OpenChain:
    """The value of `task.s() | group`, which needs a final task before it can be enqueued."""

    def __init__(self, work: Sequence[Flow[Any]]) -> None:
        self._work: Final = work

    @overload
    def __or__(self, other: Single[R]) -> Chain[R]: ...
    @overload
    def __or__(self, other: Flow[Any]) -> Chain[Any] | OpenChain: ...
    def __or__(self, other: Flow[Any]) -> Chain[Any] | OpenChain:
        work = [*self._work, other]
        return OpenChain(work) if isinstance(other, Group) else Chain(work)

    def enqueue(self) -> NoReturn:
        raise InvalidRequest(_NO_FINAL_TASK)

    aenqueue = enqueue


class Group(Flow[list[Job[R]]]):
    """Workflows that run in parallel, with a list of results. See `App.group`."""

    _is_group = True

    def __init__(self, members: Iterable[Single[R]], app: FlowProducer | None = None) -> None:
        self._members: Final = list(members)
        self._app: Final = app
        _check_parts(self._members)
        if len(self._members) > limits.TASKS_PER_ENQUEUE_MAX:
            raise InvalidRequest(
                f"a group of {len(self._members)} is too large; a workflow has at most "
                f"{limits.TASKS_PER_ENQUEUE_MAX} tasks: split it, or use app.enqueue_many"
            )

    def __repr__(self) -> str:
        return f"<group of {len(self._members)}>"

    def join(self, step: Single[R_co]) -> Chain[R_co]:
        """Return a chain that passes the list of results to a task once all members are done."""
        return Chain([self, step])

    @property
    def app(self) -> FlowProducer:
        if self._app is not None:
            return self._app
        if not self._members:
            raise InvalidRequest("an empty group needs an App; create it with app.group([])")
        return self._members[0].app

    def _build(self, before: Predecessors) -> BuiltFlow:
        built = [member._build(before) for member in self._members]
        return BuiltFlow(
            [draft for member in built for draft in member.drafts],
            [end for member in built for end in member.ends],
        )

    def _outline(self, before: Predecessors) -> Outline:
        return [call for member in self._members for call in member._outline(before)[0]], None

    def _plan(self) -> DraftBatch[list[Job[R]]]:
        plans = [member._plan() for member in self._members]
        drafts = [draft for plan in plans for draft in plan.drafts]
        return DraftBatch(drafts, lambda made: [plan.outcome(made) for plan in plans])

    def _sources(self) -> list[TaskSource[Any]]:
        return [source for member in self._members for source in member._sources()]


def _check_parts(parts: Iterable[object]) -> None:
    for part in parts:
        if not isinstance(part, (Signature, Flow)):  # An exact class avoids the slow check of ABC.
            raise not_a_workflow(part)


def not_a_workflow(part: object) -> InvalidRequest:
    """Return the error for something that was passed in place of a signature."""
    if isinstance(part, OpenChain):
        return InvalidRequest(_NO_FINAL_TASK)
    if name := getattr(part, "task_name", None):
        got = f"the task {name!r}; write {name}.s(…)"
    elif isinstance(part, Draft):
        got = "a draft; write task.s(…) instead of task.draft(…)"
    elif isinstance(part, Job):
        got = "a job; write task.s(…) instead of task.enqueue(…)"
    else:
        got = f"{type(part).__name__}; write task.s(…), or app.group(…) for parallel tasks"
    return InvalidRequest(f"a workflow consists of signatures, chains and groups, but got {got}")


def _joins(app: FlowProducer, end: Draft[Any], parents: Sequence[bytes]) -> list[Draft[Any]]:
    """Return the join tasks that let `end` wait for more parents than one task can have.

    The parents are split into batches with one join each. A final join concatenates their results.
    It receives the placeholder id on which `end` already depends.
    """
    assert end._new_task.options is not None
    policy = end._new_task.options.on_parent_failure
    (last_id,) = end._new_task.options.depends_on[:1]
    queue, priority, task = end.queue, end._new_task.priority, app._builtin_tasks[JOIN]
    part = task.options(queue=queue, priority=priority, on_parent_failure=policy)
    last = task.options(queue=queue, priority=priority, id=UUID(bytes=last_id))
    parts: list[Draft[Any]] = []
    for at in range(0, len(parents), limits.PARENTS_MAX):
        members = parents[at : at + limits.PARENTS_MAX]
        parts.append(part._make_draft((), {}, Chained(members, len(members))))
    ids = [join._new_task.id for join in parts]
    return [*parts, last._make_draft((), {"is_of_joins": True}, Chained(ids, len(ids)))]


def _failure_trigger(app: FlowProducer, end: Draft[Any], callback: Draft[Any]) -> Draft[Any]:
    """Return the internal task that enqueues `callback` if `end` does not succeed."""
    new = msgspec.msgpack.encode(callback._new_task)
    task = app._builtin_tasks[WHEN_FAILED].options(
        queue=callback.queue, priority=callback._new_task.priority, on_parent_failure="run"
    )
    trigger = task._make_draft((callback.queue, new), {}, Chained([end._new_task.id]))
    trigger._callback = callback
    if envelope.unpack(callback._new_task.payload).extras.secret:  # `new` contains those secrets.
        call = envelope.unpack(trigger._new_task.payload)
        call = structs.replace(call, extras=structs.replace(call.extras, secret=[1]))
        payload = envelope.packed(call, trigger._app._codecs.payload_bytes_max)
        trigger._new_task = structs.replace(trigger._new_task, payload=payload)
    return trigger
