"""An App's topics: calls that are published, and tasks that listen.

All listeners share one payload, which names the topic and has the arguments as JSON has them. Each
reads them by its own annotations, and knows by the name of its copy that it is meant.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol
from uuid import UUID

from msgspec import Raw, structs

from raftq.client import AsyncClient, Binding, TaskKeywords, TaskOptions
from raftq.client.arguments.ids import AnyId
from raftq.protocol import envelope
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.topics import is_copy, matches
from raftq.worker.jobs.connections import Connections
from raftq.worker.jobs.job import Job
from raftq.worker.serialising.serializer import MsgpackSerializer
from raftq.worker.tasks.drafts import Producer, around_sending
from raftq.worker.tasks.enqueue_hooks import Outgoing
from raftq.worker.tasks.task import Task

Tasks = Mapping[str, Task[..., Any]]


class Publisher(Producer, Protocol):
    """What of an App is needed to publish."""

    @property
    def tasks(self) -> Tasks:
        """See `App`."""
        ...

    def job(self, id: AnyId) -> Job[object]:
        """See `App`."""
        ...


class Topic:
    """A topic, with options for what is published on it."""

    def __init__(self, app: Publisher, name: str, options: TaskKeywords) -> None:
        self._app = app
        self._name = name
        self._options = options

    def publish(self, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Have each listener called with these arguments, all or none; return their jobs."""
        with around_sending(self._app, self._name):
            payload = self._payload(args, kwargs)
            return self._app.access.run(lambda client: self._send(client, payload))

    async def apublish(self, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Do what `publish` does."""
        with around_sending(self._app, self._name):
            return await self._send(await self._app.access.client(), self._payload(args, kwargs))

    async def _send(self, client: AsyncClient, payload: bytes) -> list[Job[object]]:
        if type(self._app.access) is not Connections:  # A cluster in memory has no worker to bind.
            await sync_bindings(client, self._app.tasks)
        copies = await client.publish(self._name, payload, **self._options)
        return [self._app.job(each.id) for each in copies]

    def _payload(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        outgoing = Outgoing(UUID(int=0), self._name, self._name)
        for hook in self._app.hooks:
            hook.enqueuing(outgoing)
        secret: dict[int | str, None] = {}
        for task in self._app.tasks.values():
            if any(matches(pattern, self._name) for pattern in task.patterns):
                task.arguments.named(args, kwargs)
                secret |= dict.fromkeys(task.arguments.secret_places(args, kwargs))
        encode = MsgpackSerializer().encode
        try:
            stored = [Raw(encode(each)) for each in args]
            named = {key: Raw(encode(each)) for key, each in kwargs.items()}
        except (TypeError, ValueError) as error:
            raise InvalidRequest(f"an argument for {self._name!r} is refused: {error}") from None
        extras = envelope.Extras(
            outgoing.headers,
            has_backoff="backoff" in self._options,
            secret=list(secret),
            is_json=True,
        )
        return envelope.packed(
            envelope.Envelope(envelope.VERSION, self._name, stored, named, extras)
        )


async def sync_bindings(client: AsyncClient, tasks: Tasks) -> list[Binding]:
    """Bind the tasks that listen; return undeclared bindings that seem to have been theirs."""
    declared = {each.key: each for each in _bindings(tasks)}
    if not declared:
        return []
    present = {each.key: each for each in await client.bindings()}
    for key, binding in declared.items():
        if present.pop(key, None) != binding:
            await client.put_binding(binding)
    queues = {task.queue for task in tasks.values()}
    return [
        each
        for each in present.values()
        if each.name and (each.queue in queues or each.name in tasks)
    ]


def _bindings(tasks: Tasks) -> Iterable[Binding]:
    for name, task in tasks.items():
        policy = task.policy
        for pattern in task.patterns:
            options = structs.replace(policy.fixed or TaskOptions(), name=name)
            yield Binding(
                task.queue, pattern, policy.priority, policy.delay_ms, policy.attempts_max, options
            )


async def for_listener(
    client: AsyncClient, task_id: bytes, packed: envelope.Envelope
) -> envelope.Envelope:
    """Return a published call as that of the listener whose copy a task is; others as they are."""
    if not (packed.extras.is_json and is_copy(task_id)):
        return packed
    return structs.replace(packed, name=(await client.task(task_id)).name or packed.name)
