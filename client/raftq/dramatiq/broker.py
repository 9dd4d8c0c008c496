"""The Dramatiq broker."""

import logging
import os
import threading
import time
from collections.abc import Generator, Iterable, Sequence
from typing import Any, cast

import dramatiq
from dramatiq import Message, MessageProxy

from raftq.app.errors.frozen import add_note, contextmanager
from raftq.app.errors.remote_error import RemoteError
from raftq.client.arguments.iterables import listed
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.follow_ups import enqueue_follow_up
from raftq.client.consuming.foreign import unwrap, wrap
from raftq.client.consuming.isolation import Isolation
from raftq.dramatiq.failures import (
    collecting_failures,
    is_continuing,
    reporting_failure,
    until_continued,
)
from raftq.protocol.replies import LeasedTask

RETRY_SECONDS = 30
_log = logging.getLogger(__name__)


class RaftqBroker(dramatiq.Broker):
    """A Dramatiq broker in which each message is a task that is leased until it is acknowledged.

    Delayed messages wait in the cluster, not in a worker's memory.

    Example:
        dramatiq.set_broker(RaftqBroker("raftq://n1:7601,n2:7601,n3:7601"))

    Args:
        url: `raftq://:TOKEN@HOST:PORT,HOST:PORT/PREFIX?tls_ca=FILE&timeout=30s&lease=30s`, in which
            every part is optional. Defaults to `RAFTQ_ADDRESSES`.
        middleware: Defaults to Dramatiq's default middleware.
    """

    def __init__(
        self, url: str = "", *, middleware: list[dramatiq.Middleware] | None = None
    ) -> None:
        self._isolations: dict[int, Isolation] = {}
        """By process id, because the leases of a parent mean nothing in a forked child."""
        self._worker_threads: int | None = None
        self._is_stopping = False
        self._has_warned_of_priority = False
        super().__init__(None if middleware is None else listed("middleware", middleware))
        self.url = ClusterUrl.parse(url)

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = None
            self.emit_after("declare_queue", queue_name)

    def enqueue(self, message: Message[Any], *, delay: int | None = None) -> Message[Any]:
        self.emit_before("enqueue", message, delay)
        if "broker_priority" in message.options and not self._has_warned_of_priority:
            self._has_warned_of_priority = True
            _log.warning("broker_priority has no effect on raftq; use a separate queue instead")
        # The retry of a message that an operator has moved stays in the new queue.
        source: object = message
        queue_name = source.consumer.queue if isinstance(source, _Delivery) else message.queue_name
        with reporting_failure():
            payload = wrap("dramatiq", message.actor_name, message.encode())
            send = self._send_follow_up if is_continuing() else self.url.client.enqueue
            send(self.url.name(queue_name), payload, delay=max(delay or 0, 0) / 1_000)
        self.emit_after("enqueue", message, delay)
        return message

    def _send_follow_up(self, queue: str, payload: bytes, *, delay: float) -> None:
        client = self.url.client
        task_id, due_at = client.new_id(), time.monotonic() + delay

        async def send(each: AsyncClient) -> None:
            delay_left = max(due_at - time.monotonic(), 0)
            await enqueue_follow_up(each, queue, payload, id=task_id, delay=delay_left)

        until_continued(lambda: client.run(send))

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Also record how many messages a worker can run at a time, and whether it is stopping."""
        if signal == "worker_boot":
            self._isolations[os.getpid()] = Isolation()
            self._worker_threads = args[0].worker_threads
            self._is_stopping = False
        elif signal == "worker_shutdown":
            self._is_stopping = True
        elif signal == "process_message" and isinstance(args[0], _Delivery):
            args[0].started_at = time.monotonic()
        with _as_sent(args):
            super().emit_before(signal, *args, **kwargs)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Also detect that a result, a retry, a callback or the next message was not stored.

        Dramatiq only logs this. We fail the attempt instead of acknowledging the message.
        """
        if signal in ("process_message", "skip_message") and isinstance(args[0], _Delivery):
            with _as_sent(args), collecting_failures(lambda: self._is_stopping) as failures:
                super().emit_after(signal, *args, **kwargs)
            args[0].record(kwargs.get("exception"), failures)
        else:
            with _as_sent(args):
                super().emit_after(signal, *args, **kwargs)

    def consume(
        self, queue_name: str, prefetch: int = 1, timeout: int = 30_000
    ) -> dramatiq.Consumer:
        isolation = self._isolations.setdefault(os.getpid(), Isolation())
        woken = threading.Event()
        leaser = Consumer(self.url.client, woken.set, self.url.lease, isolation, app="dramatiq")
        leaser.follow([self.url.name(queue_name)], prefetch, self._worker_threads)
        return _Consumer(queue_name, leaser, woken, timeout / 1_000)

    def flush(self, queue_name: str) -> None:
        self.url.client.cancel_where(queue=self.url.name(queue_name))

    def flush_all(self) -> None:
        for name in self.queues:
            self.flush(name)

    def join(self, queue_name: str, *, interval: int = 100, timeout: int | None = None) -> None:
        started_at = time.monotonic()
        while True:
            counts = self.url.client.queue(self.url.name(queue_name)).counts
            if not counts["scheduled"] + counts["ready"] + counts["leased"]:
                return
            if timeout and time.monotonic() - started_at >= timeout / 1_000:
                raise dramatiq.QueueJoinTimeout(queue_name)
            time.sleep(interval / 1_000)


class _Delivery(MessageProxy):
    def __init__(self, message: Message[Any], task: LeasedTask, consumer: _Consumer) -> None:
        super().__init__(message)
        # A worker finds the consumer by this name, and an operator may have moved the message.
        self.queue_name = consumer.queue
        self.sent_to = message.queue_name
        self.task = task
        self.token = task.token
        self.started_at: float | None = None
        self.run: tuple[float, str] | None = None
        """The seconds that the actor took and its exception, once the message was processed."""
        self.consumer = consumer
        self.is_requeued = self.is_incomplete = False
        self.reason = "failed by Dramatiq; see the worker's log"

    def record(self, error: BaseException | None, failures: Sequence[Exception]) -> None:
        """Record the actor's exception, and the calls that failed in the middleware after it."""
        if error is not None:
            self.reason = RemoteError.of(error).text
        if self.started_at is not None:
            self.run = (time.monotonic() - self.started_at, "" if error is None else self.reason)
        rejections = [each for each in failures if not isinstance(each, dramatiq.ConnectionFailed)]
        self.is_incomplete = bool(failures) and not rejections
        if rejections:
            # Another run would repeat the actor's side effects and be rejected again.
            add_note(rejections[0], "The message's result, retry or next step could not be stored.")
            self.reason = RemoteError.of(rejections[0]).text
            self.stuff_exception(error or rejections[0])
            self.fail()


@contextmanager
def _as_sent(arguments: Sequence[object]) -> Generator[None]:
    """Show middleware the queue that a moved message was sent to, which is in its result's key."""
    message = arguments[0] if arguments else None
    if not isinstance(message, _Delivery) or message.queue_name == message.sent_to:
        yield
        return
    message.queue_name = message.sent_to
    try:
        yield
    finally:
        message.queue_name = message.consumer.queue


class _Consumer(dramatiq.Consumer):
    """Keeps its leases until its last message finishes, because Dramatiq may replace it earlier."""

    def __init__(
        self, queue: str, leaser: Consumer, woken: threading.Event, wait_seconds: float
    ) -> None:
        self.queue = queue
        self._leaser = leaser
        self._woken = woken
        self._wait_seconds = wait_seconds
        self._open: set[int] = set()
        self._is_closed = False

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
            delivery = _Delivery(Message.decode(stored), task, self)
        except (ValueError, dramatiq.DecodeError) as error:
            self._leaser.reject(task.token, f"not a valid Dramatiq message: {error}")
            return None
        self._open.add(task.token)
        return delivery

    def ack(self, message: MessageProxy) -> None:
        delivery = cast(_Delivery, message)
        delivery.consumer._settle(delivery)

    def nack(self, message: MessageProxy) -> None:
        message.fail()
        self.ack(message)

    def requeue(self, messages: Iterable[MessageProxy]) -> None:
        for message in messages:
            cast(_Delivery, message).is_requeued = True
            self.ack(message)

    def _settle(self, message: _Delivery) -> None:
        if message.is_incomplete:
            self._leaser.fail(
                message.token, "its retry or next step could not be stored", RETRY_SECONDS
            )
        elif message.is_requeued:
            self._leaser.requeue(message.token)
        elif message.failed:
            self._leaser.reject(message.token, message.reason)
        else:
            self._leaser.ack(message.token)
            if message.run is not None:  # After an exception, the retry is a new message.
                self._leaser.report_run(message.task, message.actor_name, *message.run)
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
