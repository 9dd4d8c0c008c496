"""Looks inside exception groups, such as those that `asyncio.TaskGroup` raises."""

from collections.abc import Iterator
from typing import Final, cast

from raftq.app.errors import (
    DoNotRetry,
    InvalidStep,
    RetryLater,
    TaskFailed,
    UnstorableResult,
    WaitTimeout,
)

FINAL_ERRORS: Final = (DoNotRetry, UnstorableResult, InvalidStep, WaitTimeout)
"""The exceptions that make a task dead under any retry rules."""


def paths(error: BaseException) -> Iterator[tuple[BaseException, ...]]:
    """Yield each exception that is not a group, followed by the groups that contain it."""
    if not isinstance(error, BaseExceptionGroup):
        yield (error,)
        return
    group = cast("BaseExceptionGroup[BaseException]", error)
    for member in group.exceptions:
        for path in paths(member):
            yield (*path, group)


def leaves(error: BaseException) -> list[BaseException]:
    return [path[0] for path in paths(error)]


def representative(error: BaseException) -> BaseException:
    """Return the exception whose type and message are recorded for `error`.

    Only the recorded type is left when a batch is split, when a failure is logged and when a dead
    task's wait is restarted. A group is therefore recorded as the exception of raftq that decides
    its outcome, if there is one.
    """
    members = leaves(error)
    for member in members:
        if isinstance(member, FINAL_ERRORS):
            return member
    for kind in (RetryLater, TaskFailed):
        if all(isinstance(member, kind) for member in members):
            return members[0]
    return error
