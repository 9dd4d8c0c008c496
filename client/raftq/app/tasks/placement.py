"""Places an App's new tasks in Raft groups, and rejects what needs the home group.

The rules depend only on the program, never on the number of groups or on where a task lands. A
program that works with one group therefore works with ten.

A *spread* task may go to any group, which its id names. All others go to the home group, as do
*far* tasks, whose long delay would keep another group from being drained.
"""

from collections.abc import Callable, Collection, Coroutine, Generator, Iterable, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast
from uuid import UUID

from raftq.app.errors.frozen import contextmanager
from raftq.app.jobs.connections import Connections
from raftq.app.jobs.job import Job
from raftq.app.jobs.run_control import Running, current_run
from raftq.app.tasks.drafts import Draft, DraftBatch, make_movable_again, send_drafts
from raftq.app.tasks.options import Policy
from raftq.client.arguments.error_messages import checked_name
from raftq.client.async_client import AsyncClient
from raftq.client.direct_calls import Inline
from raftq.client.groups import shared_views
from raftq.client.groups.directory import Directory
from raftq.client.groups.spreading import SpreadEnqueue
from raftq.client.transport.fail_fast import FULL
from raftq.client.transport.task_ids import moved_to
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.placement import HOME, home_option, spread_group, token_group
from raftq.protocol.replies import EnqueuedTask

J = TypeVar("J")
Plan = Callable[[], DraftBatch[J]]
"""Drafts a call or a workflow, with new ids every time."""

_NOT_SPREAD: Final = -1
"""The group of a workflow that has a task which is not spread. It gets ordinary ids."""
_FAR_MS: Final = 60 * limits.MINUTE_MS
"""A task with a longer delay waits in the home group, so that other groups can be drained."""
_KEEP_AT_HOME: Final = "keep the task in the home group with spread=False"
_drafting_for: Final[ContextVar[int | None]] = ContextVar("raftq_placement", default=None)


class Placeable(Protocol):
    """A task with the options of a call."""

    @property
    def _policy(self) -> Policy: ...
    @property
    def _is_spread(self) -> bool: ...


@contextmanager
def placed(group: int) -> Generator[None]:
    """Make the ids of the spread tasks that are drafted in this block name one group."""
    before = _drafting_for.set(group)
    try:
        yield
    finally:
        _drafting_for.reset(before)


def spread_queues(given: object) -> frozenset[str]:
    """Return the names in `App(spread=…)`, or raise InvalidRequest."""
    if isinstance(given, Mapping | bytes) or not isinstance(given, Iterable):
        raise InvalidRequest(f"spread is {given!r}; expected a list of queue names")
    listed = [given] if isinstance(given, str) else cast(Iterable[object], given)
    names = frozenset(checked_name("a spread queue", name) for name in listed)
    if len(names) > limits.SPREAD_QUEUES_MAX:
        raise InvalidRequest(f"at most {limits.SPREAD_QUEUES_MAX} queues can be spread")
    return names


class Placement:
    """The placement of an App without spread queues, whose tasks all go to the home group."""

    def covers(self, policy: Policy) -> bool:
        """Return whether a task with these options is spread."""
        return False

    def check(self, name: str, policy: Policy, feature: str | None = None) -> None:
        """Raise InvalidRequest if a spread call needs the home group, or a parent is spread."""

    def id_for(self, new_id: bytes, name: str, call: Placeable) -> bytes:
        """Check a call, and return its id, which names a group if the call is spread."""
        return new_id

    def id_in_workflow(self, new_id: bytes) -> bytes:
        """Return the id for a task of the workflow that is being drafted."""
        group = _drafting_for.get()
        return new_id if group is None or group == _NOT_SPREAD else moved_to(new_id, group)

    def let_move(self, draft: Draft[Any], call: Placeable) -> None:
        """Leave the group of a new draft open until it is sent or its id is read."""

    def enqueue(self, access: Connections, calls: Sequence[Placeable], plan: Plan[J]) -> J:
        """Draft and send calls atomically."""
        with placed(_NOT_SPREAD):  # A workflow may include the spread task of another App.
            batch = plan()
        return access.run(batch.send)

    async def aenqueue(self, access: Connections, calls: Sequence[Placeable], plan: Plan[J]) -> J:
        with placed(_NOT_SPREAD):
            batch = plan()
        return await batch.send(await access.client())

    def send(self, access: Connections, draft: Draft[J]) -> Job[J]:
        return access.run(Inline(draft._send_alone))

    def asend(self, client: AsyncClient, draft: Draft[J]) -> Coroutine[Any, Any, Job[J]]:
        return draft._send_alone(client)

    async def send_many(self, client: AsyncClient, drafts: Sequence[Draft[J]]) -> list[Job[J]]:
        return await _batch_of(drafts).send(client)

    def follow_up(self, run: Running, plan: Plan[J], is_spread: bool) -> DraftBatch[J]:
        """Draft work that is enqueued in the same log entry as a task's ack or step."""
        return plan()

    def may_be_apart(self, run: Running, task_id: UUID) -> bool:
        """Return whether a task may be in another group than the running one."""
        return False


HOME_ONLY: Final = Placement()


class Spreading(Placement):
    """The placement of an App with spread queues."""

    def __init__(
        self,
        queues: frozenset[str],
        *,
        access: Callable[[], Connections],
        new_client: Callable[[], AsyncClient],
    ) -> None:
        self.queues = queues
        self._access = access
        self._new_client = new_client
        self._directory: Directory | None = None
        """That of the client that was used last."""

    # ------------------------------------------------------------ drafting

    def covers(self, policy: Policy) -> bool:
        return policy.may_spread and policy.queue in self.queues

    def check(self, name: str, policy: Policy, feature: str | None = None) -> None:
        for parent in policy.parents:
            if spread_group(parent) is not None:
                raise InvalidRequest(
                    f"task {name!r} depends on the spread task {UUID(bytes=parent)}, which may be "
                    "in any group; enqueue both as one chain, or the parent with spread=False"
                )
        if self.covers(policy) and (feature := feature or _home_feature(policy)):
            raise InvalidRequest(
                f"task {name!r} is on the spread queue {policy.queue!r}, but {feature} works only "
                f"within one group; use another queue, or {_KEEP_AT_HOME}"
            )

    def id_for(self, new_id: bytes, name: str, call: Placeable) -> bytes:
        """Validate a call and return its id, rewritten to name a group if the call is spread."""
        self.check(name, call._policy)
        if not call._is_spread:
            return new_id
        if _drafting_for.get() is not None:  # An enclosing `placed` block has chosen the group.
            return self.id_in_workflow(new_id)
        # A draft that a task makes may become its follow-up, which must be in its group.
        if (run := current_run.get()) is not None:
            return moved_to(new_id, token_group(run.token))
        # `tasks=0`: a draft counts toward its group's share of new tasks only when it is sent.
        group = HOME if _is_far(call) else self._choose([call._policy.queue], tasks=0)
        return moved_to(new_id, group)

    def let_move(self, draft: Draft[Any], call: Placeable) -> None:
        if call._is_spread:
            draft._is_movable, draft._is_far = True, _is_far(call)

    def _choose(self, queues: Collection[str], tasks: int) -> int:
        """Return the group for new tasks, or the home group if no others are known."""
        directory = self._directory
        is_unused = directory is None or directory.home.transport.is_closed
        if is_unused and not shared_views.is_empty() and self._access().is_live:
            # This client never connects. It only reads what the other clients have learned.
            directory = self._directory = self._new_client()._directory
        if directory is None or not directory.has_groups or not self._access().is_live:
            return HOME
        return directory.choose(queues, tasks).number

    # ------------------------------------------------------------ sending

    def enqueue(self, access: Connections, calls: Sequence[Placeable], plan: Plan[J]) -> J:
        if not are_spread(calls):
            return super().enqueue(access, calls, plan)
        enqueue = _new_enqueue(calls)
        while True:
            send = self._draft_for_a_group(calls, plan, enqueue)
            has_one_group = self._directory is None or not self._directory.has_groups
            is_inline = has_one_group and len(calls) == 1  # It can run on this thread.
            if sent := access.run(Inline(partial(send, has_loop=False)) if is_inline else send):
                return sent[0]

    async def aenqueue(self, access: Connections, calls: Sequence[Placeable], plan: Plan[J]) -> J:
        if not are_spread(calls):
            return await super().aenqueue(access, calls, plan)
        client = await access.client()
        self._directory = client._directory
        enqueue = _new_enqueue(calls)
        while True:
            if sent := await self._draft_for_a_group(calls, plan, enqueue)(client):
                return sent[0]

    def _draft_for_a_group(
        self, calls: Sequence[Placeable], plan: Plan[J], enqueue: SpreadEnqueue
    ) -> Callable[..., Coroutine[Any, Any, list[J]]]:
        """Draft the calls with new ids, and return the function that sends them to their group."""
        is_far = not enqueue.skips_outages
        group = HOME if is_far else self._choose(enqueue.queues, len(calls))
        with placed(group):
            batch = plan()
        return partial(self._send, batch, enqueue, group, lambda: not is_far)

    def send(self, access: Connections, draft: Draft[J]) -> Job[J]:
        if spread_group(draft._new_task.id) is None:
            return super().send(access, draft)
        return access.run(lambda client: self.asend(client, draft))

    async def asend(self, client: AsyncClient, draft: Draft[J]) -> Job[J]:
        return (await self.send_many(client, [draft]))[0]

    async def send_many(self, client: AsyncClient, drafts: Sequence[Draft[J]]) -> list[Job[J]]:
        """Choose one group for the drafts whose ids are not final yet, and enqueue all drafts."""
        if not drafts:
            return []
        self._directory = client._directory
        enqueue = SpreadEnqueue({draft.queue for draft in drafts}, skips_outages=False)
        while True:
            group, can_move = self._group_for(drafts, enqueue.queues, client._directory)
            claim = client.new_id() if can_move else None
            for draft in dict.fromkeys(drafts):
                draft._place(group, claim)
            may_move = partial(make_movable_again, drafts, claim)
            try:
                if sent := await self._send(_batch_of(drafts), enqueue, group, may_move, client):
                    return sent[0]
            except FULL:
                make_movable_again(drafts, claim)  # The caller's retry may use any group.
                raise

    def _group_for(
        self, drafts: Sequence[Draft[J]], queues: Collection[str], directory: Directory
    ) -> tuple[int, bool]:
        """Return the group for the drafts that can still move, and whether any group would do."""
        if any(draft._is_far and draft._is_movable for draft in drafts):
            return HOME, False  # A task with a long delay would keep an extra group from draining.
        if (fixed := next((draft for draft in drafts if not draft._is_movable), None)) is None:
            return self._choose(queues, len(drafts)), True
        # The drafts that can still move join the others, so that the call stays atomic if possible.
        group = spread_group(fixed._new_task.id) or HOME
        takes_tasks = directory.known(group) in directory.candidates(queues)
        return group if takes_tasks else HOME, False

    async def _send(
        self,
        batch: DraftBatch[J],
        enqueue: SpreadEnqueue,
        number: int,
        may_move: Callable[[], bool],
        client: AsyncClient,
        *,
        has_loop: bool = True,
    ) -> list[J]:
        """Return a list with the outcome, or an empty one if another group must be tried.

        A call on the caller's thread has no event loop, even if a group has just been announced.
        """
        self._directory = directory = client._directory
        if not (has_loop and directory.has_groups) or (group := directory.known(number)) is None:
            send_all = partial(send_drafts, client, batch.drafts)
            replies = await enqueue.send_home(directory, send_all, may_move)
            return [] if replies is None else [batch.outcome(replies)]
        ids = [draft._new_task.id for draft in batch.drafts]

        async def send(timeout: float | None) -> list[EnqueuedTask]:
            replies = await send_drafts(client, batch.drafts, timeout)
            return [replies[task_id] for task_id in ids]

        made = await enqueue.send_to(directory, group, send, client._timeout, may_move)
        return [] if made is None else [batch.outcome(dict(zip(ids, made, strict=True)))]

    # ------------------------------------------------------------ in a running task

    def follow_up(self, run: Running, plan: Plan[J], is_spread: bool) -> DraftBatch[J]:
        group = token_group(run.token)
        with placed(group if is_spread else _NOT_SPREAD):
            batch = plan()
        must_be_spread = self._was_spread(run)
        for draft in batch.drafts:
            draft._place(group)
            if must_be_spread and spread_group(draft._new_task.id) != group:
                raise InvalidRequest(
                    f"task {run.name!r} is spread, so its follow-ups and children must be spread "
                    f"too, but one on queue {draft.queue!r} is not, or was drafted outside this "
                    f"task; call its enqueue() instead, or {_KEEP_AT_HOME}"
                )
        return batch

    def may_be_apart(self, run: Running, task_id: UUID) -> bool:
        return self._was_spread(run) or spread_group(task_id.bytes) is not None

    def _was_spread(self, run: Running) -> bool:
        """Return whether a running task was enqueued as a spread task."""
        if token_group(run.token) != HOME:
            return True
        return run.queue in self.queues and spread_group(run.task_id.bytes) == HOME


def are_spread(calls: Sequence[Placeable]) -> bool:
    return bool(calls) and all(call._is_spread for call in calls)


def _new_enqueue(calls: Sequence[Placeable]) -> SpreadEnqueue:
    queues = {call._policy.queue for call in calls}
    return SpreadEnqueue(queues, skips_outages=not any(map(_is_far, calls)))


def _is_far(call: Placeable) -> bool:
    return call._policy.delay_ms > _FAR_MS or call._policy.not_before_ms > 0


def _batch_of(drafts: Sequence[Draft[J]]) -> DraftBatch[list[Job[J]]]:
    return DraftBatch(
        drafts, lambda made: [draft._job(made[draft._new_task.id]) for draft in drafts]
    )


def _home_feature(policy: Policy) -> str | None:
    """Return the name of an option that works only in the home group, if the policy has one."""
    computed = [name for name in policy.keys if name != "fair_key"]
    others = {
        "debounce": policy.debouncing,
        "depends_on": policy.parents,
        "confirm_within": policy.check_queue,
    }
    named = [*computed, *(name for name, value in others.items() if value)]
    return named[0] if named else home_option(policy.fixed)
