"""Publishing calls to topics, and binding the tasks that listen to them.

All listeners share one payload, which holds the topic's name and the arguments as JSON-like values.
Each copy carries its listener's name, and each listener decodes the arguments by its own
annotations.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from msgspec import Raw, structs

from raftq.app.jobs.connections import Connections
from raftq.app.jobs.job import Job, Sender
from raftq.app.serialization.records import is_record
from raftq.app.serialization.sent_values import encode_message
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.drafts import KEYS, around_sending, outgoing_headers
from raftq.app.tasks.keys import check_templates, is_template, key_of
from raftq.app.tasks.task import Task, TaskOwner
from raftq.client import AsyncClient, Binding, TaskKeywords, TaskOptions
from raftq.client.arguments.ids import task_ids
from raftq.client.arguments.user_warnings import warn_caller
from raftq.protocol.topics import matches
from raftq.protocol.wire import envelope
from raftq.protocol.wire.marks import tag_name

Tasks = Mapping[str, Task[..., Any]]
_KEYS = (*KEYS, "debounce_key")


class Topic:
    """A topic together with the options for publishing on it. `App.topic` returns one."""

    def __init__(self, app: TaskOwner, name: str, options: TaskKeywords) -> None:
        self._app = app
        self._name = name
        self._options: TaskKeywords = options
        if "timeout" in dict(options):
            warn_caller(
                f"timeout limits the request that publishes on {name!r}, not the attempts of its "
                "listeners; declare their time limit with @app.task(timeout=…)"
            )
        if parents := options.get("depends_on"):  # Every call reads them.
            self._options = {**options, "depends_on": task_ids(parents)}

    def publish(self, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Atomically enqueue a call of every listener, and return the jobs."""
        with around_sending(self._app, self._name, has_new_id=self._options.get("id") is None):
            return self._app._access.run(self._sender(CallArguments(args, kwargs)))

    async def apublish(self, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Async version of `publish`."""
        with around_sending(self._app, self._name, has_new_id=self._options.get("id") is None):
            return await self._sender(CallArguments(args, kwargs))(await self._app._access.client())

    def _sender(self, call: CallArguments) -> Sender[list[Job[object]]]:
        """Encode a message on the caller's thread, and return the function that publishes it."""
        app = self._app
        listeners = [
            task._arguments
            for task in app.tasks.values()
            if any(matches(pattern, self._name) for pattern in task._patterns)
        ]
        secret: dict[int | str, None] = {}
        for listener in listeners:
            listener.named(call)
            secret |= dict.fromkeys(listener.secret_places(call))
        payload = self._payload(call.args, call.kwargs, list(secret))
        options: dict[str, Any] = {**self._options}  # Only these override the listeners' options.
        for name, key in options.items():
            if name in _KEYS and (callable(key) or is_template(name, key, call, listeners, secret)):
                check_templates(f"topic {self._name!r}", {name: key}, call.kwargs, secret)
                options[name] = key_of(name, key, call, None)

        async def send(client: AsyncClient) -> list[Job[object]]:
            if type(app._access) is not Connections:  # In memory, no worker creates the bindings.
                await sync_bindings(client, app.tasks)
            copies = await client.publish(self._name, payload, **options)
            return [app.job(copy.id) for copy in copies]

        return send

    def _payload(
        self, args: Sequence[object], kwargs: Mapping[str, object], secret: list[int | str]
    ) -> bytes:
        headers = outgoing_headers(self._app.hooks, bytes(16), self._name, self._name, {})
        app, given = self._app, envelope.by_place(args, kwargs)
        forms = {at: encode_message(app.serializer, self._name, given[at], app) for at in given}
        stored = [Raw(forms[at][0]) for at in range(len(args))]
        named = {key: Raw(forms[key][0]) for key in kwargs}
        marked = {at: tagged for at, (_, tagged) in forms.items() if tagged}
        extras = envelope.Extras(
            headers,
            has_backoff=self._options.get("backoff") is not None,
            secret=secret,
            is_json=True,
            classes={
                place: tag_name(type(value))
                for place, value in given.items()
                if is_record(type(value)) and place not in marked
            },
            marked=marked,
        )
        call = envelope.Envelope(envelope.VERSION, self._name, stored, named, extras)
        return envelope.packed(call, self._app._codecs.payload_bytes_max)


async def sync_bindings(
    client: AsyncClient, tasks: Tasks, timeout: float | None = None
) -> list[Binding]:
    """Bind the listening tasks, and return the bindings that they appear to have left behind."""
    declared = {binding.key: binding for binding in declared_bindings(tasks)}
    if not declared:
        return []
    present = {binding.key: binding for binding in await client.bindings(timeout=timeout)}
    for key, binding in declared.items():
        if present.pop(key, None) != binding:
            await client.put_binding(binding, timeout=timeout)
    queues = {task.queue for task in tasks.values()}
    return [
        binding
        for binding in present.values()
        if binding.name and (binding.queue in queues or binding.name in tasks)
    ]


def declared_bindings(tasks: Tasks) -> Iterable[Binding]:
    """Yield the bindings that the tasks declare with `on=`."""
    for name, task in tasks.items():
        policy = task._policy
        for pattern in task._patterns:
            options = structs.replace(policy.fixed or TaskOptions(), name=name)
            yield Binding(
                task.queue, pattern, policy.priority, policy.delay_ms, policy.attempts_max, options
            )
