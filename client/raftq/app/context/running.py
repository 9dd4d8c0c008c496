"""`current()`, and the block in which an executor makes a context the current one."""

from contextvars import Token
from typing import cast

from raftq.app.context.context import Context
from raftq.app.errors import NotRunning
from raftq.app.jobs.run_control import Running, current_run


def current() -> Context:
    """Return the context of the running task.

    Example:
        >>> @app.task(max_attempts=1)
        ... def report() -> str:
        ...     run = current()
        ...     return f"{run.attempt} of {run.max_attempts}, last: {run.is_last_attempt}"
        >>> _ = report.enqueue()
        >>> testing.run_one().result
        '1 of 1, last: True'

    Raises:
        NotRunning: No task is running, as in a direct call or in a thread that the task started.
    """
    context = current_run.get()
    if context is None:
        raise NotRunning("no task is running; current() only works in a task that a worker runs")
    return cast(Context, context)


class running_as:  # A class costs half as much as `@contextmanager`.
    """Make a context current for the duration of a `with` block."""

    __slots__ = ("_before", "_context")

    def __init__(self, context: Context) -> None:
        self._context = context

    def __enter__(self) -> None:
        self._before: Token[Running | None] = current_run.set(self._context)

    def __exit__(self, *_: object) -> None:
        current_run.reset(self._before)
