"""Warns when the cluster's wall time is ahead of the clocks, and sets it back.

The entry that sets the time back must be the only one in flight. An entry stamped before it is
applied would restore the old time. Source: docs/decisions/cluster-time.md.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftq.consensus.clocks.leader_clock import WRONG_BY_MS, LeaderClock
from raftq.consensus.clocks.steady_clock import JUMP_MS, SteadyClock
from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.leader.proposer import Proposer
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol.commands import SetTimeBack
from raftq.protocol.errors import Conflict, ErrorReason, NoLeader
from raftq.protocol.versions import Since

_log: Final = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.005
_CHECK_SECONDS: Final = 1.0
_WARN_AGAIN_SECONDS: Final = 600.0


class ClusterTime:
    """Monitors the cluster's wall time while this replica is the leader."""

    def __init__(
        self,
        leadership: Leadership,
        engine: Engine,
        state: ReplicatedState,
        proposer: Proposer,
        clock: LeaderClock,
        steady_clock: SteadyClock,
    ) -> None:
        self._leadership = leadership
        self._engine = engine
        self._state = state
        self._proposer = proposer
        self._clock = clock
        self._steady_clock = steady_clock

        self._check_at = self._warn_at = 0.0
        self._is_draining = False
        self._term = self._index = 0
        """The position of this node's latest entry that sets the time back."""

    @property
    def ahead_ms(self) -> int:
        """How far wall time is ahead of the voters' clocks; 0 if negligible or on a follower."""
        ahead_ms = self._clock.ahead_ms if self._leadership.is_leader else 0
        return ahead_ms if ahead_ms > JUMP_MS else 0

    @property
    def is_resetting(self) -> bool:
        """Whether a reset blocks other proposals. This can outlast the call to `reset`."""
        engine = self._engine
        is_under_way = engine.applied_index < self._index and engine.term == self._term
        return self._is_draining or is_under_way

    def tick(self, now: float) -> None:
        """Log clock steps and warn about wrong clocks. A timer calls this."""
        self._log_steps()
        if now < self._check_at:
            return
        self._check_at = now + _CHECK_SECONDS
        self._steady_clock.read()
        if now >= self._warn_at and (ahead_ms := self.ahead_ms):
            self._warn_at = now + _WARN_AGAIN_SECONDS
            advice = "if the clocks are right: raftq cluster reset-time"
            _log.warning("time_ahead", extra={"seconds": ahead_ms // 1_000, "advice": advice})

    def _log_steps(self) -> None:
        """Propose an entry if the clocks have stepped or are about to; the proposer adds it."""
        leadership = self._leadership
        is_paused = leadership.is_transferring or leadership.waits_for_disk or self.is_resetting
        machine = self._state.machine
        if not leadership.is_leader or is_paused or machine.entry_version < Since.CLOCK_STEPS:
            return
        if self._clock.steps.due(self._clock.wall_ms, machine.expected_step_ms):
            self._proposer.send_time()

    async def reset(self, command_for: Callable[[int], SetTimeBack], deadline: float) -> None:
        """Set the cluster's time back to its clocks. See `Replica.reset_time`."""
        if self.is_resetting:
            raise NoLeader("the time is being set back already")
        await self._drain_proposals(deadline)
        ahead_ms = self._clock.ahead_ms
        if ahead_ms <= WRONG_BY_MS:
            return
        # An older entry leaves a stale cache in the state machine, which makes replicas diverge.
        if self._state.machine.entry_version < Since.TIME_RESET:
            raise Conflict(
                "the time can be set back once all members are upgraded and connected",
                reason=ErrorReason.NEEDS_UPGRADE,
            )
        applied = self._proposer.submit(command_for(self._clock.wall_ms - ahead_ms), deadline)
        self._proposer.flush()
        self._term, self._index = self._engine.term, self._engine.log.last_index
        await applied
        self._warn_at = 0.0
        _log.warning("time_set_back", extra={"seconds": ahead_ms // 1_000})

    async def _drain_proposals(self, deadline: float) -> None:
        """Wait until this leader has applied everything that it proposed."""
        leadership = self._leadership
        self._is_draining = True
        try:
            while leadership.is_leader and not leadership.is_transferring:
                if self._proposer.is_idle and not leadership.waits_for_disk:
                    return
                if leadership.now() >= deadline:
                    raise NoLeader("earlier calls were not committed before the deadline")
                await asyncio.sleep(_POLL_SECONDS)
            raise leadership.not_leader()
        finally:
            self._is_draining = False
