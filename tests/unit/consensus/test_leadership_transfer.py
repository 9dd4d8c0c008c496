"""Leadership transfer against a scripted leader."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace

from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.quorum import quorum_of_voters


@dataclass
class ScriptedLeader:
    """A leader with scripted followers, on the event loop's clock."""

    matched: Mapping[str, int]
    log_index: int = 10
    is_idle: bool = True
    reaches_majority: bool = True
    asked: list[str] = field(default_factory=list[str])
    obeys: bool = True

    def __post_init__(self) -> None:
        self.proposer = SimpleNamespace(is_idle=self.is_idle)
        log = SimpleNamespace(last_index=self.log_index)
        self.engine = SimpleNamespace(transfer_to=self.asked.append, log=log)
        self.wake = lambda: None

    def follows_another(self) -> bool:
        return self.obeys and bool(self.asked)

    def followers_matched(self) -> Mapping[str, int]:
        return self.matched

    def has_quorum(self) -> bool:
        return self.reaches_majority

    def now(self) -> float:
        return asyncio.get_running_loop().time()


async def transfer(leader: ScriptedLeader, seconds: float) -> float:
    """Return how long the transfer took."""
    started = leader.now()
    await Leadership._hand_over(leader, started + seconds)
    return leader.now() - started


def test_the_follower_that_is_furthest_along_is_asked() -> None:
    leader = ScriptedLeader({"n1": 9, "n2": 10})
    assert asyncio.run(transfer(leader, 5)) < 5
    assert leader.asked == ["n2"]


def test_no_follower_is_asked_while_proposals_are_in_flight_or_entries_are_missing() -> None:
    busy = ScriptedLeader({"n1": 10}, is_idle=False)
    behind = ScriptedLeader({"n1": 9})
    assert asyncio.run(transfer(busy, 0.05)) >= 0.05
    assert asyncio.run(transfer(behind, 0.05)) >= 0.05
    assert busy.asked == behind.asked == []


def test_a_follower_that_does_not_take_over_is_asked_again() -> None:
    leader = ScriptedLeader({"n1": 10}, obeys=False)
    asyncio.run(transfer(leader, 0.4))
    assert leader.asked == ["n1", "n1"]


def test_transfer_without_a_quorum_is_abandoned_long_before_the_deadline() -> None:
    leader = ScriptedLeader({}, reaches_majority=False)
    assert asyncio.run(transfer(leader, 60)) < 10


def test_a_follower_with_a_full_disk_is_no_successor_while_there_is_another() -> None:
    problems = {"n2": "its disk is full"}
    leadership = SimpleNamespace(
        reachable=lambda: {"n2": True, "n3": True},
        membership=SimpleNamespace(problems=problems, quorum=quorum_of_voters(["n2", "n3"])),
        progress=ProgressTracker(),
    )
    assert list(Leadership.followers_matched(leadership)) == ["n3"]
    problems["n3"] = problems["n2"]
    assert list(Leadership.followers_matched(leadership)) == ["n2", "n3"]
