"""One attempt of a task, and the conversion of its handler's result or exception to an outcome."""

import asyncio
import logging
import math
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias
from uuid import UUID

from msgspec import structs

from raftq._aliases import released_names
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.run.unrecorded_steps import InterruptedStep, SendStartedSteps
from raftq.app.errors import (
    RetryLater,
    RunFailed,
)
from raftq.app.errors.remote_error import RemoteError, headline, type_name
from raftq.app.execution.lease_group import LeaseGroup
from raftq.app.execution.outcomes import RequeueTask, StillRunning
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.app.serialization.secrets import NO_SECRETS, SecretMask
from raftq.app.tasks.drafts import in_parts
from raftq.app.tasks.retry_rules import terms
from raftq.client.arguments.iterables import listed
from raftq.client.methods.leases import error_text
from raftq.client.transport.clock import monotonic
from raftq.protocol import limits
from raftq.protocol.commands import AckItem, FailItem
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask
from raftq.protocol.wire import lost_data

_log = logging.getLogger(__name__)
if sys.platform == "win32":
    machine_seconds = monotonic
else:
    _CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    """This clock keeps running while a process is frozen or the host sleeps, and all processes on
    a host share it."""

    def machine_seconds() -> float:
        """Return the time of the clock by which this host measures leases."""
        return time.clock_gettime(_CLOCK)


def default_retry_delay(_attempt: int) -> None:
    """Specify no retry delay, so that the backoff of the task or its queue applies."""


def _ignore(*_: object) -> None:
    """The default outside a worker."""


@released_names("group journal log_fields of", facts="_log_fields")
@dataclass(slots=True, eq=False)
class Run:
    """One attempt of a task, as a `Worker` passes it to its handler.

    Example:
        >>> async def resize(run: Run) -> bytes:
        ...     run.follow_up([("mail", NewTask(uuid4().bytes, b"resized"))])
        ...     return f"attempt {run.attempt} read {len(run.payload)} bytes".encode()

    Attributes:
        task_id: The 16 bytes of the task's UUID.
        queue: The queue from which the task was leased.
        token: The fencing token, with which a store can reject the writes of a stale attempt.
            Compare it only with tokens of the same task or Raft group.
        attempt: The number of this attempt, counted from 1.
        payload: The bytes that the producer enqueued.
        lost: Set when the lease is lost. The handler is then cancelled, and its outcome is not
            recorded.
        is_cancelled: Whether the lease was lost because the task was cancelled.
        follow_ups: The queues and tasks to enqueue with the ack. Add to them with `follow_up`.
        tell: Reports progress. Call it with bytes, on the worker's event loop.
        pause_ms: Returns the retry delay for an attempt number, unless the failure specifies one.
            The default returns None, which selects the backoff of the task or its queue.
        wait_for: Lends the slot to other tasks. Call it on the worker's event loop with the ids of
            the tasks that the handler waits for, and with no ids when it resumes.
        name: The task's name in log lines. The handler may set it.
        held_until: Until when the lease is known to be valid, by `machine_seconds`.
        secrets: Masks secret arguments in error messages. The handler may set it.
        crashes: How many earlier attempts crashed, or 0 if the cluster does not report it.
        log: The last 16 KiB from `write_log`. The history receives them if the attempt fails.
        keeps_log: Whether the history also receives them otherwise. The handler may set it.
        has_steps: Whether earlier runs have recorded durable steps or their failures.
        has_new_steps: Whether this run has recorded one, which restarts the count of attempts.
    """

    task_id: bytes
    queue: str
    token: int
    attempt: int
    payload: bytes
    lost: asyncio.Event = field(default_factory=asyncio.Event)
    is_cancelled: bool = False
    follow_ups: list[tuple[str, NewTask]] = field(default_factory=list[tuple[str, NewTask]])
    tell: Callable[[bytes], None] = _ignore
    pause_ms: Callable[[int], int | None] = default_retry_delay
    wait_for: Callable[[Sequence[UUID]], None] = _ignore
    name: str | None = None
    held_until: float = math.inf
    secrets: SecretMask = NO_SECRETS
    crashes: int = 0
    log: bytearray = field(default_factory=bytearray, repr=False)
    keeps_log: bool = False
    has_steps: bool = False
    has_new_steps: bool = False
    if TYPE_CHECKING:
        _journal: StepJournal | None = None
        """The durable steps of an App's task, once it uses any."""
        _group: LeaseGroup | None = None
        """The attempts that were leased as one batch with this one."""
    else:
        journal: StepJournal | None = field(default=None, repr=False)
        group: LeaseGroup | None = field(default=None, repr=False)
    _keeps_failures: bool = False
    """Whether the cluster records the positions, notes and failures of steps."""
    _is_final: bool = False
    """Whether the durable steps rule out a retry if this attempt fails."""
    _caller: object = field(default=None, repr=False)
    """The asyncio task, or the id of the thread, that calls an App's function."""
    _keeps_feeds: bool = False
    """Whether the cluster accepts feed items."""
    _feed_position: int = 0
    """The end of the task's feed when the lease was granted."""
    _feed: FeedBuffer | None = field(default=None, repr=False)
    """The feed entries that must be written before the outcome, once the attempt has any."""
    _watch_feed: Callable[[FeedBuffer, Callable[[int], None] | None], None] = field(
        default=_ignore, repr=False
    )
    """Starts sending `_feed`. Call it on the worker's event loop."""
    _is_check: bool = False
    """Whether the attempt only decides whether a prepared task may run."""
    _combines_waits: bool = False
    """Whether the cluster accepts `AnyWaitItem` and `end_wait`."""
    _lost_data: tuple[str, ...] = field(default=(), init=False)
    """Notices about incompletely stored values. The history receives them after any outcome."""
    _forward_lost_data: Callable[[str], None] = field(default=_ignore, repr=False)
    """In a child process, sends a new notice to the worker."""
    _unread_seconds: float = field(default=0.0, repr=False)
    """How long a durable task may wait for a missing class. Testing mode has no other workers."""
    _is_debugged: bool = field(default=False, init=False, repr=False)
    """Whether a debugger may pause the attempt, so that its steps have no timeouts."""
    _publish_tries: SendStartedSteps | None = field(default=None, repr=False)
    """In a child process, shares the steps that have begun and have no record with the worker."""
    _child_tries: Callable[[], list[InterruptedStep]] = field(
        default=list[InterruptedStep], repr=False
    )
    """In the worker, returns those steps."""

    def write_log(self, text: str) -> None:
        """Append to the attempt's log. The caller masks secrets first. This is thread-safe."""
        self.log.extend(text[-limits.ATTEMPT_LOG_BYTES_MAX :].encode(errors="replace"))
        del self.log[: -limits.ATTEMPT_LOG_BYTES_MAX]

    def _note_lost_data(self, notice: str) -> None:
        # A lock could stay held after an interrupt. Racing threads may add a notice twice instead.
        if notice not in self._lost_data and len(self._lost_data) < lost_data.NOTICES_MAX:
            self._lost_data += (notice,)
            self._forward_lost_data(notice)

    def check_lease(self) -> None:
        """Check that the lease is still valid, immediately before calling the task's function.

        This process may have been frozen since it decided to run the task, and another worker may
        have run the task meanwhile.

        Raises:
            RequeueTask: The lease may have expired. If the handler lets this propagate, the worker
                requeues the task.
        """
        if machine_seconds() > self.held_until:
            raise RequeueTask("the lease may have expired before the attempt started")

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        """Enqueue `(queue, task)` pairs atomically with the ack. This is thread-safe.

        Raises:
            InvalidRequest: One ack cannot carry that many follow-ups.
        """
        tasks = listed("tasks", tasks)
        if len(self.follow_ups) + len(tasks) > limits.FOLLOW_UPS_MAX:
            raise InvalidRequest(
                f"an attempt may have at most {limits.FOLLOW_UPS_MAX} follow-ups; let one of them "
                "enqueue the others"
            )
        self.follow_ups += tasks

    def _release(self) -> "Run":
        """Break the reference cycles of an attempt whose function has ended.

        The journal refers to the `RunControl`, which must keep only the returned run from now on.
        Code that outlives the function still finds the closed journal in its context.
        """
        if self._journal is None:
            return self
        self._journal.release()
        released = copy(self)
        released._journal = None
        return released

    @property
    def _log_fields(self) -> dict[str, object]:
        """The fields that identify this attempt in a log line."""
        return {
            **({"task_name": self.name} if self.name else {}),
            "task_id": str(UUID(bytes=self.task_id)),
            "queue": self.queue,
            "attempt": self.attempt,
            "token": self.token,
        }

    @classmethod
    def _of(cls, lease: LeasedTask) -> "Run":
        """Create the attempt for a new lease."""
        run = cls(lease.task_id, lease.queue, lease.token, lease.attempt, lease.payload)
        run.crashes = lease.crashes
        run.has_steps = lease.has_steps or lease.has_failures
        run._keeps_failures = lease.keeps_failures
        run._keeps_feeds = lease.keeps_feeds
        run._combines_waits = lease.combines_waits
        run._feed_position = lease.feed_position
        return run


Handler: TypeAlias = Callable[[Run], Awaitable[bytes | None]]
"""An async function that runs one attempt of a task.

It receives a `Run` and returns the result as bytes, or None. An exception fails the attempt, which
is retried until the task has no attempts left. Raise `RetryLater` to choose the delay, or
`DoNotRetry` to make the task dead. The handler is cancelled if its lease is lost. It must not block
the event loop, which also extends the leases.

Example:
    >>> async def shout(run: Run) -> bytes | None:
    ...     return run.payload.upper()
"""


def success(run: Run, result: object) -> AckItem | FailItem:
    """Return the outcome for a handler that returned.

    A result that the cluster would reject becomes a failure here, because it would cause its whole
    batch to be rejected. The failure is final, because the handler has already done its work.
    """
    if result is not None and not isinstance(result, bytes):
        kind = type(result).__name__
        text = f"TypeError: the handler returned {kind}, not bytes or None"
        return FailItem(run.token, text, is_final=True)
    if result is not None and len(result) > limits.RESULT_BYTES_MAX:
        return FailItem(
            run.token,
            f"PayloadTooLarge: the result has {len(result)} bytes; at most "
            f"{limits.RESULT_BYTES_MAX} are kept: store it elsewhere and return a reference",
            is_final=True,
        )
    return AckItem(run.token, result, in_parts(run.follow_ups) if run.follow_ups else [])


def failure(run: Run, error: BaseException) -> FailItem:
    """Return the outcome for a handler that raised."""
    if isinstance(error, StillRunning) and error.is_crash:
        return FailItem(run.token, error_text(error.text), is_crash=True)
    if isinstance(error, RunFailed):
        return FailItem(run.token, error_text(error.text), error.delay_ms, error.is_final)
    delay_ms, is_final = terms(error)
    shown, message = headline(error)
    text = f"{type(shown).__name__}: {run.secrets.text(message)}"
    return FailItem(run.token, error_text(text), delay_ms, is_final)


def with_retry_delay(run: Run, failed: FailItem) -> FailItem:
    """Add the retry delay to a failure. A delay of None leaves the choice to the cluster."""
    if failed.delay_ms is not None or failed.is_final:
        return failed
    return structs.replace(failed, delay_ms=run.pause_ms(1 if run.has_new_steps else run.attempt))


def log_failure(run: Run, failed: FailItem) -> None:
    """Log a failure with its traceback, or without one if the task asked for the retry."""
    error = RemoteError.parse(failed.error)
    fields = {**run._log_fields, "error": failed.error.removesuffix(error.traceback).rstrip()}
    if is_kind_of(RetryLater, error.type):
        if failed.delay_ms is not None:
            fields["retry_in_seconds"] = failed.delay_ms / 1_000
        _log.info("run_retries_later", extra=fields)
        return
    if error.traceback:
        fields["exception"] = error.traceback
    _log.warning("run_failed", extra=fields)


def is_kind_of(kind: type[Exception], name: str) -> bool:
    """Return whether `name` is that of `kind` or a subclass. A child process only sends names."""
    return name in (type_name(kind), kind.__name__) or any(
        is_kind_of(subclass, name) for subclass in kind.__subclasses__()
    )
