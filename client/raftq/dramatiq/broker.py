"""The broker: a message is a task, leased until it is acknowledged, and delayed by the cluster."""

import threading
import time
from collections.abc import Iterable
from typing import Any, cast

import dramatiq
from dramatiq import Message, MessageProxy

from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.foreign import unwrap, wrap
from raftq.dramatiq.outages import noting_outage, outages
from raftq.worker.errors.remote_error import RemoteError

AGAIN_SECONDS = 30


class RaftqBroker(dramatiq.Broker):
    """Implements what Dramatiq documents for a broker.

    Args:
        url: Like `raftq://n1:7601,n2:7601,n3:7601`; without it `RAFTQ_ADDRESSES` counts.
        middleware: Dramatiq's defaults unless given.
    """

    def __init__(
        self, url: str = "", *, middleware: list[dramatiq.Middleware] | None = None
    ) -> None:
        super().__init__(middleware)
        self.url = ClusterUrl.parse(url)

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = None
            self.emit_after("declare_queue", queue_name)

    def enqueue(self, message: Message[Any], *, delay: int | None = None) -> Message[Any]:
        self.emit_before("enqueue", message, delay)
        payload = wrap("dramatiq", message.actor_name, message.encode())
        with noting_outage():
            queue = self.url.name(message.queue_name)
            self.url.client.enqueue(queue, payload, delay=max(delay or 0, 0) / 1_000)
        self.emit_after("enqueue", message, delay)
        return message

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Also note what Dramatiq only logs: that a retry or a next step was not stored.

        Such a message fails an attempt in place of its acknowledgement.
        """
        before = outages.get()
        super().emit_after(signal, *args, **kwargs)
        if signal == "process_message" and isinstance(message := args[0], _Delivery):
            message.is_incomplete |= outages.get() > before
            if error := kwargs.get("exception"):
                message.reason = RemoteError.of(error).text

    def consume(
        self, queue_name: str, prefetch: int = 1, timeout: int = 30_000
    ) -> dramatiq.Consumer:
        return _Consumer(self.url, queue_name, prefetch, timeout / 1_000)

    def flush(self, queue_name: str) -> None:
        self.url.client.cancel_where(queue=self.url.name(queue_name))

    def flush_all(self) -> None:
        for name in self.queues:
            self.flush(name)

    def join(self, queue_name: str, *, interval: int = 100, timeout: int | None = None) -> None:
        began = time.monotonic()
        while True:
            counts = self.url.client.queue(self.url.name(queue_name)).counts
            if not counts["scheduled"] + counts["ready"] + counts["leased"]:
                return
            if timeout and time.monotonic() - began >= timeout / 1_000:
                raise dramatiq.QueueJoinTimeout(queue_name)
            time.sleep(interval / 1_000)


class _Delivery(MessageProxy):
    def __init__(self, message: Message[Any], token: int, consumer: "_Consumer") -> None:
        super().__init__(message)
        self.token = token
        self.consumer = consumer
        self.is_given_back = self.is_incomplete = False
        self.reason = "failed by Dramatiq; the worker's log says why"


class _Consumer(dramatiq.Consumer):
    """Dramatiq may replace one while its messages run, so it lives until the last has ended."""

    def __init__(self, url: ClusterUrl, queue: str, prefetch: int, wait_seconds: float) -> None:
        self._wait_seconds = wait_seconds
        self._woken = threading.Event()
        self._open: set[int] = set()
        self._is_closed = False
        self._leaser = Consumer(url.client, self._woken.set, url.lease)
        self._leaser.follow([url.name(queue)], prefetch)

    def __next__(self) -> MessageProxy | None:
        self._woken.clear()
        task = self._leaser.take()
        if task is None and self._woken.wait(self._wait_seconds):
            task = self._leaser.take()
        if task is None:
            return None
        try:
            if (stored := unwrap("dramatiq", task.payload)) is None:
                self._leaser.pass_on(task)
                return None
            delivery = _Delivery(Message.decode(stored), task.token, self)
        except (ValueError, dramatiq.DecodeError) as error:
            self._leaser.reject(task.token, f"no message of Dramatiq: {error}")
            return None
        self._open.add(task.token)
        return delivery

    def ack(self, message: MessageProxy) -> None:
        delivery = cast(_Delivery, message)
        delivery.consumer._end(delivery)

    def nack(self, message: MessageProxy) -> None:
        message.fail()
        self.ack(message)

    def requeue(self, messages: Iterable[MessageProxy]) -> None:
        for message in messages:
            cast(_Delivery, message).is_given_back = True
            self.ack(message)

    def _end(self, message: _Delivery) -> None:
        if message.is_incomplete:
            self._leaser.fail(message.token, "what follows it could not be stored", AGAIN_SECONDS)
        elif message.is_given_back:
            self._leaser.requeue(message.token)
        elif message.failed:
            self._leaser.reject(message.token, message.reason)
        else:
            self._leaser.ack(message.token)
        self._open.discard(message.token)
        if self._is_closed and not self._open:
            self._leaser.close()

    def close(self) -> None:
        self._is_closed = True
        self._leaser.follow([], None)
        if self._open:
            self._leaser.flush()
        else:
            self._leaser.close()
