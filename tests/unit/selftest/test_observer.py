"""The observer's rules catch violations that no client history shows."""

from types import SimpleNamespace
from typing import cast

from tests.support.fakes.raft_pieces import voter_list

from raftq.consensus.clocks.leader_clock import GRACE_MS
from raftq.consensus.peers.messages import Memory
from raftq.consensus.raft.member_list import Member, MemberHistory, MemberList
from raftq.consensus.syncobj.engine import Engine
from raftq.selftest.simulation.environment.event_loop import WALL_AT_MS, World
from raftq.selftest.simulation.harness.node import ObservedReplica
from raftq.selftest.simulation.harness.observer import RIGHT_CLOCKS_MS, NodeWatch, Observer
from raftq.storage.snapshots import SnapshotMeta

THREE = voter_list({"n1": "a:1", "n2": "b:1", "n3": "c:1"})


class FakeLog:
    """A log with entries of the given terms from index 1, synced up to `durable`."""

    def __init__(self, terms: list[int], durable: int, members: MemberList) -> None:
        self.terms = terms
        self.first_index, self.last_index = 1, len(terms)
        self.journal = SimpleNamespace(durable_index=durable)
        self.members = MemberHistory(members)

    def term_at(self, index: int) -> int:
        return self.terms[index - 1]

    def entries_from(self, index: int) -> list[SimpleNamespace]:
        entries = [SimpleNamespace(index=i + 1, term=term) for i, term in enumerate(self.terms)]
        return entries[index - 1 :]


class Bench:
    """Nodes as an observer sees them; n1 leads term 2."""

    def __init__(self, members: MemberList = THREE, wall_error_ms: float = RIGHT_CLOCKS_MS) -> None:
        self.observer = Observer(World("observer"), wall_error_ms)
        self._members = members

    def node(
        self,
        name: str,
        terms: list[int],
        durable: int | None = None,
        memory: Memory = Memory.KEPT,
        commit: int = 0,
        is_alive: bool = True,
    ) -> ObservedReplica:
        """Add a node whose log is fully synced by default."""
        log = FakeLog(terms, len(terms) if durable is None else durable, self._members)
        engine = SimpleNamespace(is_leader=name == "n1", term=2, read_index=None)
        engine.commit_index = commit
        membership = SimpleNamespace(probation=SimpleNamespace(memory=memory))
        parts = SimpleNamespace(
            log=log, engine=engine, membership=membership, clock=SimpleNamespace()
        )
        replica = SimpleNamespace(config=SimpleNamespace(node=name), **vars(parts))
        watch = SimpleNamespace(replica=replica, is_alive=is_alive)

        def is_of(voter: str, _directory: str) -> bool:
            return voter == name

        watch.is_of = is_of
        self.observer.watches[name] = cast(NodeWatch, watch)
        return cast(ObservedReplica, replica)

    def rules(self) -> list[str]:
        return [violation.rule for violation in self.observer.violations]


def test_an_entry_on_the_disks_of_a_majority_may_be_committed() -> None:
    bench = Bench()
    leader = bench.node("n1", [1, 1, 2])
    bench.node("n2", [1, 1, 2])
    bench.node("n3", [1])
    bench.observer.on_committed(leader, 3)
    assert not bench.rules()


def test_an_entry_that_a_majority_lacks_is_not_committed() -> None:
    bench = Bench()
    leader = bench.node("n1", [1, 1, 2])
    bench.node("n2", [1, 1, 1])
    bench.node("n3", [1])
    bench.observer.on_committed(leader, 3)
    assert bench.rules() == ["commit-quorum"]


def test_unsynced_entry_does_not_count_towards_a_majority() -> None:
    bench = Bench()
    leader = bench.node("n1", [1, 1, 1, 2])
    bench.node("n2", [1, 1, 1, 2], durable=3)
    bench.node("n3", [1])
    bench.observer.on_committed(leader, 4)
    assert bench.rules() == ["commit-quorum"]


def test_wiped_node_may_have_had_the_entry() -> None:
    bench = Bench()
    leader = bench.node("n1", [1, 1, 2])
    bench.node("n2", [], memory=Memory.LOST)
    bench.node("n3", [1])
    bench.observer.on_committed(leader, 3)
    assert not bench.rules()


def test_learners_do_not_count_towards_a_majority() -> None:
    learners = {"n4": Member("d:1", False), "n5": Member("e:1", False)}
    bench = Bench(MemberList({**THREE.members, **learners}))
    leader = bench.node("n1", [1, 1, 2])
    for name, terms in {"n2": [1], "n3": [1], "n4": [1, 1, 2], "n5": [1, 1, 2]}.items():
        bench.node(name, terms)
    bench.observer.on_committed(leader, 3)
    assert bench.rules() == ["commit-quorum"]


def test_membership_change_waits_for_an_entry_of_the_leaders_term() -> None:
    bench = Bench()
    engine = bench.node("n1", [1]).engine
    bench.observer.on_list_proposed(engine)
    assert bench.rules() == ["hasty-list"]
    settled = Bench()
    committed = SimpleNamespace(is_leader=True, term=2, read_index=3)
    settled.observer.on_list_proposed(cast(Engine, committed))
    assert not settled.rules()


def test_entries_that_the_leader_has_are_not_truncated() -> None:
    bench = Bench()
    bench.node("n1", [1, 1, 2])
    follower = bench.node("n2", [1, 1, 1])
    bench.observer.on_cut(follower.log, 2)
    assert not bench.rules(), "its third entry is another"
    bench.observer.on_cut(follower.log, 1)
    assert bench.rules() == ["matching-cut"]


def test_wall_time_is_not_far_ahead_of_real_time() -> None:
    bench = Bench()
    bench.observer.on_time("n1", WALL_AT_MS + 50)
    assert not bench.rules()
    bench.observer.on_time("n1", WALL_AT_MS + 51)
    assert bench.rules() == ["time-ahead"]


def test_entries_are_not_stamped_far_in_the_past() -> None:
    bench = Bench()
    clock = bench.node("n1", [1, 2]).clock
    bench.node("n2", [1, 2])
    bench.observer.on_stamp(clock, WALL_AT_MS - 50)
    assert not bench.rules()
    bench.observer.on_stamp(clock, WALL_AT_MS - 51)
    assert bench.rules() == ["time-behind"]


def test_deposed_leader_may_stamp_any_time_until_it_notices() -> None:
    bench = Bench()
    clock = bench.node("n1", [1, 2]).clock
    another = cast(SimpleNamespace, bench.node("n2", [1, 2]).engine)
    another.is_leader, another.term = True, 3
    bench.observer.on_stamp(clock, WALL_AT_MS - 51)
    assert not bench.rules()


def test_leader_needs_the_clocks_of_a_majority() -> None:
    bench = Bench()
    bench.observer.on_clocks("n1", 2, 2)
    assert not bench.rules()
    bench.observer.on_clocks("n1", 1, 2)
    assert bench.rules() == ["unheard"]


def test_stopped_node_counts_only_for_entries_in_its_log() -> None:
    bench = Bench()
    leader = bench.node("n1", [1, 1, 2])
    bench.node("n2", [1, 1], is_alive=False)
    bench.node("n3", [1])
    bench.observer.on_committed(leader, 2)
    assert not bench.rules()
    bench.observer.on_committed(leader, 3)
    assert bench.rules() == ["commit-quorum"]


def test_wall_time_may_be_behind_where_a_clock_was_set_wrong() -> None:
    bench = Bench(wall_error_ms=2_500)
    bench.observer.on_stamp(bench.node("n1", [1]).clock, WALL_AT_MS - 60_000)
    assert not bench.rules()


def test_state_machine_times_never_decrease() -> None:
    bench = Bench()
    bench.observer.on_time_back("n1", (5, 7), (5, 6))
    assert bench.rules() == ["time-back"]


def test_leader_serves_only_after_committing_an_entry_of_its_term() -> None:
    bench = Bench()
    leader = bench.node("n1", [1, 1, 2], commit=2)
    bench.observer.on_leading(leader)
    assert bench.rules() == ["early-leader"]
    settled = Bench()
    settled.observer.on_leading(settled.node("n1", [1, 1, 2], commit=3))
    assert not settled.rules()


def test_leases_do_not_age_right_after_an_election() -> None:
    bench = Bench()
    bench.observer.on_grace("n1", GRACE_MS, 40)
    bench.observer.on_grace("n1", GRACE_MS / 2, 0)
    assert not bench.rules()
    bench.observer.on_grace("n1", GRACE_MS / 2, 1)
    assert bench.rules() == ["no-grace"]


def test_snapshot_never_replaces_a_newer_one() -> None:
    bench = Bench()
    older, newer = (SnapshotMeta(i, 1, i - 1, 1, b"", b"", "", [], None) for i in (5, 6))
    bench.observer.on_snapshot_named(older, newer)
    bench.observer.on_snapshot_named(None, older)
    assert not bench.rules()
    bench.observer.on_snapshot_named(newer, older)
    assert bench.rules() == ["older-snapshot"]
