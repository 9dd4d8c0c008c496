"""Leadership transfer: drain the log, then ask the most up-to-date follower to take over.

Proposals are rejected meanwhile, so nothing is in flight when the follower's election starts.
Source: Raft dissertation 3.10.
"""

import asyncio
from collections.abc import Mapping
from typing import Protocol

_POLL_SECONDS = 0.005
_ASK_AGAIN_SECONDS = 0.25
_ALONE_SECONDS = 1.0
"""How long a quorum may be unreachable before the transfer is abandoned."""


class TransferSource(Protocol):
    """The part of `Leadership` that a transfer uses."""

    def proposals_are_idle(self) -> bool: ...
    def follows_another(self) -> bool: ...

    def followers_matched(self) -> Mapping[str, int]:
        """Return the match index of each reachable follower."""
        ...

    def last_index(self) -> int: ...
    def has_quorum(self) -> bool: ...

    def ask_to_lead(self, peer: str) -> bool: ...
    def now(self) -> float: ...


async def transfer_leadership(
    leader: TransferSource, deadline: float, to: str | None = None
) -> None:
    """Transfer leadership to `to`, or to the most up-to-date follower.

    This returns when another node leads, at the deadline, or when a quorum stays unreachable. The
    caller must check who the leader is.
    """
    ask_again_at = 0.0
    quorum_seen_at = leader.now()
    while not leader.follows_another() and leader.now() < deadline:
        if leader.has_quorum():
            quorum_seen_at = leader.now()
        elif leader.now() - quorum_seen_at > _ALONE_SECONDS:
            return
        matched = leader.followers_matched()
        if to is not None:
            matched = {peer: index for peer, index in matched.items() if peer == to}
        best = max(matched, key=lambda peer: matched[peer], default=None)
        is_caught_up = best is not None and matched[best] == leader.last_index()
        is_ready = is_caught_up and leader.proposals_are_idle() and leader.now() >= ask_again_at
        if best is not None and is_ready:
            leader.ask_to_lead(best)
            ask_again_at = leader.now() + _ASK_AGAIN_SECONDS
        await asyncio.sleep(_POLL_SECONDS)
