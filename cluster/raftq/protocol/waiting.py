"""What a suspended durable task waits for.

Programs see such a task as `scheduled`, because released clients know no other state for it. A
reply therefore keeps that state and adds a `wait`, and people see the task as `waiting`.
"""

from typing import Final, Protocol, TypeVar, overload
from uuid import UUID

from msgspec import Struct

from raftq.protocol.fields import ShownState, TimeOf
from raftq.protocol.steps import CLASS_PREFIX, NEEDS_PREFIX

State_co = TypeVar("State_co", covariant=True)


class TaskWait(Struct, array_like=True, frozen=True, gc=False):
    """What a waiting task waits for. Without signals and tasks, it only waits for `until_ms`."""

    step: str
    signals: list[str]
    """Any one of these signals ends the wait."""
    tasks: int
    """The number of tasks in the wait, including those that have finished."""
    until_ms: int | None
    """The end of a sleep, or the timeout of another wait if it has one."""
    is_first: bool = False
    """Whether the earliest of the signals and tasks ends the wait."""
    is_backoff: bool = False
    """Whether this is the delay before the failed `step` is tried again."""

    until = TimeOf("until_ms")

    @property
    def text(self) -> str:
        """A description for people, such as `signal approved`, `3 tasks` or `sleep`."""
        if self.is_backoff and self.step.startswith(NEEDS_PREFIX):
            return f"newer code ({self.step.removeprefix(NEEDS_PREFIX)})"
        parts = [f"signal {' or '.join(self.signals)}"] if self.signals else []
        if self.tasks == 1:
            parts.append("1 task")
        elif self.tasks:
            parts.append(f"{'one of ' if self.is_first else ''}{self.tasks:,} tasks")
        return " or ".join(parts) or (f"retry of step {self.step}" if self.is_backoff else "sleep")


CLASS_ADVICE: Final = (
    "start a worker that has that class, or an alias under its name; otherwise the task is dead "
    "after the workers' --unread"
)


def code_advice(task_id: bytes, code: str) -> str:
    """Return the remedy for a task that waits for newer code."""
    if code.startswith(CLASS_PREFIX):
        return CLASS_ADVICE
    release = f"`raftq task release {UUID(bytes=task_id)}`, which may repeat work"
    return f"start a worker with that code, or let older code continue the task with {release}"


class _WithState(Protocol[State_co]):
    @property
    def state(self) -> State_co: ...
    @property
    def wait(self) -> TaskWait | None: ...


class ShownStateOf:
    """Presents a reply's `state` as people see it, which is `waiting` if it has a `wait`."""

    @overload
    def __get__(self, reply: _WithState[str], kind: object = None) -> ShownState: ...
    @overload
    def __get__(self, reply: _WithState[str | None], kind: object = None) -> ShownState | None: ...
    def __get__(self, reply: _WithState[str | None], kind: object = None) -> ShownState | None:
        if reply.wait is not None:
            return ShownState.WAITING
        return None if reply.state is None else ShownState(reply.state)


def with_waiting(counts: dict[str, int], waiting: int) -> dict[str, int]:
    """Return counts by state in which the waiting tasks are no longer among the scheduled ones."""
    scheduled = counts.get(ShownState.SCHEDULED.value, 0) - waiting
    return {**counts, ShownState.SCHEDULED.value: scheduled, ShownState.WAITING.value: waiting}
