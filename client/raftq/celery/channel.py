"""A kombu channel: exchanges are topics, and a delivery is a lease until it is acknowledged."""

import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast

import msgspec
from kombu import exceptions
from kombu.transport import base, virtual
from kombu.transport.virtual.base import UNDELIVERABLE_FMT, UndeliverableWarning
from kombu.utils.json import dumps, loads

from raftq.celery import eta, sending
from raftq.celery.options import TransportOptions, warn_ignored, warn_of_arguments
from raftq.celery.queues import MAILBOX_SUFFIX, DeclaredQueues, Router
from raftq.client import AsyncClient, Binding, LeasedTask, TaskKeywords
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.follow_ups import enqueue_follow_up
from raftq.client.consuming.foreign import unwrap, wrap
from raftq.client.consuming.presence import BindingRestorer
from raftq.client.consuming.queue_order import QueueOrder
from raftq.client.transport.forks import PerProcess
from raftq.protocol.commands import AckItem, FailItem
from raftq.protocol.limits import ATTEMPTS_MAX_LIMIT

_UNTAKEN_SECONDS: Final = 0.2
"""How long messages wait for a program that is busy with something else. On Redis, a program
receives messages only while it drains events, and other consumers get them in the meantime."""
_FANOUT_KEYS: Final = (None, "", "#", "*", "celery")
"""Routing keys that select nothing. Celery gives its default key to queues that have none."""
_REQUEUED: Final = "requeued by its consumer"
_REJECTED: Final = "rejected by its consumer, whose log has the reason"


@dataclass(frozen=True)
class _Receiver:
    queue: str
    no_ack: bool
    callback: Callable[[Any], object]


@dataclass
class _Consuming:
    """The leases of a channel in one process."""

    leasers: dict[bool, Consumer] = field(default_factory=dict[bool, Consumer])
    """Keyed by `no_ack`, because the prefetch count does not apply to no-ack consumers."""
    callbacks: dict[tuple[str, bool], list[Any]] = field(default_factory=dict[Any, Any])
    """Keyed by the cluster's queue name and `no_ack`."""
    started: set[str] = field(default_factory=set[str])
    """The tags of the consumers that run in this process."""
    unacked: dict[int, None] = field(default_factory=dict[int, None])
    """The delivery tags of unacknowledged messages, oldest first."""
    restorer: BindingRestorer | None = None


class _Headers(msgspec.Struct):
    eta: Any = None


class _Properties(msgspec.Struct):
    priority: Any = None


class _Urgency(msgspec.Struct):
    """The parts of a message that decide its priority. Decoding skips the body."""

    headers: _Headers
    properties: _Properties


class QoS(virtual.QoS):
    """Exposes the channel's prefetch count and unacknowledged messages in kombu's terms."""

    restore_at_shutdown = False

    def can_consume(self) -> bool:
        return self.can_consume_max_estimate() != 0

    def can_consume_max_estimate(self) -> int | None:
        count = self.prefetch_count
        return max(count - self.channel.unacked_count, 0) if count else None

    def ack(self, delivery_tag: int) -> None:
        self.channel.basic_ack(delivery_tag)

    def reject(self, delivery_tag: int, requeue: bool = False) -> None:
        self.channel.basic_reject(delivery_tag, requeue)

    def restore_unacked(self) -> list[Any]:
        self.channel.basic_recover(requeue=True)
        return []


class Channel(virtual.Channel):
    """A kombu virtual channel.

    It also works in a forked child, where its consumers start again when the child drains events.
    """

    QoS = QoS

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self.url: ClusterUrl = connection.url
        self._options: TransportOptions = connection.options
        self._queues: DeclaredQueues = connection.queues
        self._router: Router = connection.router
        self._receivers: dict[str, _Receiver] = {}
        self._consuming = PerProcess(_Consuming)

    @property
    def state(self) -> Any:
        # After kombu has reconnected to repeat a declaration, it publishes on the closed channel.
        # A connection error makes it try again on a new one, as it does with RabbitMQ.
        if self.connection is None:
            raise exceptions.ConnectionError("the channel is closed")
        return super().state

    # ------------------------------------------------------------ exchanges and queues

    def exchange_declare(
        self,
        exchange: Any = None,
        type: Any = "direct",
        durable: bool = False,
        auto_delete: bool = False,
        arguments: Any = None,
        nowait: bool = False,
        passive: bool = False,
    ) -> None:
        if type and type not in self.exchange_types:
            raise NotImplementedError(
                f"raftq does not support the exchange type {type!r}; use direct, topic or fanout"
            )
        warn_of_arguments("exchange", arguments)
        super().exchange_declare(exchange, type, durable, auto_delete, arguments, nowait, passive)

    def get_table(self, exchange: str) -> list[tuple[str, Any, str]]:
        prepare: Any = self.typeof(exchange).prepare_bind
        return [prepare(queue, exchange, key, None) for key, queue in self._queues.table(exchange)]

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        """Remove the bindings of an exchange. Its queues remain."""
        table = self._queues.table(exchange)
        if not (if_unused and table):
            for routing_key, queue in table:
                self.queue_unbind(queue, exchange, routing_key)
            self.state.exchanges.pop(exchange, None)

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    @sending.waits_in_continuation
    def queue_declare(self, /, queue: Any = None, passive: bool = False, **options: Any) -> Any:
        return super().queue_declare(queue, passive, is_passive=passive, **options)

    def _new_queue(self, queue: str, is_passive: bool = False, **options: Any) -> None:
        arguments: dict[str, Any] = options.get("arguments") or {}
        warn_of_arguments("queue", arguments, "x-expires", "x-message-ttl", "x-max-priority")
        if not is_passive:
            self._queues.declare(queue, options | arguments)

    def _has_queue(self, queue: str, **_: Any) -> Any:
        return self._queues.exists(queue)

    def _size(self, queue: str) -> Any:
        return self._queues.size(queue)

    def _purge(self, queue: str) -> int:
        return self._queues.purge(queue)

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> None:
        if if_unused:
            warn_ignored("if_unused in queue_delete")
        for leaser in self._consuming.get().leasers.values():
            leaser.flush()
        if not (if_empty and self._size(queue)):
            self._queues.delete(queue)

    @sending.waits_in_continuation
    def queue_bind(
        self,
        /,
        queue: str,
        exchange: Any = "",
        routing_key: str = "",
        arguments: Any = None,
        **_: Any,
    ) -> None:
        kind = self.typeof(exchange).type
        warn_of_arguments("binding", arguments)
        if kind == "fanout" and routing_key not in _FANOUT_KEYS:
            warn_ignored("routing keys on fanout exchanges", "use a topic exchange")
        self._queues.bind(queue, exchange, kind, routing_key)
        self._update_consumers()

    def queue_unbind(
        self, queue: str, exchange: Any = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        self._queues.unbind(queue, exchange, self.typeof(exchange).type, routing_key)

    # ------------------------------------------------------------ publishing

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **options: Any) -> None:
        for flag in ("mandatory", "immediate"):
            if options.get(flag):
                warn_ignored(f"the publish option {flag!r}")
        kind = self.typeof(exchange).type
        is_control = kind == "fanout" and exchange.endswith(MAILBOX_SUFFIX)
        revoked = eta.revoked_ids(message) if is_control else []
        timeout = options.get("timeout") or options.get("confirm_timeout")
        # kombu passes the same message again when it retries, so the original must stay unencoded.
        message = dict(message)
        message["body"], encoding = self.encode_body(message["body"], self.body_encoding)
        # The consumer replaces the empty tag with its fencing token.
        message["properties"].update(body_encoding=encoding, delivery_tag="")
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        # With a fixed id, a continuation that is sent again after an outage is stored only once.
        task_id = self.url.client.new_id() if sending.is_continuation.get() else None
        self._send(message, task_id, exchange, kind, routing_key, timeout)
        if routing_key == sending.SENT_EVENT:
            sending.is_continuation.set(False)
        eta.release_revoked(self.url, revoked)

    @sending.waits_in_continuation
    def _send(
        self,
        message: Any,
        task_id: bytes | None,
        exchange: str,
        kind: str,
        routing_key: str,
        timeout: float | None,
    ) -> None:
        """Send an encoded message through an exchange of type `kind`, or directly to a queue."""
        client, headers = self.url.client, message["headers"]
        is_follow_up = sending.is_follow_up(exchange or "")
        payload = wrap("kombu", str(headers.get("task") or ""), dumps(message).encode())
        options = self._task_options(message, None if exchange else routing_key)
        if task_id is not None:
            options["id"] = task_id
        if delay := eta.delay_seconds(headers):
            options |= eta.delay_options(delay)

        def enqueue(queue: str) -> list[bytes]:
            name = self.url.name(queue)
            if not is_follow_up:
                return [client.enqueue(name, payload, timeout=timeout, **options).id]
            send = partial(enqueue_follow_up, queue=name, payload=payload, timeout=timeout)
            return [client.run(partial(send, **options)).id]

        if exchange:
            topic = self._router.topic(exchange, routing_key)
            may_have_default = kind == "direct" or exchange == routing_key
            is_mailbox = exchange.endswith(MAILBOX_SUFFIX)
            default = self.url.name(routing_key) if may_have_default and not is_mailbox else None
            ids = client.run(
                lambda each: self._router.publish(
                    each, topic, payload, options, default, timeout, is_follow_up
                )
            )
            if not ids and self.deadletter_queue and kind == "direct":
                text = UNDELIVERABLE_FMT.format(exchange=exchange, routing_key=routing_key)
                warnings.warn(text, UndeliverableWarning, stacklevel=2)
                ids = enqueue(self.deadletter_queue)
        else:
            ids = enqueue(routing_key)
        if delay and ids and headers.get("id"):
            eta.remember(self.url, headers["id"], ids, delay)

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

    # ------------------------------------------------------------ consuming

    @property
    def active_queues(self) -> list[str]:
        return list(dict.fromkeys(each.queue for each in list(self._receivers.values())))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any
    ) -> None:
        warn_of_arguments("consumer", options.get("arguments"))
        self._receivers[consumer_tag] = _Receiver(queue, bool(no_ack), callback)
        self._start_consumers()

    def _start_consumers(self) -> None:
        """Start the consumers that are new, or that this process inherited."""
        consuming = self._consuming.get()
        for tag, receiver in list(self._receivers.items()):
            if tag not in consuming.started:
                self._queues.start_consuming(receiver.queue)
                self._leaser(receiver.no_ack)
                consuming.started.add(tag)
        self._update_consumers()
        if consuming.restorer is None:
            consuming.restorer = self.url.client.run(self._start_restoring)

    def _leaser(self, no_ack: bool) -> Consumer:
        leasers = self._consuming.get().leasers
        if no_ack not in leasers:
            order = partial(
                QueueOrder,
                rotates=self._options.queue_order_strategy == "round_robin",
                priority_of=self._priority_of,
            )
            url, wake = self.url, self.connection.wake
            leasers[no_ack] = Consumer(
                url.client,
                wake,
                url.lease,
                uses_keeper=not no_ack,
                order=order,
                app=self.connection.framework,
            )
        return leasers[no_ack]

    def _priority_of(self, task: LeasedTask) -> int:
        with suppress(ValueError):
            if stored := unwrap("kombu", task.payload):
                message = msgspec.json.decode(stored, type=_Urgency)
                if not message.headers.eta:  # A task with an ETA must not wait for a backlog.
                    return self._options.cluster_priority(message.properties.priority)
        return 0

    async def _start_restoring(self, client: AsyncClient) -> BindingRestorer:
        return BindingRestorer(client, self._consumed_bindings)

    def _consumed_bindings(self) -> list[Binding]:
        return [x for queue in self.active_queues for x in self._queues.durable_bindings(queue)]

    def basic_cancel(self, consumer_tag: str) -> None:
        receiver = self._receivers.pop(consumer_tag, None)
        self._consuming.get().started.discard(consumer_tag)
        self._update_consumers()
        if receiver and receiver.queue not in self.active_queues:
            self._queues.stop_consuming(receiver.queue)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        if prefetch_size:
            warn_ignored("prefetch_size", "set prefetch_count instead")
        self.qos.prefetch_count = prefetch_count
        self._update_consumers()

    def _update_consumers(self) -> None:
        """Make the leasers follow the queues of the consumers that run in this process."""
        consuming = self._consuming.get()
        running = [x for tag, x in list(self._receivers.items()) if tag in consuming.started]
        callbacks: dict[tuple[str, bool], list[Any]] = {}
        for receiver in running:
            key = (self._queues.name(receiver.queue), receiver.no_ack)
            callbacks.setdefault(key, []).append(receiver.callback)
        consuming.callbacks = callbacks
        for no_ack, leaser in list(consuming.leasers.items()):
            queues = list(dict.fromkeys(x.queue for x in running if x.no_ack == no_ack))
            if self._options.queue_order_strategy == "sorted":
                queues.sort()
            is_shared = not all(map(self._queues.is_subscription, queues))
            leaser.follow(
                [self._queues.name(queue) for queue in queues],
                None if no_ack else self.qos.prefetch_count or None,
                untaken_seconds=_UNTAKEN_SECONDS if is_shared else None,
            )

    @property
    def has_subscription(self) -> bool:
        return any(map(self._queues.is_subscription, self.active_queues))

    def drain_events(self, timeout: float | None = None, callback: Any = None) -> None:
        self.connection.drain_events(self.connection, timeout=timeout)

    def deliver(self) -> bool:
        """Pass one buffered message to its consumer, and return whether there was one."""
        consuming = self._consuming.get()
        if len(consuming.started) < len(self._receivers):
            self._start_consumers()
        for no_ack, leaser in list(consuming.leasers.items()):
            while task := leaser.take():
                waiting = consuming.callbacks.get((task.queue, no_ack))
                if not waiting:
                    leaser.requeue(task.token)
                elif message := self._message(task, no_ack):
                    if len(consuming.leasers) > 1:  # The other one goes first next time.
                        consuming.leasers = {not no_ack: self._leaser(not no_ack), no_ack: leaser}
                    waiting[task.token % len(waiting)](message)
                    return True
        return False

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        self._queues.start_polling(queue)
        task = self._leaser(bool(no_ack)).fetch(self._queues.name(queue))
        return task and self._message(task, bool(no_ack))

    def _message(self, task: LeasedTask, no_ack: bool) -> Any:
        leaser = self._leaser(no_ack)
        try:
            if (stored := unwrap("kombu", task.payload)) is None:
                return leaser.pass_on(task)
            raw = loads(stored)
            raw["properties"]["delivery_tag"] = task.token
            raw["properties"]["delivery_info"]["redelivered"] = task.attempt > 1
            if task.attempt > 1:
                raw["headers"]["redelivered"] = True
            message = self.Message(raw, channel=self)
        except (ValueError, LookupError, TypeError) as error:
            return leaser.reject(task.token, f"not a valid kombu message: {error}")
        if name := message.headers.get("task"):  # `outcomes` calls this when the task has run.
            without_payload = msgspec.structs.replace(task, payload=b"")
            cast(Any, message).report_run = partial(leaser.report_run, without_payload, name)
        if no_ack:
            leaser.ack(task.token)
        else:
            self._consuming.get().unacked[task.token] = None
        return message

    # ------------------------------------------------------------ settling

    @property
    def unacked_count(self) -> int:
        return len(self._consuming.get().unacked)

    def _settles_here(self, delivery_tag: int) -> bool:
        """Stop tracking a message, and return False if it was received before a fork."""
        own = self._consuming.get()
        is_inherited = any(
            x is not own and delivery_tag in x.unacked for x in self._consuming.all()
        )
        own.unacked.pop(delivery_tag, None)
        return not is_inherited

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        if multiple:
            for tag in list(self._consuming.get().unacked):
                if tag < delivery_tag or not delivery_tag:
                    self.basic_ack(tag)
        if self._settles_here(delivery_tag):
            self._leaser(False).ack(delivery_tag)
        else:
            self.url.client.ack_many([AckItem(delivery_tag)])

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        reason = _REQUEUED if requeue else _REJECTED
        if not self._settles_here(delivery_tag):
            self.url.client.fail_many([FailItem(delivery_tag, reason, 0, is_final=not requeue)])
        elif requeue:
            self._leaser(False).fail(delivery_tag, reason)  # A failure sets `redelivered`.
        else:
            self._leaser(False).reject(delivery_tag, reason)

    def basic_recover(self, requeue: bool = False) -> None:
        if not requeue:
            raise NotImplementedError("raftq supports only recover(requeue=True)")
        for tag in list(self._consuming.get().unacked):
            self.basic_reject(tag, requeue=True)

    def close(self) -> None:
        consuming, queues = self._consuming.get(), self.active_queues
        self._receivers.clear()
        if consuming.restorer is not None:
            consuming.restorer.stop()
        for leaser in consuming.leasers.values():
            leaser.close()
        for queue in queues:
            self._queues.stop_consuming(queue)
        super().close()
