"""The queues and bindings of one kombu connection, and their counterparts in the cluster.

On Redis, a fanout exchange delivers to every connection that consumes from it, even if they use one
queue name. Celery relies on this when two workers have the same node name. A transient queue that
is bound to a fanout exchange is therefore a *subscription*: each connection of each process gets a
queue of its own in the cluster.
"""

import asyncio
import os
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, unquote

from raftq.client import AsyncClient, Binding, TaskKeywords, TaskOptions
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.follow_ups import enqueue_follow_up, publish_follow_up
from raftq.client.consuming.outages import OUTAGE
from raftq.client.consuming.temporary_queue import TemporaryQueue, drop_queue
from raftq.client.transport.fail_fast import full_timeout
from raftq.client.transport.forks import PerProcess
from raftq.protocol.errors import (
    Forbidden,
    InvalidRequest,
    QueueFull,
    RaftqError,
)
from raftq.protocol.limits import BINDINGS_MAX

_RECORD_SECONDS: Final = 2.0
_RECLAIMED_AT_ONCE: Final = 100
MAILBOX_SUFFIX: Final = ".pidbox"
"""Ends the names of the exchanges and queues of Celery's remote control."""
_UNUSED_SECONDS_MIN: Final = 30
_SUBSCRIPTION_NAME_CHARACTERS: Final = 100


class Router:
    """Maps kombu's exchanges to topics, stores bindings and publishes messages.

    Celery binds every queue to a direct exchange with the queue's name as the routing key, and then
    sends its tasks past that exchange. A cluster holds only 10,000 bindings, so such a *default
    binding* is recorded in the key-value store, where publishers look it up. The cluster's binding
    is only a shortcut, which is created once the queue is consumed or published to through the
    exchange, and is removed again if the cluster runs out of bindings. Queue names are those of the
    cluster.
    """

    def __init__(self, url: ClusterUrl) -> None:
        self._url = url

    def topic(self, exchange: str, routing_key: str, has_wildcards: bool = False) -> str:
        words = [
            word if has_wildcards and word in ("*", "#") else quote(word, ":@") or "%"
            for word in (routing_key or "").split(".")
        ]
        exchange_word = self._url.name(exchange or "amq.direct").replace(".", ":")
        return ".".join(["kombu", exchange_word, *words])

    def bind(self, binding: Binding) -> None:
        """Store a binding. If the cluster is at its limit, remove some shortcuts first."""
        try:
            self._put(binding)
        except InvalidRequest:
            if not self._url.client.run(_reclaim_shortcuts):
                raise
            self._put(binding)

    def _put(self, binding: Binding) -> None:
        async def put(client: AsyncClient) -> None:
            with full_timeout():  # A producer declares its queue while it publishes.
                await client.put_binding(binding)

        self._url.client.run(put)

    def bind_default(self, binding: Binding) -> None:
        """Record a default binding. A queue has one record, so further ones are stored as usual."""
        # A full cluster takes values only from busy workers, but it still accepts a binding.
        with suppress(*OUTAGE):
            if self._url.client.run(lambda client: _record(client, binding, _RECORD_SECONDS)):
                return
        self.bind(binding)

    def add_shortcut(self, binding: Binding) -> None:
        with suppress(InvalidRequest):  # The cluster is at its limit, and the record is sufficient.
            self._put(binding)

    def has_default(self, queue: str) -> bool:
        with suppress(Forbidden):  # A token that is limited to some queues has no key-value store.
            return bool(self._url.client.values(_record_key(queue)))
        return False

    def remove_default(self, queue: str) -> None:
        if self.has_default(queue):
            self._url.client.delete_values(_record_key(queue))

    def unbind(self, queue: str, pattern: str) -> None:
        if pattern.encode() in self._url.client.values(_record_key(queue)).values():
            self.remove_default(queue)
        self._url.client.unbind(queue, pattern)

    def table(self, exchange: str) -> list[tuple[str, str]]:
        """Return the routing key and kombu's queue name of an exchange's stored bindings."""
        head = self.topic(exchange, "").removesuffix("%")
        prefix = f"{self._url.prefix}." if self._url.prefix else ""
        return [
            (_routing_key(binding.pattern), binding.queue.removeprefix(prefix))
            for binding in self._url.client.bindings()
            if binding.pattern.startswith(head)
        ]

    async def publish(
        self,
        client: AsyncClient,
        topic: str,
        payload: bytes,
        options: TaskKeywords,
        default_queue: str | None,
        timeout: float | None,
        is_follow_up: bool,
    ) -> list[bytes]:
        """Publish a message, and return the ids of its copies.

        Args:
            default_queue: The queue that would have a default binding for this topic, if any.
        """
        publish = publish_follow_up if is_follow_up else AsyncClient.publish
        enqueue = enqueue_follow_up if is_follow_up else AsyncClient.enqueue
        publishing = publish(client, topic, payload, timeout=timeout, **options)
        if default_queue is None:
            return [copy.id for copy in await publishing]
        reading = client.values(_record_key(default_queue), timeout=timeout)
        copies, record = await asyncio.gather(publishing, reading)
        ids = [copy.id for copy in copies]
        if topic.encode() in record.values() and all(x.queue != default_queue for x in copies):
            task = await enqueue(client, default_queue, payload, timeout=timeout, **options)
            ids.append(task.id)
            with suppress(RaftqError):  # The message is stored, and the shortcut is optional.
                await client.put_binding(Binding(default_queue, topic), timeout=timeout)
        return ids


def _record_key(queue: str) -> str:
    return f"kombu.binding.{queue}"


def _routing_key(pattern: str) -> str:
    return ".".join("" if word == "%" else unquote(word) for word in pattern.split(".")[2:])


async def _record(client: AsyncClient, binding: Binding, timeout: float | None = None) -> bool:
    """Record a default binding unless the queue has another; return whether it is recorded."""
    key, pattern = _record_key(binding.queue), binding.pattern.encode()
    if found := await client.values(key):
        return found[key] == pattern
    try:
        return await client.set_value(key, pattern, ttl=None, if_absent=True, timeout=timeout)
    except QueueFull:
        return False


async def _reclaim_shortcuts(client: AsyncClient) -> bool:
    """Replace some default bindings by records if the cluster is full; return whether any were."""
    bindings = await client.bindings()
    if len(bindings) < BINDINGS_MAX - _RECLAIMED_AT_ONCE:
        return False
    named = [
        binding
        for binding in bindings
        if binding.pattern.startswith("kombu.")
        and binding == Binding(binding.queue, binding.pattern)
        and f".{binding.queue}".endswith(f".{_routing_key(binding.pattern)}")
    ]
    records = await client.values([_record_key(binding.queue) for binding in named])
    # Earlier versions wrote no records. Celery names the exchange after the queue.
    shortcuts = [
        binding
        for binding in named
        if records.get(_record_key(binding.queue)) == binding.pattern.encode()
        or binding.pattern.split(".")[1] == binding.queue.replace(".", ":")
    ]

    async def reclaim(binding: Binding) -> bool:
        if is_recorded := await _record(client, binding):
            await client.unbind(binding.queue, binding.pattern)
        return is_recorded

    return any(await asyncio.gather(*map(reclaim, shortcuts[:_RECLAIMED_AT_ONCE])))


@dataclass
class _Declaration:
    options: dict[str, Any] = field(default_factory=dict[str, Any])
    """The options and arguments of `queue_declare`."""
    routes: dict[str, tuple[str, str]] = field(default_factory=dict[str, tuple[str, str]])
    """The exchange and routing key of each binding, by pattern."""
    default_patterns: set[str] = field(default_factory=set[str])
    is_subscription: bool = False
    process: int = field(default_factory=os.getpid)

    @property
    def expires(self) -> bool:
        return bool(self.options.get("exclusive") or self.options.get("x-expires"))


@dataclass
class _Owned:
    """What one process has created in the cluster, by the cluster's queue names."""

    suffix: str = field(default_factory=lambda: f".subscriber-{secrets.token_hex(8)}")
    temporary: dict[str, TemporaryQueue] = field(default_factory=dict[str, TemporaryQueue])
    exclusive: set[str] = field(default_factory=set[str])


class DeclaredQueues:
    """Declares, binds and deletes queues by their kombu names.

    A forked child inherits the declarations, but never deletes or purges its parent's queues.
    """

    def __init__(self, url: ClusterUrl, router: Router) -> None:
        self._url = url
        self._router = router
        self._declared: dict[str, _Declaration] = {}
        self._owned = PerProcess(_Owned)

    def name(self, queue: str) -> str:
        """Return the name of a queue in the cluster."""
        name = self._url.name(queue)
        if self.is_subscription(queue):
            return name[:_SUBSCRIPTION_NAME_CHARACTERS] + self._owned.get().suffix
        return name

    def is_subscription(self, queue: str) -> bool:
        return queue in self._declared and self._declared[queue].is_subscription

    def exists(self, queue: str) -> bool:
        if queue in self._declared or self._router.has_default(self.name(queue)):
            return True
        counts = self._url.client.queue(self.name(queue)).counts
        return any(counts[state] for state in ("ready", "scheduled", "leased"))

    def message_ttl_ms(self, queue: str) -> int | None:
        declared = self._declared.get(queue)
        return declared.options.get("x-message-ttl") if declared else None

    def size(self, queue: str) -> int:
        counts = self._url.client.queue(self.name(queue)).counts
        return counts["ready"] + counts["scheduled"]

    def purge(self, queue: str) -> int:
        return self._url.client.purge(self.name(queue)) if self.size(queue) else 0

    def declare(self, queue: str, options: dict[str, Any]) -> None:
        self._declared.setdefault(queue, _Declaration()).options = options
        # Only its binding shows whether a mailbox is a subscription.
        if not queue.endswith(MAILBOX_SUFFIX):
            self._create(queue)

    def _create(self, queue: str) -> None:
        declared, name, owned = self._declared[queue], self.name(queue), self._owned.get()
        is_exclusive = declared.options.get("exclusive") and declared.process == os.getpid()
        if is_exclusive and name not in owned.exclusive:
            self.purge(queue)  # A dead owner of the same name may have left messages.
            owned.exclusive.add(name)
        if declared.expires:
            self._keep_alive(queue)

    def _keep_alive(self, queue: str) -> None:
        declared, name, owned = self._declared[queue], self.name(queue), self._owned.get()
        if name in owned.temporary:
            return
        seconds = max(int(declared.options.get("x-expires") or 0) / 1e3, _UNUSED_SECONDS_MIN)
        bindings = {pattern: self._binding(queue, pattern) for pattern in declared.routes}
        kept = owned.temporary[name] = TemporaryQueue(self._url.client, name, seconds, {})
        if declared.is_subscription:
            owned.exclusive.add(name)
        kept.bindings.update(bindings)
        for binding in bindings.values():
            self._router.bind(binding)

    def _release(self, name: str) -> None:
        if kept := self._owned.get().temporary.pop(name, None):
            kept.release()

    def _binding(self, queue: str, pattern: str) -> Binding:
        ttl_ms = self.message_ttl_ms(queue)
        options = TaskOptions(expires_after_ms=ttl_ms) if ttl_ms else None
        return Binding(self.name(queue), pattern, options=options)

    def _pattern(self, exchange: str, kind: str, routing_key: str) -> str:
        key = "#" if kind == "fanout" else routing_key
        return self._router.topic(exchange, key, has_wildcards=kind != "direct")

    def bind(self, queue: str, exchange: str, kind: str, routing_key: str) -> None:
        """Store a binding as part of a temporary queue, as a default binding, or permanently."""
        declared = self._declared.setdefault(queue, _Declaration())
        pattern = self._pattern(exchange, kind, routing_key)
        is_mailbox = queue.endswith(MAILBOX_SUFFIX)
        is_transient = declared.options.get("auto_delete") or declared.options.get("exclusive")
        if kind == "fanout" and (is_transient or is_mailbox) and not declared.is_subscription:
            self._release(self.name(queue))
            declared.is_subscription = True
        if is_mailbox:
            self._create(queue)
        declared.routes[pattern] = (exchange, routing_key)
        binding = self._binding(queue, pattern)
        if kept := self._owned.get().temporary.get(binding.queue):
            kept.bindings[pattern] = binding
            self._router.bind(binding)
        elif declared.is_subscription:
            # A producer declares the queue too, so it expires unless a consumer starts.
            with suppress(Forbidden):
                self._keep_alive(queue)
            self._release(binding.queue)
        elif kind == "direct" and routing_key == queue and binding.options is None:
            declared.default_patterns.add(pattern)
            self._router.bind_default(binding)
        else:
            self._router.bind(binding)

    def unbind(self, queue: str, exchange: str, kind: str, routing_key: str) -> None:
        name, pattern = self.name(queue), self._pattern(exchange, kind, routing_key)
        if declared := self._declared.get(queue):
            declared.routes.pop(pattern, None)
            declared.default_patterns.discard(pattern)
        if kept := self._owned.get().temporary.get(name):
            kept.bindings.pop(pattern, None)
        self._router.unbind(name, pattern)

    def table(self, exchange: str) -> list[tuple[str, str]]:
        """Return the routing key and queue of the known bindings of an exchange."""
        own = [
            (routing_key, queue)
            for queue, declared in self._declared.items()
            for bound_to, routing_key in declared.routes.values()
            if bound_to == exchange
        ]
        names = {self.name(queue) for _, queue in own}
        return own + [x for x in self._router.table(exchange) if self.name(x[1]) not in names]

    def start_consuming(self, queue: str) -> None:
        if (declared := self._declared.get(queue)) is None:
            return
        if declared.is_subscription or declared.expires or declared.options.get("auto_delete"):
            self._keep_alive(queue)
        # Publishers of earlier versions do not read the records of default bindings.
        for pattern in declared.default_patterns:
            self._router.add_shortcut(self._binding(queue, pattern))

    def start_polling(self, queue: str) -> None:
        if self.is_subscription(queue):
            self._keep_alive(queue)

    def stop_consuming(self, queue: str) -> None:
        if self.is_subscription(queue) and not self._declared[queue].expires:
            self._release(self.name(queue))

    def durable_bindings(self, queue: str) -> list[Binding]:
        """Return the bindings that a consumer must restore. A temporary queue restores its own."""
        declared = self._declared.get(queue)
        if declared is None or self.name(queue) in self._owned.get().temporary:
            return []
        return [self._binding(queue, pattern) for pattern in list(declared.routes)]

    def delete(self, queue: str) -> None:
        name = self.name(queue)
        self._release(name)
        self._owned.get().exclusive.discard(name)
        self._declared.pop(queue, None)
        if not queue.endswith(MAILBOX_SUFFIX):
            self._router.remove_default(name)
        drop_queue(self._url.client, name)

    def close(self) -> None:
        """Delete this process's exclusive queues and subscriptions, and let the others expire."""
        owned = self._owned.get()
        for name in list(owned.temporary):
            self._release(name)
        with suppress(RaftqError):  # If this fails, the queues expire.
            while owned.exclusive:
                drop_queue(self._url.client, owned.exclusive.pop())
