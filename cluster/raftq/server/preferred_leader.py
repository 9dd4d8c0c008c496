"""Transfers leadership to the group's preferred leader once that member has been healthy a while.

Every attempt doubles the next wait, whether it succeeded or not. If this node has to try again,
either the transfer failed or the member lost leadership soon afterwards, and both pause requests.
"""

import asyncio
import logging
from typing import Final

from raftq.consensus.contract import Replica
from raftq.protocol.calls import MemberCall
from raftq.protocol.errors import RaftqError
from raftq.protocol.replies import ClusterStatus

_log: Final = logging.getLogger(__name__)

HEALTHY_SECONDS: Final = 60
_HEALTHY_SECONDS_MAX: Final = 3_600
_RESET_SECONDS: Final = 2 * _HEALTHY_SECONDS_MAX
"""The back-off ends after this long without an attempt."""
_STEP_SECONDS: Final = 2.0
_DISQUALIFYING: Final = frozenset({"disk_full", "memory_short"})
"""A member with one of these findings would reject new tasks, and give up leadership again."""


class PreferredLeader:
    """Runs only on a leader whose group prefers another member."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._member: str | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._wait_seconds = HEALTHY_SECONDS
        self._attempted_at = 0.0

    def on_applied(self) -> None:
        if self._replica.machine.groups.preferred_leader != self._member:
            self.restart()

    def restart(self) -> None:
        """Start the wait again, because the leader or the preference has changed."""
        replica = self._replica
        if self._task is not None:
            self._task.cancel()
            self._task = None
        member = replica.machine.groups.preferred_leader
        if member != self._member or self._loop.time() - self._attempted_at > _RESET_SECONDS:
            self._member, self._wait_seconds = member, HEALTHY_SECONDS
        if member and replica.is_leader and member != replica.view().node and not self._is_closed:
            self._task = self._loop.create_task(self._hand_over(member))

    def close(self) -> None:
        self._is_closed = True
        self.restart()

    async def _hand_over(self, member: str) -> None:
        replica, healthy_seconds = self._replica, 0
        while replica.is_leader:
            # A follower of a busy leader always lags a little, so it gets a second to catch up.
            committed = replica.view().commit_index
            await asyncio.sleep(1)
            is_healthy = replica.is_fit_to_lead(member, committed)
            healthy_seconds = healthy_seconds + 1 if is_healthy else 0
            if healthy_seconds >= self._wait_seconds:
                healthy_seconds = 0
                self._wait_seconds = min(2 * self._wait_seconds, _HEALTHY_SECONDS_MAX)
                self._attempted_at = self._loop.time()
                if reason := await self._transfer(member):
                    details = {"member": member, "reason": reason, "seconds": self._wait_seconds}
                    _log.warning("preferred_leader_postponed", extra=details)

    async def _transfer(self, member: str) -> str:
        """Transfer leadership, and return why that failed, or an empty string."""
        replica, deadline = self._replica, self._loop.time() + _STEP_SECONDS
        try:
            async with asyncio.timeout_at(deadline):
                status = await replica.ask(member, MemberCall(member), deadline)
            assert isinstance(status, ClusterStatus)
            problems = [item.text for item in status.findings if item.code in _DISQUALIFYING]
            if problems:
                return problems[0]
            _log.info("transferring_to_preferred_leader", extra={"member": member})
            has_moved = await replica.transfer_leadership(self._loop.time() + _STEP_SECONDS, member)
        except (RaftqError, TimeoutError) as error:
            return str(error) or "it did not respond in time"
        return "" if has_moved else "it did not take over"
