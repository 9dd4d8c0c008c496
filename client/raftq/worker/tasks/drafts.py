"""Tasks that are made but not sent yet, and how one or many of them are sent."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import MappingProxyType
from typing import Any, Final, Generic, Protocol, TypeVar
from uuid import UUID

from msgspec import structs

from raftq.client.async_client import AsyncClient
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import Conflict
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import EnqueuedTask
from raftq.worker.jobs.job import Job, JobOwner
from raftq.worker.serialising import envelope
from raftq.worker.tasks.enqueue_hooks import EnqueueHook, entered

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
_NO_HOOKS: Final = nullcontext()


class Producer(JobOwner, Protocol):
    """What a draft needs of the App that it is enqueued with."""

    @property
    def hooks(self) -> Sequence[EnqueueHook]:
        """Called around every enqueue."""
        ...


class Draft(Generic[R_co]):
    """A task with its id and payload, not enqueued yet.

    Enqueueing it again is harmless: it is one task, whose state is returned. So a draft is the way
    to repeat an enqueue whose outcome is unknown.

    Args:
        app: What it is enqueued with.
        queue: Where it goes.
        new_task: The task as the cluster gets it.
        decode: Reads its result.
    """

    def __init__(
        self,
        app: Producer,
        queue: str,
        new_task: NewTask,
        decode: Callable[[bytes | None], R_co],
    ) -> None:
        self.queue: Final = queue
        self.new_task: Final = new_task
        self._app: Final = app
        self._decode: Final = decode

    def __repr__(self) -> str:
        return f"<draft {self.id} for queue {self.queue!r}>"

    @property
    def id(self) -> UUID:
        """The id that the task has or will have."""
        return UUID(bytes=self.new_task.id)

    def with_options(self, options: TaskOptions) -> "Draft[R_co]":
        """Return the same call with other options for the cluster."""
        new_task = structs.replace(self.new_task, options=options)
        return Draft(self._app, self.queue, new_task, self._decode)

    def enqueue(self) -> Job[R_co]:
        """Enqueue it; it is on the disks of a majority on return."""
        with around_sending(self._app, self.queue):
            return self.send()

    async def aenqueue(self) -> Job[R_co]:
        """Do what `enqueue` does."""
        with around_sending(self._app, self.queue):
            return await self.asend()

    def send(self) -> Job[R_co]:
        """Enqueue it without telling the hooks; for those who have done so."""
        return self._app.access.run(self._enqueue)

    async def asend(self) -> Job[R_co]:
        """Do what `send` does."""
        return await self._enqueue(await self._app.access.client())

    async def _enqueue(self, client: AsyncClient) -> Job[R_co]:
        try:
            (made,) = await client.enqueue_many(self.queue, [self.new_task])
        except Conflict:
            (made,) = (await send_drafts(client, [self])).values()
        return self.job(made)

    def job(self, made: EnqueuedTask | None = None) -> Job[R_co]:
        """Return its job, as if it had been enqueued.

        Args:
            made: What came of its enqueue: perhaps another task, which has its unique key.
        """
        if made is None:
            return Job(self._app, self.id, self._decode)
        return Job(self._app, UUID(bytes=made.id), self._decode, made.created)

    def plan(self) -> "Plan[Job[R_co]]":
        """Return what is to be sent, and what is made of the answer; see `Plan`."""
        return Plan([self], lambda made: self.job(made.get(self.new_task.id)))


class Plan(Generic[R_co]):
    """Tasks that are sent together, all or none.

    Args:
        drafts: The tasks; each comes behind those that it depends on.
        outcome: Makes the jobs for the caller, of what came of each task by its id; of nothing, if
            that is not known.
    """

    def __init__(
        self,
        drafts: Sequence[Draft[Any]],
        outcome: Callable[[Mapping[bytes, EnqueuedTask]], R_co],
    ) -> None:
        self.drafts: Final = drafts
        self._outcome: Final = outcome

    async def send(self, client: AsyncClient) -> R_co:
        """Enqueue them."""
        return self._outcome(await send_drafts(client, self.drafts))

    def outcome(self, made: Mapping[bytes, EnqueuedTask] = MappingProxyType({})) -> R_co:
        """Return the jobs; if it is not known what came of the tasks, as if they were enqueued."""
        return self._outcome(made)


def around_sending(app: Producer, *queues: str) -> AbstractContextManager[object]:
    """Return what surrounds a call that sends a task to each of the queues."""
    if not app.hooks:
        return _NO_HOOKS
    queue = queues[0] if len(set(queues)) == 1 else None
    return entered(hook.sending(queue, len(queues)) for hook in app.hooks)


async def enqueue_drafts(client: AsyncClient, drafts: Sequence[Draft[R]]) -> list[Job[R]]:
    """Enqueue drafts, all or none, and return their jobs in order."""
    made = await send_drafts(client, drafts)
    return [draft.job(made[draft.new_task.id]) for draft in drafts]


async def send_drafts(
    client: AsyncClient, drafts: Sequence[Draft[Any]]
) -> dict[bytes, EnqueuedTask]:
    """Enqueue drafts, all or none, with one call; return what came of each by its id."""
    if not drafts:
        return {}
    unique = {draft.new_task.id: draft for draft in drafts}
    parts = in_parts((draft.queue, draft.new_task) for draft in unique.values())
    try:
        answers = await _send(client, parts)
    except Conflict as conflict:
        try:
            answers = await _send(client, [_as_before(part) for part in parts])
        except Conflict:
            raise conflict from None
    sent = [task.id for part in parts for task in part.tasks]
    return dict(zip(sent, answers, strict=True))


async def _send(client: AsyncClient, parts: Sequence[EnqueuePart]) -> list[EnqueuedTask]:
    if len(parts) == 1:
        return await client.enqueue_many(parts[0].queue, parts[0].tasks)
    return await client.enqueue_parts([(part.queue, part.tasks) for part in parts])


def _as_before(part: EnqueuePart) -> EnqueuePart:
    """Return tasks as version 0.1.0 wrote them: those that it enqueued are still the same tasks."""
    tasks = [
        structs.replace(task, payload=envelope.without_module(task.payload)) for task in part.tasks
    ]
    return EnqueuePart(part.queue, tasks)


def in_parts(tasks: Iterable[tuple[str, NewTask]]) -> list[EnqueuePart]:
    """Return tasks by queue, in as few parts as it takes to have each behind what it depends on.

    Within a part, and so within a queue, those that depend on nothing keep their order.
    """
    depths: dict[bytes, int] = {}
    parts: dict[tuple[int, str], list[NewTask]] = {}
    for queue, task in tasks:
        parents = task.options.depends_on if task.options is not None else ()
        depth = max((depths[each] + 1 for each in parents if each in depths), default=0)
        depths[task.id] = depth
        parts.setdefault((depth, queue), []).append(task)
    ordered = sorted(parts.items(), key=lambda each: each[0][0])
    return [EnqueuePart(queue, together) for (_, queue), together in ordered]
