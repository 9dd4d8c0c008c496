"""The interface through which a running task reaches its worker."""

from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final, Protocol
from uuid import UUID

from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.protocol.options import NewTask

WAITS_FOR_GROUP: Final = UUID(int=0)
"""Takes the place of a task's id in `wait_for` while an attempt waits for its Raft group."""
WAITS_FOR_CAPACITY: Final = UUID(int=1)
"""The same while the leader rejects its write. Other tasks must run to free that capacity."""


class RunControl(Protocol):
    """The mutable state of one attempt, as executors implement it. All members are thread-safe."""

    @property
    def deadline(self) -> float | None:
        """The `time.monotonic` time at which the attempt is stopped, or None without a limit."""
        ...

    @property
    def is_lost(self) -> bool: ...

    @property
    def is_cancelled(self) -> bool: ...

    @property
    def is_unwanted(self) -> bool:
        """Whether the worker is about to interrupt the attempt and discard its outcome."""
        ...

    def extend(self, seconds: float) -> None:
        """Move the deadline to `seconds` from now, without blocking."""
        ...

    def tell(self, progress: bytes) -> None:
        """Report progress to the cluster, without blocking."""
        ...

    def send_feed(self, buffer: FeedBuffer) -> None:
        """Send the attempt's new feed entries soon, and before its outcome, without blocking."""
        ...

    def wait_for(self, ids: Sequence[UUID]) -> None:
        """Report that the attempt waits for these tasks. An empty list reports the end of one
        wait."""
        ...

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        """Add (queue, task) pairs to the ack, or raise InvalidRequest if there are too many."""
        ...


class RunningStep(Protocol):
    sent_signals: dict[object, int]


class Running(Protocol):
    """The part of `Context` that jobs and placement need."""

    @property
    def _control(self) -> RunControl: ...
    @property
    def app(self) -> Any: ...
    @property
    def task_id(self) -> UUID: ...
    @property
    def name(self) -> str: ...
    @property
    def queue(self) -> str: ...
    @property
    def token(self) -> int: ...
    @property
    def idempotency_key(self) -> str: ...
    @property
    def _running_step(self) -> RunningStep | None: ...
    def _note_duplicate_signal(
        self, step: Any, task: UUID, name: str, is_certain: bool
    ) -> None: ...
    def _note_enqueue(self) -> None: ...
    def _note_lost_data(self, text: str) -> None: ...


current_run: Final[ContextVar[Running | None]] = ContextVar("raftq_run", default=None)
item_lost_data: Final[ContextVar[list[str] | None]] = ContextVar("raftq_item", default=None)
"""Collects the notices about the result of one batch item, which do not concern the others."""
_NOTHING_TO_REPORT: Final = nullcontext()


def waiting_for(ids: Sequence[UUID]) -> AbstractContextManager[None]:
    """If a task is running, report to its worker that it is waiting for other tasks."""
    run = current_run.get()
    return _NOTHING_TO_REPORT if run is None else _reported_wait(run, ids)


@contextmanager
def _reported_wait(run: Running, ids: Sequence[UUID]) -> Generator[None]:
    run._control.wait_for(ids)
    try:
        yield
    finally:
        run._control.wait_for(())
