"""One real replica in virtual time, whose peers are played by the test."""

import asyncio
from contextlib import asynccontextmanager, closing
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.support.asyncs import in_virtual_time, now, turns, until
from tests.support.real_nodes.replicas import Recorder
from tests.support.state_machine.machines import START_AT_MS, entry
from tests.unit.consensus.log_events import log_events

from raftq.consensus.guards.elector import ElectionTimes
from raftq.consensus.health.divergence import DISPUTE_GRACE_SECONDS
from raftq.consensus.peers.keepalive import KeepaliveSchedule
from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    ForwardedCall,
    Heartbeat,
    HeartbeatResponse,
    Memory,
    PeerHello,
    PreVote,
    PreVoteResponse,
    ProblemReport,
    RequestVote,
    RequestVoteResponse,
    StaleTermResponse,
    StateHashes,
    TimeoutNow,
)
from raftq.consensus.raft.entry_versions import ENTRY_COMMAND
from raftq.consensus.replica.config import Disk, Environment, ReplicaConfig
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.protocol import limits
from raftq.protocol.commands import FoundCluster
from raftq.protocol.errors import (
    CommitTimeout,
    Conflict,
    ErrorReason,
    LeadershipLost,
    NoLeader,
    NotLeader,
    NotReady,
    StorageError,
)
from raftq.protocol.versions import ENTRY_VERSION
from raftq.storage.data_dir import DataDir
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.files import NoSpace, RealFiles
from raftq.storage.journal import Journal
from raftq.storage.snapshots import SnapshotStore
from raftq.storage.vote import VoteFile

ADDRESSES = {"n1": "a:1", "n2": "b:1", "n3": "c:1"}
TIMES = ElectionTimes(timeout=3_600.0, heartbeat=600.0)
"""No heartbeat hides a missing message, and PySyncObj's real-time timers never fire."""
COMMAND = FoundCluster("c1")


def soon():
    return now() + 0.1


def run_inline(job, _block_seconds=0.0):
    done = asyncio.get_running_loop().create_future()
    done.set_result(job())
    return done


class Peers:
    """The links to n2 and n3, which agree to everything while they are responsive."""

    def __init__(self):
        self.sent, self.is_responsive, self.linked = [], True, {"n2": False, "n3": False}
        self.is_linked, self.reachable = self.linked.get, self.linked.copy
        self.cork = self.flush = self.set_peers = lambda *_: None
        self.check_liveness = self.set_may_block = self.is_reply_arriving = lambda _: None
        self.keepalives = KeepaliveSchedule()
        self.silent_peer = None

    async def start(self, receiver):
        self.receiver = receiver
        for peer in self.linked:
            self.connect(peer)

    async def stop(self):
        self.is_responsive = False

    def connect(self, peer, generation=0, cluster_id=None, memory=Memory.KEPT):
        self.linked[peer] = True
        hello = PeerHello(
            1, peer, "n1", cluster_id, "", {}, 0, memory, ENTRY_VERSION, generation=generation
        )
        self.receiver.on_link_up(peer, hello)

    def deliver(self, peer, message):
        self.receiver.on_message(peer, message)
        self.receiver.on_messages()

    def send(self, peer, message):
        self.sent.append(message)
        if self.is_responsive and peer != self.silent_peer and (response := response_to(message)):
            asyncio.get_running_loop().call_soon(self.deliver, peer, response)
        return True

    def received(self, kind):
        return [message for message in self.sent if isinstance(message, kind)]


def response_to(message):
    match message:
        case PreVote():
            return PreVoteResponse(message.round, 0, granted=True)
        case RequestVote():
            return RequestVoteResponse(message.term)
        case Heartbeat():
            return HeartbeatResponse(message.term, message.round, START_AT_MS)
        case AppendEntries(entries=[*_, (_, index, _)]):
            return AppendEntriesResponse(message.term, index + 1, success=True, reset=False)
    return None


@asynccontextmanager
async def opened(path):
    files = RealFiles()
    with (
        closing(DataDir.open(path, node_id="n1", members=ADDRESSES)) as directory,
        closing(Journal.open(files, directory.journal_directory)) as journal,
    ):
        vote, snapshots = (
            VoteFile.open(files, directory.vote_path),
            SnapshotStore(files, directory.snapshot_directory),
        )
        background = SimpleNamespace(start=lambda job, _: job(), poll=lambda: True)
        replica = RaftReplica(
            ReplicaConfig("n1", tuple(ADDRESSES), TIMES, {}),
            Disk(journal, vote, snapshots, directory, DivergenceMarker(files, path)),
            Environment(Peers(), now, lambda: START_AT_MS, Random(1), run_inline, background),
        )
        replica.attach(Recorder(), None)
        try:
            yield replica
        finally:
            await replica.stop()
            replica.state.payloads.close()


def replicate(replica, count=1, kind=ENTRY_COMMAND):
    """Send committed entries from n2, the leader of term 1."""
    last = replica.log.last_index
    entries = [(bytes([kind]) + entry(COMMAND), last + 1 + at, 1) for at in range(count)]
    replica.links.deliver(
        "n2", AppendEntries(1, last + count, last, replica.log.term_at(last), entries)
    )


@asynccontextmanager
async def following(path):
    async with opened(path) as replica:
        await replica.start()
        replicate(replica, 4)
        await until(lambda: replica.view().not_ready_reason is None)
        yield replica


@asynccontextmanager
async def leading(path, silent_peer=None):
    async with opened(path) as replica:
        replica.links.silent_peer = silent_peer
        await replica.start()
        replica.elector.on_leader_connection_lost()
        await until(lambda: replica.machine.cluster_id and replica.members.members["n1"].directory)
        await replica.propose(COMMAND, soon())
        yield replica


def disagree(replica, *peers):
    index = replica.applied_index
    for peer in peers:
        replica.links.deliver(peer, StateHashes("c1", index, {index: "f" * 16}))


@in_virtual_time
async def test_replica_without_a_leader_rejects_requests(tmp_path):
    async with opened(tmp_path) as replica:
        view = replica.view()
        assert view.reachable == {"n1": True, "n2": False, "n3": False}
        assert "running" in view.not_ready_reason and not view.has_quorum
        assert len(replica.directory_id) == 32
        await replica.start()
        assert replica.view().has_quorum and replica.suggested_winner == "n1"
        with pytest.raises(NoLeader):
            replica.forward(COMMAND, soon())
        with pytest.raises(NotLeader):
            replica.propose(COMMAND, soon())
        with pytest.raises(NotLeader):
            await replica.read_barrier(soon())


@in_virtual_time
async def test_follower_applies_eight_entries_at_once_and_fewer_when_read_or_idle(tmp_path):
    async with following(tmp_path) as replica:
        for count, unapplied in ((8, 0), (7, 7)):
            replicate(replica, count)
            await turns()
            assert replica.log.last_index - replica.applied_index == unapplied
        await replica.between_entries()
        assert replica.applied_index == replica.log.last_index
        replicate(replica, 1)
        await asyncio.sleep(0.11)
        assert replica.applied_index == replica.log.last_index


@in_virtual_time
async def test_entry_of_an_unknown_type_stops_and_silences_the_node(tmp_path, caplog):
    async with following(tmp_path) as replica:
        replicate(replica, 8, kind=99)
        await turns()
        assert isinstance(replica.failed.result(), StorageError)
        view = replica.view()
        assert "99" in view.not_ready_reason and not view.has_quorum and view.leader is None
        replica.links.deliver("n2", Heartbeat(1, 1))
        assert not replica.links.received(HeartbeatResponse)
        replica.stop_with(ValueError())
        assert log_events(caplog).count("replica_stopped") == 1


@in_virtual_time
async def test_outvoted_node_stops_and_does_not_serve_after_a_restart(tmp_path, caplog):
    async with following(tmp_path) as replica:
        disagree(replica, "n2", "n3")
        assert "n2, n3" in str(await replica.failed) and "state_diverged" in log_events(caplog)
    async with opened(tmp_path) as replica:
        with pytest.raises(NotReady, match="rebuilt"):
            await replica.between_entries()
        await replica.start()
        assert "n2, n3" in str(replica.failed.result())


@in_virtual_time
async def test_outvoted_node_stops_even_if_it_cannot_write_the_marker(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(DivergenceMarker, "write", Mock(side_effect=NoSpace))
    async with following(tmp_path) as replica:
        disagree(replica, "n2", "n3")
        assert isinstance(await replica.failed, StorageError)
        assert "divergence_marker_not_written" in log_events(caplog)


@in_virtual_time
async def test_disputed_state_is_neither_served_nor_saved_until_it_is_chosen(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_AT_STOP_ENTRIES", 1)
    async with following(tmp_path) as replica:
        disagree(replica, "n3")
        await until(lambda: replica.divergence.disputing_peers)
        replica.request_snapshot()
        await replica.save(soon())
        await asyncio.sleep(DISPUTE_GRACE_SECONDS + 1)
        assert replica.snapshotter.written_total == 0
        assert "`raftq cluster resolve-dispute n2`" in replica.view().not_ready_reason
        with pytest.raises(NotReady) as raised:
            replica.forward(COMMAND, soon())
        assert raised.value.has_reason(ErrorReason.STATE_DISPUTED)
        with pytest.raises(CommitTimeout):  # The peers never rebuild.
            await replica.resolve_dispute("n1", soon())
        assert replica.view().not_ready_reason is None
        assert (replica.router.hello_for("n2").generation, replica.base_index) == (1, 5)


@in_virtual_time
async def test_choice_is_forwarded_only_to_a_reachable_member_of_an_upgraded_cluster(tmp_path):
    async with following(tmp_path) as replica:
        replica.links.connect("n3", generation=None)
        with pytest.raises(Conflict, match="upgrade n3"):
            await replica.resolve_dispute("n2", soon())
        replica.links.linked["n3"] = False
        for node, cause in (("n9", "not a member"), ("n3", "reached")):
            with pytest.raises(Conflict, match=cause):
                await replica.resolve_dispute(node, soon())
        choice = asyncio.create_task(replica.resolve_dispute("n2", soon()))
        await turns()
        choice.cancel()
        assert len(replica.links.received(ForwardedCall)) == 1


@in_virtual_time
async def test_only_a_long_log_is_saved_before_a_stop(tmp_path, monkeypatch):
    async with following(tmp_path) as replica:
        for shortfall, written in ((1, 0), (0, 1)):
            monkeypatch.setattr(limits, "SNAPSHOT_AT_STOP_ENTRIES", len(replica.log) + shortfall)
            await replica.save(now() + 3_600)
            assert replica.snapshotter.written_total == written
        assert (replica.log.first_index, replica.oldest_stored_index) == (4, 1)


@in_virtual_time
async def test_requested_snapshot_removes_an_ended_segment(tmp_path):
    async with following(tmp_path) as replica:
        replica.end_segment()
        for _ in range(2):
            replicate(replica, 4)
            await turns()
        replica.request_snapshot()
        await turns()
        assert replica.snapshotter.path.exists()
        await until(lambda: replica.oldest_stored_index > 1, 1)


@in_virtual_time
async def test_requests_to_a_leader_without_a_quorum_end_at_their_deadlines(tmp_path):
    async with leading(tmp_path) as replica:
        await replica.read_barrier(soon())
        replica.links.is_responsive = False
        with pytest.raises(NoLeader):
            await replica.read_barrier(soon())
        with pytest.raises(CommitTimeout):
            await replica.propose(COMMAND, soon())


@in_virtual_time
async def test_deposed_leader_fails_its_reads_and_notifies_the_listener(tmp_path):
    async with leading(tmp_path) as replica:
        replica.attach(listener := Recorder(), None)
        replica.links.is_responsive = False
        read = asyncio.create_task(replica.read_barrier(soon()))
        await turns()
        replica.links.deliver("n2", StaleTermResponse(9))
        with pytest.raises(NotLeader):
            await read
        assert listener.leaders == [None]


@in_virtual_time
async def test_stop_fails_the_proposals_in_flight(tmp_path):
    async with leading(tmp_path) as replica:
        replica.links.is_responsive = False
        proposal = replica.propose(COMMAND, soon())
        await turns()
    assert isinstance(proposal.exception(), LeadershipLost) and not replica.is_leader


@in_virtual_time
async def test_leader_neither_proposes_nor_forwards_during_a_transfer(tmp_path):
    async with leading(tmp_path) as replica:
        transfer = asyncio.create_task(replica.transfer_leadership(soon(), "n2"))
        await turns()
        for submit in (replica.propose, replica.forward):
            with pytest.raises(NotLeader):
                submit(COMMAND, soon())
        assert not await transfer


@in_virtual_time
async def test_quiet_leader_sends_its_commit_index_without_waiting_for_a_heartbeat(tmp_path):
    async with leading(tmp_path) as replica:
        await asyncio.sleep(0.05)
        assert replica.links.received(AppendEntries)[-1].commit_index == replica.log.last_index


@in_virtual_time
async def test_only_a_healthy_follower_with_the_entry_is_fit_to_lead(tmp_path):
    async with leading(tmp_path) as replica:
        index = replica.log.last_index
        assert replica.is_fit_to_lead("n2", index) and not replica.is_fit_to_lead("n2", index + 1)
        for peer in ("n2", "n3"):
            replica.links.deliver(peer, ProblemReport("disk full"))
        assert not replica.is_fit_to_lead("n2", index)


@in_virtual_time
async def test_listener_is_notified_of_each_change_of_the_members(tmp_path):
    async with leading(tmp_path) as replica:
        replica.attach(listener := Recorder(), None)
        await replica.add_member("n4", "d:1", soon())
        await replica.remove_member("n3", soon())
        assert replica.view().reachable == {"n1": True, "n2": True, "n4": False}
        assert listener.leaders == ["n1", "n1"]


@in_virtual_time
async def test_removal_on_a_new_leader_waits_for_the_first_response_of_a_voter(tmp_path):
    async with leading(tmp_path, silent_peer="n3") as replica:
        removal = asyncio.create_task(replica.remove_member("n2", now() + 30))
        await asyncio.sleep(0.5)
        assert "n2" in replica.members.voters
        replica.links.silent_peer = None
        for kind in (AppendEntries, Heartbeat):
            replica.links.deliver("n3", response_to(replica.links.received(kind)[-1]))
        await removal
        assert replica.members.voters == ("n1", "n3")


@pytest.mark.parametrize(
    ("led_seconds", "timeout", "waits_at_most"), [(0, 3_600, 2.1), (0, 1, 0.9), (2, 3_600, 0)]
)
@in_virtual_time
async def test_removal_is_rejected_in_time_if_a_needed_voter_stays_silent(
    tmp_path, led_seconds, timeout, waits_at_most
):
    async with leading(tmp_path, silent_peer="n3") as replica:
        await asyncio.sleep(led_seconds)
        started_at = now()
        with pytest.raises(Conflict, match="no majority"):
            await replica.remove_member("n2", now() + timeout)
        assert now() - started_at <= waits_at_most


@in_virtual_time
async def test_new_leader_removes_a_silent_voter_without_waiting_for_it(tmp_path):
    async with leading(tmp_path, silent_peer="n3") as replica:
        await asyncio.wait_for(replica.remove_member("n3", now() + 30), 0.1)
        assert replica.members.voters == ("n1", "n2")


@pytest.mark.parametrize("memory", Memory)
@pytest.mark.parametrize("kind", [PreVote, RequestVote])
@in_virtual_time
async def test_vote_counts_only_from_a_peer_that_kept_its_data(tmp_path, kind, memory):
    async with following(tmp_path) as replica:
        peers = replica.links
        peers.is_responsive = False
        peers.connect("n3", memory=memory)
        replica.elector.on_leader_connection_lost()
        await until(lambda: peers.received(PreVote))
        for step in (PreVote, RequestVote):
            if requests := peers.received(step):
                peers.deliver("n3" if step is kind else "n2", response_to(requests[-1]))
                await turns()
        assert replica.engine.is_leader == (memory is Memory.KEPT)


@pytest.mark.parametrize("memory", Memory)
@in_virtual_time
async def test_only_a_peer_that_kept_its_data_confirms_writes_and_reads(tmp_path, memory):
    async with leading(tmp_path) as replica:
        replica.links.silent_peer = "n2"
        replica.links.connect("n3", memory=memory)
        requests = replica.read_barrier(soon()), replica.propose(COMMAND, soon())
        read, write = await asyncio.gather(*requests, return_exceptions=True)
        if memory is Memory.KEPT:
            assert not isinstance(read, Exception) and not isinstance(write, Exception)
        else:
            assert isinstance(read, NoLeader) and isinstance(write, CommitTimeout)


@asynccontextmanager
async def on_probation(path, ends_in_term):
    """An empty replica that has met a member of a cluster, and has no leader."""
    async with opened(path) as replica:
        await replica.start()
        replica.links.is_responsive = False
        replica.links.connect("n2", cluster_id="c1")
        if ends_in_term:
            replica.membership.probation.end(ends_in_term)
        replica.elector.on_leader_connection_lost()
        yield replica


@pytest.mark.parametrize("is_transfer", [False, True])
@pytest.mark.parametrize(("ends_in_term", "votes"), [(None, False), (5, False), (4, True)])
@in_virtual_time
async def test_node_votes_only_in_terms_after_its_probation(
    tmp_path, ends_in_term, votes, is_transfer
):
    async with on_probation(tmp_path, ends_in_term) as replica:
        replica.links.deliver("n2", PreVote(1, 4, 9, 4))
        replica.links.deliver("n2", RequestVote(5, 9, 4, is_transfer))
        await turns()
        assert [reply.granted for reply in replica.links.received(PreVoteResponse)] == [votes]
        assert bool(replica.links.received(RequestVoteResponse)) == votes


@pytest.mark.parametrize(("ends_in_term", "campaigns"), [(None, False), (1, True)])
@in_virtual_time
async def test_node_campaigns_only_after_its_probation(tmp_path, ends_in_term, campaigns):
    async with on_probation(tmp_path, ends_in_term) as replica:
        await asyncio.sleep(1)
        assert bool(replica.links.received(PreVote)) == campaigns
        assert replica.elector.admits("n2", TimeoutNow(0)) == campaigns
