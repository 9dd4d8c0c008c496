"""Converts kombu messages to tasks, and sends them."""

import warnings
from typing import Any

from kombu.transport.virtual.base import UNDELIVERABLE_FMT, UndeliverableWarning
from kombu.utils.json import dumps

from raftq.celery import eta
from raftq.celery.options import TransportOptions, warn_ignored
from raftq.celery.queues import MAILBOX_SUFFIX, DeclaredQueues
from raftq.celery.routing import Router
from raftq.client import TaskKeywords
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.foreign import wrap
from raftq.protocol.limits import ATTEMPTS_MAX_LIMIT


class MessagePublisher:
    def __init__(
        self, url: ClusterUrl, options: TransportOptions, router: Router, queues: DeclaredQueues
    ) -> None:
        self._url = url
        self._options = options
        self._router = router
        self._queues = queues

    def send(
        self,
        message: dict[str, Any],
        exchange: str,
        kind: str,
        routing_key: str,
        deadletter_queue: str | None,
        timeout: float | None,
    ) -> None:
        """Send an encoded message through an exchange of type `kind`, or directly to a queue."""
        client, headers = self._url.client, message["headers"]
        payload = wrap("kombu", str(headers.get("task") or ""), dumps(message).encode())
        options = self._task_options(message, None if exchange else routing_key)
        if delay := eta.delay_seconds(headers):
            options |= eta.delay_options(delay)

        def enqueue(queue: str) -> list[bytes]:
            return [client.enqueue(self._url.name(queue), payload, timeout=timeout, **options).id]

        if exchange:
            topic = self._router.topic(exchange, routing_key)
            may_have_default = kind == "direct" or exchange == routing_key
            is_mailbox = exchange.endswith(MAILBOX_SUFFIX)
            default = self._url.name(routing_key) if may_have_default and not is_mailbox else None
            ids = client.run(
                lambda each: self._router.publish(each, topic, payload, options, default, timeout)
            )
            if not ids and deadletter_queue and kind == "direct":
                text = UNDELIVERABLE_FMT.format(exchange=exchange, routing_key=routing_key)
                warnings.warn(text, UndeliverableWarning, stacklevel=2)
                ids = enqueue(deadletter_queue)
        else:
            ids = enqueue(routing_key)
        if delay and ids and headers.get("id"):
            eta.remember(self._url, headers["id"], ids, delay)

    def _task_options(self, message: dict[str, Any], queue: str | None) -> TaskKeywords:
        properties = message["properties"]
        priority = self._options.cluster_priority(properties.get("priority"))
        options: TaskKeywords = {"priority": priority, "max_attempts": ATTEMPTS_MAX_LIMIT}
        queue_ttl_ms = queue and self._queues.message_ttl_ms(queue)
        if message["headers"].get("task"):
            # An expired task must still reach a worker, which notifies its caller and its chord.
            if queue_ttl_ms:
                warn_ignored("x-message-ttl for Celery tasks", "set the tasks' `expires` instead")
        elif ttls_ms := [int(x) for x in (properties.get("expiration"), queue_ttl_ms) if x]:
            options["expires"] = max(min(ttls_ms), 1) / 1_000
        return options
