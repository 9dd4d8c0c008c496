"""The reasons for which a run ends before its function has finished."""

from dataclasses import dataclass
from typing import Final, TypeAlias

from raftq.app.errors.groups import leaves
from raftq.protocol.commands import AgainItem, CancelledItem, SuspendItem
from raftq.protocol.upgrades import needs_newer_nodes

UPGRADE_POLL_SECONDS: Final = 10.0
Suspension: TypeAlias = SuspendItem | AgainItem | CancelledItem


@dataclass(frozen=True, slots=True)
class Stop:
    """Why a run must not continue. Without a suspension, the task is requeued."""

    reason: str
    suspension: Suspension | None = None
    """How the lease ends: with a wait, a new round, or the task's cancellation."""
    delay_seconds: float = 0.0
    is_abandoned: bool = False
    """Whether the run must record no more outcomes, for example because it has lost its lease."""
    error: Exception | None = None
    """If set, the attempt fails with this error, which the task's handlers never receive."""


def stop_for_upgrade(error: BaseException) -> Stop | None:
    """Return a stop that requeues the task if `error` only means that the nodes are too old.

    For any other error, return None. In an exception group, every member must have that meaning.
    """
    errors = leaves(error)
    if not all(map(needs_newer_nodes, errors)):
        return None
    return Stop(str(errors[0]), delay_seconds=UPGRADE_POLL_SECONDS)
