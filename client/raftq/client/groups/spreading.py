"""Sends new spread tasks to a group, and gives up early on a group that is down.

The caller may then make new ids for another group, but only if this one has certainly created
nothing. After an unknown outcome, the tasks stay with their group, so that none exists twice.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import Final

from raftq.client.groups.directory import Directory, RaftGroup
from raftq.protocol.errors import (
    Conflict,
    ErrorReason,
    OutcomeUnknown,
    QueueFull,
    RateLimited,
    UnavailableError,
)
from raftq.protocol.replies import EnqueuedTask

_Send = Callable[[float | None], Awaitable[list[EnqueuedTask]]]
ATTEMPTS_MAX: Final = 8
"""The number of groups that one call tries."""
_FIRST_TRY_SECONDS: Final = 2.0
"""This is longer than an election, and the most that a call waits for a group that is down."""


async def send_to(
    directory: Directory,
    group: RaftGroup,
    queues: Collection[str],
    send: _Send,
    may_skip: bool,
) -> list[EnqueuedTask] | None:
    """Send tasks whose ids name `group`. With `may_skip`, None means to try another group.

    `send` takes a timeout, or None for the caller's own. `may_skip` needs ids that nobody has seen.
    """
    directory.keep_fresh()
    is_impatient = may_skip and any(other is not group for other in directory.candidates(queues))
    call = object()
    group.calls[call] = None
    try:
        return await (_send_impatiently(directory, group, send) if is_impatient else send(None))
    except Conflict as error:
        if not error.has_reason(ErrorReason.GROUP_CLOSED):
            raise
        directory.failed(group)
        if not may_skip:
            raise
        return None
    except (UnavailableError, OutcomeUnknown) as error:
        if not isinstance(error, QueueFull | RateLimited):
            directory.failed(group)
        raise
    finally:
        del group.calls[call]


async def _send_impatiently(
    directory: Directory, group: RaftGroup, send: _Send
) -> list[EnqueuedTask] | None:
    try:
        return await send(_FIRST_TRY_SECONDS)
    except (QueueFull, RateLimited):  # A quota slows the producer down, as with one group.
        return await send(None)
    except UnavailableError:
        directory.failed(group)
        return None
    except OutcomeUnknown as unknown:
        directory.failed(group)
        try:
            tasks = await send(None)
        except (UnavailableError, Conflict):
            raise unknown from None
    return [EnqueuedTask(task.id, task.state, True) for task in tasks]
