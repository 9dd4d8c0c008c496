"""How a Celery worker sends the messages that accepted work depends on.

A continuation is sent as a follow-up, which passes the quotas. Celery would drop it after an error,
so every request on its way waits through an outage, including connecting and declaring its queue.
The worker's events and remote-control messages are follow-ups too, because the loop that receives
tasks sends them, but they do not wait. This module must be importable without Celery.
"""

import logging
import mmap
import os
import struct
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, Concatenate, Final, ParamSpec, Protocol, TypeVar, cast

from raftq.celery.queues import MAILBOX_SUFFIX
from raftq.client.arguments.times import seconds
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.follow_ups import is_rejected_as_new_task
from raftq.client.consuming.outages import OUTAGE, until_done
from raftq.protocol.errors import RaftqError


class _HasUrl(Protocol):
    url: ClusterUrl


P = ParamSpec("P")
S = TypeVar("S", bound=_HasUrl)
T = TypeVar("T")
is_continuation: Final = ContextVar("raftq_is_continuation", default=False)
"""Whether Celery is sending a continuation on this thread."""
SENT_EVENT: Final = "task.sent"
"""The routing key of an optional event. If it fails, Celery treats its task as not sent."""
_TIME: Final = struct.Struct("d")
_log = logging.getLogger(__name__)


class _Worker:
    """The state of the worker in this process or its parent. Forked children share its memory."""

    def __init__(self, event_exchange: str) -> None:
        self.event_exchange = event_exchange
        self.main_thread = (os.getpid(), threading.get_ident())
        self._shutdown_time = mmap.mmap(-1, _TIME.size)

    def begin_shutdown(self) -> None:
        if not self.seconds_since_shutdown():
            _TIME.pack_into(self._shutdown_time, 0, time.monotonic())

    def seconds_since_shutdown(self) -> float:
        began_at: float = _TIME.unpack_from(self._shutdown_time)[0]
        return time.monotonic() - began_at if began_at else 0.0


_worker: _Worker | None = None


def start_worker(event_exchange: str) -> None:
    global _worker
    _worker = _Worker(event_exchange)


def begin_shutdown() -> None:
    if _worker is not None:
        _worker.begin_shutdown()


def is_shutdown_overdue(url: ClusterUrl) -> bool:
    return _worker is not None and _worker.seconds_since_shutdown() > seconds(url.timeout)


def is_main_thread_of_worker() -> bool:
    return _worker is not None and _worker.main_thread == (os.getpid(), threading.get_ident())


def is_follow_up(exchange: str) -> bool:
    """Return whether the message that this thread is sending to an exchange is a follow-up."""
    if is_continuation.get():
        return True
    if _worker is None:
        return False
    return exchange == _worker.event_exchange or exchange.endswith(MAILBOX_SUFFIX)


def waits_in_continuation(method: Callable[Concatenate[S, P], T]) -> Callable[Concatenate[S, P], T]:
    """Decorate an idempotent method that kombu may call while it sends a continuation."""

    @wraps(method)
    def waiting(self: S, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if not is_continuation.get():
            return method(self, *args, **kwargs)
        return until_sent(self.url, lambda: method(self, *args, **kwargs))

    return waiting


def until_sent(url: ClusterUrl, call: Callable[[], T]) -> T:
    """Retry a request of a continuation while the cluster is unavailable or full.

    A warm shutdown ends the wait only if the running task can be requeued.

    Raises:
        Reject: The worker is shutting down. Celery requeues the task, unless it has acked it.
        UnavailableError: The continuation counts as a new task, and the cluster rejects those.
    """
    from celery import current_app
    from celery.exceptions import Reject, SoftTimeLimitExceeded
    from celery.worker import state

    task = cast(Any, current_app).current_worker_task
    can_requeue = task is not None and task.acks_late

    def gives_up(error: RaftqError) -> bool:
        exit_status: Any = state.should_terminate  # A cold shutdown sets it, possibly to 0.
        is_cold = exit_status is not None and exit_status is not False
        is_overdue = can_requeue and is_shutdown_overdue(url)
        return is_cold or is_overdue or is_rejected_as_new_task(error)

    while True:
        try:
            return until_done(call, gives_up=gives_up)
        except SoftTimeLimitExceeded:
            continue  # The limit is meant for the task's own code, which has finished.
        except OUTAGE as error:
            if is_rejected_as_new_task(error):
                raise
            reason = (
                "the worker is shutting down, and could not send a task's retry or next task; "
                f"that task runs again only if it has acks_late: {error}"
            )
            _log.error("%s", reason)
            raise Reject(reason, requeue=True) from None
