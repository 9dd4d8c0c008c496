"""Mutations of elections, confirmed reads and the leader's clocks."""

from collections.abc import Callable
from math import inf
from typing import Final, cast

from raftq.consensus.clocks import leader_clock as leader_clock_module
from raftq.consensus.clocks import steady_clock as steady_clock_module
from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.health.node_health import NodeHealth
from raftq.consensus.peers.messages import RaftMessage, StaleTermResponse
from raftq.consensus.raft.elector import Elector
from raftq.consensus.raft.message_guard import Guard
from raftq.consensus.raft.pending_reads import PendingReads
from raftq.consensus.syncobj.engine import Engine
from raftq.core.commands import clock as clock_module
from raftq.protocol import limits
from raftq.selftest.patching import Patch, original
from raftq.selftest.simulation.mutations.mutation import (
    Inside,
    Mutation,
    around,
    replaces,
    returning,
)


def _pre_vote() -> list[Patch]:
    def campaign(self: Inside, now: float) -> None:
        self._deadline = now + self._pause()
        self._raft.campaign()

    return [
        (Elector, "_start_pre_vote", campaign),
        *returning(Elector, "_follows_living_leader", False),
    ]


@around(Elector, "on_message")
def _stale_term_response(on_message: Inside, self: Inside, peer: str, message: object) -> None:
    if not isinstance(message, StaleTermResponse):
        on_message(self, peer, message)


@around(Engine, "__init__")
def _step_down(init: Inside, self: Inside, *args: object, **settings: object) -> None:
    init(self, *args, **{**settings, "fallback": 30.0})


@replaces(Elector, "confirm_read")
def _read_barrier(self: Inside, done: Callable[[bool], None]) -> None:
    done(self._raft.is_leader)


def _read_round() -> list[Patch]:
    add = cast("Callable[..., None]", original(PendingReads, "add"))
    confirm = cast("Callable[[Inside, object], None]", original(Elector, "confirm_read"))

    def any_round(self: Inside, _round: int, index: int, done: object) -> None:
        add(self, 0, index, done)

    def confirm_at_once(self: Inside, done: object) -> None:
        confirm(self, done)
        self.finish_reads()

    return [(PendingReads, "add", any_round), (Elector, "confirm_read", confirm_at_once)]


def _read_own_term() -> list[Patch]:
    def any_term(self: Inside) -> int:
        return int(self.applied_index)

    return [(Engine, "read_index", property(any_term))]


@replaces(Elector, "tag")
def _transfer_tag(self: Inside, message: RaftMessage) -> RaftMessage:
    return message


def _lease_step() -> list[Patch]:
    return [(leader_clock_module, "STEP_MAX_MS", inf)]


def _grace() -> list[Patch]:
    return [(leader_clock_module, "GRACE_MS", 0.0)]


@around(clock_module, "advance")
def _wall_max(advance: Inside, table: Inside, lease_advance_ms: int, wall_at_ms: int) -> None:
    table.wall_now_ms = min(table.wall_now_ms, wall_at_ms)
    advance(table, lease_advance_ms, wall_at_ms)


@around(Guard, "incoming")
def _votes_once(incoming: Inside, self: Inside, peer: str, message: Inside) -> None:
    self._votes_seen.clear()
    incoming(self, peer, message)


def _cluster_time() -> list[Patch]:
    def own(self: Inside) -> int:
        return int(self._wall_ms())

    return [(LeaderClock, "wall_ms", property(own))]


def _clock_jump() -> list[Patch]:
    return [(steady_clock_module, "HOLD_MS", 0)]


def _clock_quorum() -> list[Patch]:
    return [(LeaderClock, "is_known", property(lambda _: True))]


@around(LeaderClock, "record_clock")
def _clock_round_trip(
    record_clock: Inside, self: Inside, voter: str, wall_at_ms: int, _round_trip_ms: float
) -> None:
    self._readings.pop(voter, None)
    record_clock(self, voter, wall_at_ms, 0.0)


@replaces(LeaderClock, "applied")
def _carried_time(self: Inside, wall_now_ms: int) -> None:
    """Ignore the applied time, so that only the median counts."""


@replaces(LeaderClock, "stamp")
def _lease_backlog(self: Inside) -> tuple[int, int]:
    """Carry over to the next entry what this one cannot hold."""
    self.tick()
    carried_ms = min(int(self._pending_ms), limits.LEASE_TIME_STEP_MAX_MS)
    self._pending_ms -= carried_ms
    return carried_ms, self.wall_ms


MUTATIONS: Final[dict[str, Mutation]] = {
    "pre-vote": Mutation(
        "a node campaigns without a pre-vote, and nodes that have a leader vote for it",
        _pre_vote,
        ("rejoin",),
    ),
    "stickiness": Mutation(
        "candidates get votes while the leader is alive",
        lambda: returning(Elector, "_follows_living_leader", False),
        ("rejoin",),
    ),
    "term-note": Mutation(
        "a deposed leader ignores the notice of a newer term",
        _stale_term_response,
        ("left-behind",),
    ),
    "step-down": Mutation(
        "a leader without a quorum keeps leading for 30 s", _step_down, ("deposed",)
    ),
    "read-barrier": Mutation(
        "a leader answers reads without asking its quorum",
        _read_barrier,
        ("deposed", "partitions"),
    ),
    "read-round": Mutation(
        "a read counts heartbeats that were answered before it",
        _read_round,
        ("deposed", "partitions"),
    ),
    "read-own-term": Mutation(
        "a new leader answers before an entry of its own term is committed",
        _read_own_term,
        ("takeovers",),
    ),
    "transfer-tag": Mutation(
        "an election that the leader asked for is rejected like any other",
        _transfer_tag,
        ("transfer",),
    ),
    "lease-step-cap": Mutation(
        "leases age while the leader is stalled", _lease_step, ("short-freezes",)
    ),
    "grace-period": Mutation(
        "leases age from the first moment of a leadership", _grace, ("steady",)
    ),
    "lease-backlog": Mutation(
        "lease time from a long idle period ages the leases that are granted after it",
        _lease_backlog,
        ("silence",),
    ),
    "votes-once": Mutation(
        "a voter that answers twice counts twice",
        _votes_once,
        ("crashes",),
        not_shown_because="a peer votes once in a term, and TCP does not duplicate messages",
        shown_by="tests/unit/consensus/test_guard.py::test_a_voter_is_counted_once_in_a_term",
    ),
    "cluster-time": Mutation(
        "wall time is the leader's own clock", _cluster_time, ("clock-steps",)
    ),
    "clock-quorum": Mutation(
        "a leader proposes before it knows a majority's clocks", _clock_quorum, ("unheard",)
    ),
    "clock-round-trip": Mutation(
        "a voter's clock counts as read when its reply arrives",
        _clock_round_trip,
        ("slow-links",),
    ),
    "carried-time": Mutation(
        "wall time stops while the median is behind the time already reached",
        _carried_time,
        ("two-clocks", "clock-steps"),
    ),
    "hung-disk": Mutation(
        "a leader whose disk is stalled keeps leading",
        lambda: [(NodeHealth, "can_persist", property(lambda _: True))],
        ("hung-disk",),
    ),
    "begin-to-lead": Mutation(
        "an elected node that cannot start serving remains the leader",
        lambda: returning(NodeHealth, "is_making_progress", True),
        ("unable",),
    ),
    "clock-jump": Mutation("a clock that jumps is trusted", _clock_jump, ("time-server",)),
    "wall-clock-max": Mutation("wall time may go back", _wall_max, ("clock-steps", "crashes")),
}
