"""Keeps new work out of a group that no worker follows, although the group does not know that.

`retire --force` changes only the home group's table, so the retired group accepts tasks if it comes
back. A client therefore checks the table before and after each call that creates or wakes a task.
It relies on one read for `TRUST_SECONDS`, and `retire --force` waits for that long.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from raftq.protocol.calls import Call
from raftq.protocol.commands import Ack, Checkpoint, EndRuns, Sweep, follow_ups_of
from raftq.protocol.errors import CommitTimeout, Conflict, ErrorReason, LeaseLost
from raftq.protocol.fields import SweepAction
from raftq.protocol.groups import TAKES_NO_TASKS
from raftq.protocol.operations import Work, calls_with
from raftq.protocol.replies import Settled, SettledTask

TRUST_SECONDS: Final = 3.0
"""How long after the start of a read a client assumes that the listed groups are not retired."""
_MAY_ADD_WORK: Final = calls_with(Work.WAKES, Work.ADDS)


def adds_work(call: Call) -> bool:
    """Return whether the success of a call promises that a task will run."""
    if isinstance(call, Ack):
        return any([item.follow_ups for item in call.items])
    if isinstance(call, EndRuns):
        return bool(follow_ups_of(call))
    if isinstance(call, Checkpoint):
        return bool(call.follow_ups)
    if isinstance(call, Sweep):
        return call.action in (SweepAction.REDRIVE, SweepAction.MOVE)
    return type(call) in _MAY_ADD_WORK


async def call_unless_abandoned(
    send: Callable[[Call, float], Awaitable[object]],
    is_abandoned: Callable[[float], Awaitable[bool]],
    call: Call,
    timeout: float,
) -> object:
    """Send a call that adds work, and fail it if the group is abandoned before or afterwards.

    An abandoned group, such as one retired by force, still accepts tasks, but no worker would run
    them. An ack, an end of runs or a checkpoint fails as a lost lease.
    """
    was_sent = not await is_abandoned(timeout)
    if was_sent:
        reply = await send(call, timeout)
        if not await is_abandoned(timeout):
            return reply
    if isinstance(call, Ack | EndRuns):
        return Settled([SettledTask(state=None, error_code=LeaseLost.code) for _ in call.items])
    if isinstance(call, Checkpoint):
        raise LeaseLost("the group that granted the lease is retired")
    if was_sent:
        raise CommitTimeout(
            "the group was retired during this call; its tasks run only if it is added again"
        )
    raise Conflict(
        f"{TAKES_NO_TASKS}: it is retired, or has not finished joining; enqueue a new task, which "
        "goes to another group",
        reason=ErrorReason.GROUP_CLOSED.value,
    )
