"""The records of enqueued calls and of attempts that a test can inspect."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from raftq._aliases import released_names
from raftq.app.jobs.job import Job
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.task import Invocation, Task
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.task_limits import without_unlimited_key


@released_names("of")
@dataclass(frozen=True, slots=True)
class EnqueuedCall:
    """An enqueued task, with its arguments as a worker decodes them."""

    id: UUID
    task: Task[..., Any]
    args: tuple[object, ...]
    kwargs: Mapping[str, object]
    queue: str
    priority: int
    delay_ms: int
    attempts_max: int
    headers: Mapping[str, str]
    options: TaskOptions | None
    """The protocol options, such as keys, expiry and parents."""
    skipped: int = 0
    """The number of leading arguments that parent results have yet to fill in."""

    @classmethod
    def _of(cls, queue: str, new: NewTask, invocation: Invocation) -> EnqueuedCall:
        return cls(
            UUID(bytes=new.id),
            invocation.task,
            tuple(invocation.args),
            invocation.kwargs,
            queue,
            new.priority,
            new.delay_ms,
            new.attempts_max,
            invocation.headers,
            without_unlimited_key(new.options),
            invocation.skipped,
        )

    @property
    def name(self) -> str:
        return self.task.name

    @property
    def max_attempts(self) -> int:
        return self.attempts_max

    @property
    def arguments(self) -> dict[str, object]:
        """All arguments by name, including defaults, but without a parent result that is
        pending."""
        return self.task._arguments.named(CallArguments(self.args, self.kwargs, self.skipped))

    @property
    def job(self) -> Job[Any]:
        return self.task.job(self.id)


@dataclass(frozen=True, slots=True)
class RunRecord:
    """One attempt that a test ran, and its outcome."""

    id: UUID
    task: Task[..., Any]
    attempt: int
    state: TaskState | None
    """The task's state after the attempt, or None if the lease was lost."""
    error: BaseException | None = None
    is_forced: bool = False
    """Whether `fail_next` or `kill_worker` caused the outcome."""
    stored: bytes | None = field(default=None, repr=False)
    suspended_at: str | None = None
    """The name of the sleep or wait at which a durable task was suspended."""

    @property
    def name(self) -> str:
        return self.task.name

    @property
    def result(self) -> Any:
        """The function's return value, as a producer would receive it."""
        return self.task._decode_result(self.stored)

    @property
    def job(self) -> Job[Any]:
        return self.task.job(self.id)
