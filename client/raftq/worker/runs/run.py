"""One run of a task, and what its handler's end means."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias
from uuid import UUID

from msgspec import structs

from raftq.client.methods.leases import error_text
from raftq.protocol import limits
from raftq.protocol.commands import AckItem, FailItem
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask
from raftq.worker.errors import DoNotRetry, RetryLater, RunFailed, UnstorableResult
from raftq.worker.errors.remote_error import RemoteError, type_name
from raftq.worker.runs.outcomes import GiveBack
from raftq.worker.tasks.drafts import in_parts
from raftq.worker.tasks.retry_rules import ALWAYS, RetryRules

_log = logging.getLogger(__name__)
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The one that goes on while a process is frozen or the machine sleeps, and that all processes of a
machine share."""


def machine_seconds() -> float:
    """Return the time by which leases are measured here; see `Run.held_until`."""
    return time.clock_gettime(_CLOCK)


def cluster_decides(_attempt: int) -> None:
    """Ask for no pause: that of the task or its queue counts."""


def _tell_nobody(_progress: bytes) -> None:
    """Nobody listens to a run that no worker holds."""


def _lend_nothing(_ids: Sequence[UUID]) -> None:
    """Nobody counts a run that no worker holds."""


@dataclass(slots=True, eq=False)
class Run:
    """One run of a task, as its handler sees it.

    `token` is the fencing token: hand it to stores that can refuse a smaller one.
    """

    task_id: bytes
    queue: str
    token: int
    attempt: int
    payload: bytes
    lost: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the lease was lost: whatever the handler still does will not be recorded."""
    is_cancelled: bool = False
    """Whether it was lost because somebody cancelled the task."""
    follow_ups: list[tuple[str, NewTask]] = field(default_factory=lambda: [])
    """Queues and tasks to be enqueued with the ack."""
    tell: Callable[[bytes], None] = _tell_nobody
    """Called with the progress of the run, on the worker's loop."""
    pause_ms: Callable[[int], int | None] = cluster_decides
    """Returns the pause after a failed attempt, in whatever way it fails, unless the failure itself
    says one."""
    wait_for: Callable[[Sequence[UUID]], None] = _lend_nothing
    """Called there with the tasks that the run waits for, and with none when it goes on."""
    name: str | None = None
    """The task's name, for the log; a handler that knows it says it."""
    held_until: float = math.inf
    """Until when the lease is held as far as this worker knows, by `machine_seconds`."""

    def check_lease(self) -> None:
        """Look at the clock immediately before the task's function is called.

        Between that and the decision to run it this process may have been frozen, and another
        worker may have run the task meanwhile.

        Raises:
            GiveBack: The lease may have run out.
        """
        if machine_seconds() > self.held_until:
            raise GiveBack("its lease may have run out before it began")

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        """Have tasks enqueued with the ack, each in its queue; safe on any thread.

        Raises:
            InvalidRequest: One ack cannot carry so many.
        """
        if len(self.follow_ups) + len(tasks) > limits.FOLLOW_UPS_MAX:
            raise InvalidRequest(
                f"a run may have {limits.FOLLOW_UPS_MAX} follow-ups; let one of them enqueue the "
                "others"
            )
        self.follow_ups += tasks

    @property
    def facts(self) -> dict[str, object]:
        """What a line of the log says about it."""
        return {
            **({"task_name": self.name} if self.name else {}),
            "task_id": str(UUID(bytes=self.task_id)),
            "queue": self.queue,
            "attempt": self.attempt,
            "token": self.token,
        }

    @classmethod
    def of(cls, lease: LeasedTask) -> "Run":
        """Return the run of a lease."""
        return cls(lease.task_id, lease.queue, lease.token, lease.attempt, lease.payload)


Handler: TypeAlias = Callable[[Run], Awaitable[bytes | None]]
"""Runs a task and returns its result; an exception is a failure."""


def success(run: Run, result: object) -> AckItem | FailItem:
    """Return what to record for a handler that returned.

    A result that the cluster would refuse is a failure of the handler: sent as it is, it would
    take every other outcome of its batch with it. It is not repeated, because the handler ran.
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
    """Return what to record for a handler that raised."""
    if isinstance(error, RunFailed):
        return FailItem(run.token, error_text(error.text), error.delay_ms, error.is_final)
    delay_ms, is_final = terms(error)
    kind = type(error).__name__
    try:
        text = f"{kind}: {error}"
    except Exception:
        text = f"{kind}: (its text cannot be shown)"
    return FailItem(run.token, error_text(text), delay_ms, is_final)


def with_pause(run: Run, failed: FailItem) -> FailItem:
    """Return a failure with the pause that follows it; None in it leaves that to the cluster."""
    if failed.delay_ms is not None or failed.is_final:
        return failed
    return structs.replace(failed, delay_ms=run.pause_ms(run.attempt))


def terms(error: BaseException, retrying: RetryRules = ALWAYS) -> tuple[int | None, bool]:
    """Return what follows from an exception for retries: (pause in ms, whether there is none).

    Args:
        error: The exception.
        retrying: What its task says of exceptions that do not speak for themselves.
    """
    if isinstance(error, RetryLater):
        return error.delay_ms, False
    return None, isinstance(error, DoNotRetry | UnstorableResult) or retrying.is_final(error)


def log_failure(run: Run, failed: FailItem) -> None:
    """Log a failure once, with its traceback; a retry that the task asked for without one."""
    error = RemoteError.parse(failed.error)
    facts = {**run.facts, "error": failed.error.removesuffix(error.traceback).rstrip()}
    if _is_kind_of(RetryLater, error.type):
        if failed.delay_ms is not None:
            facts["retry_in_seconds"] = failed.delay_ms / 1_000
        _log.info("run_retries_later", extra=facts)
        return
    if error.traceback:
        facts["exception"] = error.traceback
    _log.warning("run_failed", extra=facts)


def _is_kind_of(kind: type[Exception], name: str) -> bool:
    """Tell whether a name is that of a class or a subclass; of a child's run only text arrives."""
    return name in (type_name(kind), kind.__name__) or any(
        _is_kind_of(each, name) for each in kind.__subclasses__()
    )
