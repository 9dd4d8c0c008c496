"""One call of a step, a spawn or a wait, from the call until it returns or raises."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any, Final, TypeAlias

from msgspec import Struct

from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.protocol.commands import WaitItem
from raftq.protocol.options import NewTask
from raftq.protocol.steps import RecordedStep


class DurableOperation(Struct, eq=False):
    """The state of one call of a step, a spawn or a wait, until it returns or raises."""

    name: str
    note: Note
    """What is stored with its record, for later replays."""
    token: int
    """The fencing token of the run that called it, comparable within one task or Raft group."""
    enclosing_step: DurableOperation | None
    """The step whose function called it."""
    loaded_record: StepRecord | None
    """Its recorded outcome, or None if it is new."""
    failed_tries: list[StepRecord]
    """The failed tries that its own `max_attempts` has used up in earlier runs."""
    failure_count_at_call: int
    """How many failures the task had received when it made the call."""
    position: int = 0
    """The position of its outcome, or 0 while it has none."""
    new_record: RecordedStep | None = None
    """The value that it has recorded in this run."""
    wait: WaitItem | None = None
    """What it suspends the task for."""
    signal_type: str = ""
    """A description of the value that the wait expects."""
    asyncio_task: asyncio.Task[Any] | None = None
    """The asyncio task that awaits it, or None for a blocking call."""
    is_first_cancelled_by_timer: bool = False
    """Whether a timer or I/O cancelled it, and not another outcome. If a timeout cancels several
    operations, only the first of them to end has this flag."""
    is_running: bool = False
    """Whether it is a step or a spawn that has started."""
    has_timeout: bool = False
    began_at: float = 0.0
    ended_at: float = 0.0
    """When a new operation ran, by `time.monotonic`. Each is 0 until it is known."""
    follow_ups: list[tuple[str, NewTask]] = []
    """The tasks to enqueue when it is recorded."""
    older_records_ahead_at_call: Sequence[StepRecord] = ()
    """For a new operation, the records of older code that lay ahead when it was called."""
    sent_signals: dict[object, int] = {}
    """Counts the signals that this call of its function has sent, for their idempotency keys."""
    resolve_interruption: SettleTransaction | None = None
    """For a new SQL step, finds out whether it has committed, if it is interrupted."""

    @property
    def is_new(self) -> bool:
        """Whether no earlier run has recorded its outcome, so that it must really run."""
        return self.loaded_record is None

    @property
    def is_nested(self) -> bool:
        """Whether it was called by the function of another step."""
        return self.enclosing_step is not None

    @property
    def has_started(self) -> bool:
        """Whether it has started to do its work in this run, which a replayed one never does."""
        return self.began_at != 0

    @property
    def order(self) -> tuple[int, int]:
        """The key that sorts operations in the order in which they must return to the task.

        It is (position, 0), except that a replayed cancellation sorts directly after the outcome
        that the task had received before it.
        """
        return (self.position, 0) if self.loaded_record is None else self.loaded_record.order


Outcome: TypeAlias = RecordedStep | BaseException
"""How an operation has ended: with a recorded step, or with the exception to raise in the task."""
Perform: TypeAlias = Callable[[DurableOperation], Awaitable[Outcome]]
"""Carries out a new operation. It returns the exception of a step's function, but raises
raftq's own errors."""
SettleTransaction: TypeAlias = Callable[[DurableOperation], Awaitable[None]]

running_step: Final[ContextVar[DurableOperation | None]] = ContextVar("raftq_step", default=None)
"""The step whose function is running."""
