"""A kombu channel: exchanges are topics, and a delivery is a lease until it is acknowledged."""

import time
from collections.abc import Callable
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote

from kombu.transport import base, virtual
from kombu.utils.json import dumps, loads

from raftq.client import Binding, LeasedTask, TaskKeywords, TaskOptions
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.foreign import unwrap, wrap
from raftq.client.consuming.temporary_queue import TemporaryQueue, drop_queue
from raftq.protocol.limits import ATTEMPTS_MAX_LIMIT

_ETA_AHEAD_SECONDS: Final = 10
"""A worker gets a task so long before its ETA, and lists it as scheduled."""
_UNUSED_SECONDS_MIN: Final = 30
_DELIVERIES_PER_TURN: Final = 200


class Channel(virtual.Channel):
    """Implements what kombu documents for its virtual channel."""

    from_transport_options = ("body_encoding", "first_priority")
    first_priority = 9

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._url: ClusterUrl = connection.url
        self._leasers: dict[bool, Consumer] = {}
        """By `no_ack`, for which no prefetch count holds."""
        self._receivers: dict[str, tuple[str, bool, Callable[[Any], object]]] = {}
        self._prefetch_count = 0

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def _new_queue(self, queue: str, **options: Any) -> None:
        name = self._url.name(queue)
        declared = self.connection.declared[name] = options | (options.get("arguments") or {})
        if options.get("exclusive") and name not in self.connection.exclusive:
            self._purge(queue)  # Such as a `shutdown` for a dead worker of the same name.
            self.connection.exclusive.add(name)
        if options.get("exclusive") or declared.get("x-expires"):
            self._keep(name)

    def _keep(self, name: str) -> None:
        connection = self.connection
        if name not in connection.temporary:
            seconds = max(connection.declared[name].get("x-expires", 0) / 1e3, _UNUSED_SECONDS_MIN)
            bindings = connection.bindings.setdefault(name, {})
            connection.temporary[name] = TemporaryQueue(self._url.client, name, seconds, bindings)

    def _size(self, queue: str) -> Any:
        counts = self._url.client.queue(self._url.name(queue)).counts
        return counts["ready"] + counts["scheduled"]

    def _purge(self, queue: str) -> int:
        return self._url.client.purge(self._url.name(queue)) if self._size(queue) else 0

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> None:
        for leaser in self._leasers.values():
            leaser.flush()
        if not (if_empty and self._size(queue)):
            name = self._url.name(queue)
            if kept := self.connection.temporary.pop(name, None):
                kept.release()
            self.connection.bindings.pop(name, None)
            self.connection.exclusive.discard(name)
            drop_queue(self._url.client, name)

    def queue_bind(
        self, queue: str, exchange: Any = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        name, pattern = self._url.name(queue), self._pattern(exchange, routing_key)
        ttl_ms = self.connection.declared.get(name, {}).get("x-message-ttl")
        binding = Binding(name, pattern, options=TaskOptions(0, ttl_ms) if ttl_ms else None)
        self.connection.bindings.setdefault(name, {})[pattern] = binding
        self._url.client.put_binding(binding)

    def queue_unbind(
        self, queue: str, exchange: Any = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        name, pattern = self._url.name(queue), self._pattern(exchange, routing_key)
        self.connection.bindings.get(name, {}).pop(pattern, None)
        self._url.client.unbind(name, pattern)

    def _pattern(self, exchange: str, routing_key: str) -> str:
        kind = self.typeof(exchange).type
        return self._topic(exchange, "#" if kind == "fanout" else routing_key, kind != "direct")

    def _topic(self, exchange: str, routing_key: str, has_wildcards: bool = False) -> str:
        words = [
            word if has_wildcards and word in ("*", "#") else quote(word, ":@") or "%"
            for word in (routing_key or "").split(".")
        ]
        return ".".join(
            ["kombu", self._url.name(exchange or "amq.direct").replace(".", ":"), *words]
        )

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        task, eta = message["headers"].get("task"), message["headers"].get("eta")
        priority = self._get_message_priority(message, reverse=self.first_priority != 0)
        options: TaskKeywords = {"priority": priority, "attempts_max": ATTEMPTS_MAX_LIMIT}
        if task and eta and (at := datetime.fromisoformat(eta)).tzinfo:
            options["delay"] = max(at.timestamp() - time.time() - _ETA_AHEAD_SECONDS, 0)
        # An expired task must reach a worker, which tells its caller and its chord.
        if not task and (expires_ms := message["properties"].get("expiration")):
            options["expires"] = max(int(expires_ms), 1) / 1_000
        payload = wrap("kombu", str(task or ""), dumps(message).encode())
        if exchange:
            self._url.client.publish(self._topic(exchange, routing_key), payload, **options)
        else:
            self._url.client.enqueue(self._url.name(routing_key), payload, **options)

    def _leaser(self, no_ack: bool = False) -> Consumer:
        if no_ack not in self._leasers:
            self._leasers[no_ack] = Consumer(
                self._url.client, self.connection.wake, self._url.lease
            )
        return self._leasers[no_ack]

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any
    ) -> None:
        name = self._url.name(queue)
        if self.connection.declared.get(name, {}).get("auto_delete"):
            self._keep(name)
        self._receivers[consumer_tag] = (name, bool(no_ack), callback)
        self._leaser(bool(no_ack))
        self._follow()

    def basic_cancel(self, consumer_tag: str) -> None:
        self._receivers.pop(consumer_tag, None)
        self._follow()

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        self._prefetch_count = prefetch_count
        self._follow()

    def _follow(self) -> None:
        for no_ack, leaser in self._leasers.items():
            queues = sorted({name for name, kind, _ in self._receivers.values() if kind == no_ack})
            leaser.follow(queues, None if no_ack else self._prefetch_count or None)

    def deliver(self) -> bool:
        """Give messages that are here to their consumers; tell whether there was one."""
        count = 0
        for no_ack, leaser in list(self._leasers.items()):
            while task := leaser.take():
                waiting = [x[2] for x in self._receivers.values() if x[:2] == (task.queue, no_ack)]
                if not waiting:
                    leaser.requeue(task.token)
                elif message := self._message(task, no_ack):
                    waiting[task.token % len(waiting)](message)
                    count += 1
                if count >= _DELIVERIES_PER_TURN:
                    self.connection.wake()
                    break
        return count > 0

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        task = self._leaser(bool(no_ack)).fetch(self._url.name(queue))
        return task and self._message(task, bool(no_ack))

    def _message(self, task: LeasedTask, no_ack: bool) -> Any:
        leaser = self._leasers[no_ack]
        try:
            if (stored := unwrap("kombu", task.payload)) is None:
                return leaser.pass_on(task)
            raw = loads(stored)
            raw["properties"]["delivery_tag"] = task.token
            raw["properties"]["delivery_info"]["redelivered"] = task.attempt > 1
            message = self.Message(raw, channel=self)
        except (ValueError, LookupError, TypeError) as error:
            return leaser.reject(task.token, f"no message of kombu: {error}")
        if no_ack:
            leaser.ack(task.token)
        return message

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        self._leaser().ack(delivery_tag)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        if requeue:
            self._leaser().fail(delivery_tag, "requeued by its consumer")  # So it is `redelivered`.
        else:
            self._leaser().reject(delivery_tag, "rejected by its consumer, whose log says why")

    def close(self) -> None:
        self._receivers.clear()
        for leaser in self._leasers.values():
            leaser.close()
        super().close()
