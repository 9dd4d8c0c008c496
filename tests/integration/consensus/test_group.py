"""Three real members on loopback: elections, replication, restarts, snapshots."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pysyncobj import SyncObjConf
from tests.support.asyncs import turns
from tests.support.real_nodes.replicas import (
    SHORT_TIMES,
    WAIT_SECONDS,
    Group,
    Member,
    run_group,
    until,
)
from tests.support.state_machine.machines import task_id

from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    PeerMessage,
    SnapshotPart,
    encode_frame,
)
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, Enqueue, Lease
from raftq.protocol.errors import NotLeader, OutcomeUnknown, UnavailableError
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import CommandReply, Enqueued, Leased, Settled


def enqueue(number: int, count: int = 1, size: int = 32) -> Enqueue:
    tasks = [NewTask(task_id(number * 1_000 + each), b"p" * size) for each in range(count)]
    return Enqueue("q", tasks)


def follower_of(group: Group, leader: Member) -> Member:
    return next(member for member in group.members.values() if member is not leader)


def deadline(seconds: float = WAIT_SECONDS) -> float:
    return asyncio.get_running_loop().time() + seconds


async def compact(leader: RaftReplica) -> None:
    """Replace the applied entries with a snapshot."""
    last_index = leader.applied_index
    leader.request_snapshot()
    await until(lambda: leader.log.first_index >= last_index - 1, "a compacted log")


def test_an_entry_is_applied_on_every_member(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = await group.leader()
        reply = await leader.running.propose(enqueue(1), deadline())
        assert isinstance(reply, Enqueued) and reply.tasks[0].created
        await group.equal()
        assert all(r.machine.queue("q").counts["ready"] == 1 for r in group.running)

    run_group(tmp_path, body)


def test_commands_of_one_iteration_share_an_entry_and_keep_their_order(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        await group.propose(enqueue(0))
        members = leader.membership
        await until(
            lambda: (
                members.is_settled and all(m.directory for m in members.current.members.values())
            ),
            "the list names all data directories",
        )
        before = leader.view().applied_index
        await asyncio.gather(*(leader.propose(enqueue(n), deadline()) for n in range(1, 101)))
        assert leader.view().applied_index - before == 1
        reply = await leader.propose(Lease(["q"], 200, 1_000, "w", "r"), deadline())
        assert isinstance(reply, Leased)
        assert [task.task_id for task in reply.leases] == [task_id(n * 1_000) for n in range(101)]

    run_group(tmp_path, body)


def test_leader_keeps_leading_while_it_applies_entries_in_slices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WORK_PER_TURN", 1)

    async def body(group: Group) -> None:
        member = await group.leader()
        leader = member.running
        await group.propose(enqueue(0))
        notified = len(member.recorder.leaders)
        for number in range(1, 200, 4):
            replies: list[asyncio.Future[CommandReply]] = []
            for each in range(number, number + 4):
                replies.append(leader.propose(enqueue(each), deadline()))
                await turns(3)
            assert all(isinstance(each, Enqueued) for each in await asyncio.gather(*replies))
        assert len(member.recorder.leaders) == notified, "it reported a loss of leadership"

    run_group(tmp_path, body)


def test_a_follower_forwards_to_the_leader(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = await group.leader()
        follower = follower_of(group, leader).running
        with pytest.raises(NotLeader):
            await follower.propose(enqueue(1), deadline())
        reply = await follower.forward(enqueue(1), deadline())
        assert isinstance(reply, Enqueued) and reply.tasks[0].created
        with pytest.raises(NotLeader):
            await leader.running.forward(enqueue(1), deadline())

    run_group(tmp_path, body)


def test_a_read_barrier_passes_on_the_leader_only(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = await group.leader()
        await leader.running.read_barrier(deadline())
        follower = follower_of(group, leader).running
        with pytest.raises(NotLeader):
            await follower.read_barrier(deadline())

    run_group(tmp_path, body)


def test_without_a_majority_the_leader_steps_down_and_nothing_is_accepted(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = await group.leader()
        for member in group.members.values():
            if member is not leader:
                await member.stop()
        with pytest.raises((OutcomeUnknown, UnavailableError)):
            await leader.running.propose(enqueue(1), deadline(3))
        await until(lambda: leader.running.view().leader is None, "the leader to step down")
        assert leader.running.view().not_ready_reason == "no leader"
        with pytest.raises(NotLeader):
            await leader.running.read_barrier(deadline(1))

    run_group(tmp_path, body, times=SHORT_TIMES)


def test_a_new_leader_is_found_and_the_old_one_follows_it(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        old = await group.leader()
        await group.propose(enqueue(1))
        await old.stop()
        await group.propose(enqueue(2))
        new = await group.leader()
        assert new is not old
        await old.start()
        await group.leader()
        await group.equal()
        assert old.running.machine.queue("q").counts["ready"] == 2

    run_group(tmp_path, body)


def test_restarting_every_member_keeps_every_acknowledged_task(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        for number in range(50):
            await group.propose(enqueue(number, count=3))
        await group.stop()
        await group.start()
        await group.leader()
        await group.equal()
        assert group.running[0].machine.queue("q").counts["ready"] == 150
        group.running[0].machine.check_invariants()

    run_group(tmp_path, body)


# PySyncObj leaves the snapshot file that it has sent to the garbage collector.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_an_empty_member_catches_up_from_a_snapshot(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        late = follower_of(group, await group.leader())
        await late.stop()
        shutil.rmtree(late.directory)
        for number in range(120):
            await group.propose(enqueue(number, count=20, size=200))
        leader = (await group.leader()).running
        await until(lambda: leader.snapshotter.written_total > 0, "a snapshot")
        assert leader.log.first_index > 1
        await late.start()
        assert late.running.view().not_ready_reason is not None
        await until(lambda: late.running.view().not_ready_reason is None, "the late member")
        await group.equal()
        assert late.running.machine.queue("q").counts["ready"] == 2_400
        reply = await group.propose(Lease(["q"], 5, 10_000, "w", "r1"))
        assert isinstance(reply, Leased)
        done = await group.propose(Ack([AckItem(reply.leases[0].token, b"r")]))
        assert isinstance(done, Settled) and done.items[0].state is TaskState.DONE
        await group.equal()

    run_group(tmp_path, body, snapshot_entries=40)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_snapshot_arrives_though_its_follower_cannot_take_it_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SNAPSHOT_PART_BYTES", 1_024)

    async def body(group: Group) -> None:
        behind = follower_of(group, await group.leader())
        await group.propose(enqueue(0))
        await behind.stop()
        for number in range(1, 30):
            await group.propose(enqueue(number, size=4_000))
        leader = (await group.leader()).running
        await compact(leader)
        pauses = pause_every(leader, monkeypatch, parts=40)
        await behind.start()
        await group.equal()
        assert pauses

    run_group(tmp_path, body)


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # PySyncObj never closes the file.
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_snapshot_is_sent_again_only_if_it_arrived_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    async def body(group: Group) -> None:
        behind = follower_of(group, await group.leader())
        await behind.stop()
        for number in range(12):
            await group.propose(enqueue(number))
        leader = (await group.leader()).running
        await compact(leader)
        await group.propose(enqueue(12))
        send, transfers, keeps_log = leader.router.send, list[SnapshotPart](), list[bool]()

        def send_and_count(peer: str, message: PeerMessage) -> bool:
            if isinstance(message, SnapshotPart) and message.offset == 0:
                transfers.append(message)
                if is_damaged and len(transfers) == 1:
                    message = msgspec.structs.replace(message, data=message.data[::-1])
            if isinstance(message, AppendEntries) and message.entries and transfers:
                keeps_log.append(leader.router.is_sending_snapshot)
            is_sent = send(peer, message)
            if isinstance(message, SnapshotPart) and message.is_last:
                late = AppendEntriesResponse(message.term, 2, success=False, reset=True)
                asyncio.get_running_loop().call_soon(leader.router.on_message, peer, late)
            return is_sent

        monkeypatch.setattr(leader.router, "send", send_and_count)
        await behind.start()
        await group.equal()
        assert len(transfers) == 1 + is_damaged
        assert any(keeps_log), "a new snapshot must wait until the follower has the log too"
        await until(lambda: not leader.router.is_sending_snapshot, "the end of the transfer")

    run_group(tmp_path, body)


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # PySyncObj never closes the file.
def test_a_transfer_restarts_at_once_when_the_leader_has_taken_a_newer_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SNAPSHOT_PART_BYTES", 1_024)
    monkeypatch.setattr("raftq.consensus.state_machine.snapshotter._WAIT_FOR_FOLLOWERS_SECONDS", 0)

    async def body(group: Group) -> None:
        behind = follower_of(group, await group.leader())
        await behind.stop()
        leader = (await group.leader()).running

        async def compact_after(numbers: range) -> None:
            for number in numbers:
                await group.propose(enqueue(number, size=1_000))
            await compact(leader)

        send, parts = leader.router.send, list[SnapshotPart]()

        def send_and_stall(peer: str, message: PeerMessage) -> bool:
            is_sent = send(peer, message)
            if isinstance(message, SnapshotPart):
                parts.append(message)
                if len(parts) == 1:
                    leader.router.on_congestion(peer, True)
            return is_sent

        await compact_after(range(12))
        monkeypatch.setattr(leader.router, "send", send_and_stall)
        await behind.start()
        await until(lambda: bool(parts), "the first part")
        await compact_after(range(12, 16))
        leader.router.on_congestion(behind.node, False)
        await group.equal()
        outdated, restart = parts[:2]
        assert restart.offset == 0 and restart.snapshot_index > outdated.snapshot_index
        assert [part.stream for part in parts if part.is_last] == [restart.stream]

    run_group(tmp_path, body)


def pause_every(leader: RaftReplica, patch: pytest.MonkeyPatch, parts: int) -> list[str]:
    """Report a peer as congested, for a moment, after so many parts of a snapshot each time."""
    router = leader.router
    send, sent, pauses = router.snapshot_chunk, list[int](), list[str]()

    def send_and_pause(peer: str, term: int, chunk: tuple[bytes, bool, bool]) -> None:
        send(peer, term, chunk)
        sent.append(len(chunk[0]))
        if len(sent) % parts == 0:
            pauses.append(peer)
            router.on_congestion(peer, True)
            asyncio.get_running_loop().call_later(0.1, router.on_congestion, peer, False)

    patch.setattr(router, "snapshot_chunk", send_and_pause)
    return pauses


@pytest.mark.parametrize("is_emptied", [False, True])
def test_lagging_member_gets_bounded_data_per_iteration_without_waiting_for_heartbeats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_emptied: bool
) -> None:
    monkeypatch.setattr(limits, "MESSAGE_BYTES_TARGET", 8 * limits.KIB)
    monkeypatch.setattr(limits, "PEER_BUFFER_BYTES_MAX", 32 * limits.KIB)
    monkeypatch.setattr("raftq.consensus.syncobj.engine.SyncObjConf", rarely_sending)

    async def body(group: Group) -> None:
        behind = follower_of(group, await group.leader())
        await group.propose(enqueue(0))
        await behind.stop()
        if is_emptied:
            shutil.rmtree(behind.directory)
        for number in range(1, 101):
            await group.propose(enqueue(number, size=4_000))
        sent = bytes_of_turns((await group.leader()).running, monkeypatch)
        await behind.start()
        await group.equal()
        assert sum(sent) > 100 * 4_000
        assert max(sent) < 64 * limits.KIB

    run_group(tmp_path, body)


def rarely_sending(**settings: Any) -> SyncObjConf:
    """Make a leader's periodic sends so rare that the test cannot wait for ten of them."""
    rare = {"appendEntriesPeriod": WAIT_SECONDS / 6, "leaderFallbackTimeout": 10 * WAIT_SECONDS}
    return SyncObjConf(**{**settings, **rare})


def bytes_of_turns(leader: RaftReplica, patch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that collects the bytes sent to peers in each event-loop iteration."""
    loop = asyncio.get_running_loop()
    send, turn, sent = leader.router.send, list[int](), list[int]()

    def end_turn() -> None:
        sent.append(sum(turn))
        turn.clear()

    def count(peer: str, message: PeerMessage) -> bool:
        if not turn:
            loop.call_soon(end_turn)
        turn.append(len(encode_frame(message)))
        return send(peer, message)

    patch.setattr(leader.router, "send", count)
    return sent


def test_members_restart_from_snapshot_and_log(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        for number in range(130):
            await group.propose(enqueue(number))
        await until(
            lambda: all(each.snapshotter.written_total for each in group.running),
            "a snapshot on every member",
        )
        await group.equal()
        hashes = {replica.machine.content_hash() for replica in group.running}
        await group.stop()
        await group.start()
        await group.leader()
        await group.equal()
        assert {replica.machine.content_hash() for replica in group.running} == hashes
        assert all(r.log.first_index > 1 for r in group.running)

    run_group(tmp_path, body, snapshot_entries=40)


def test_leadership_is_handed_over_on_request(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        old = await group.leader()
        await group.propose(enqueue(1))
        assert await old.running.transfer_leadership(deadline())
        new = await group.leader()
        assert new is not old
        await group.propose(enqueue(2))
        assert not await new.running.transfer_leadership(0.0)

    run_group(tmp_path, body)


def test_one_member_alone_is_a_cluster_that_syncs(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        await group.propose(enqueue(1))
        replica = group.running[0]
        journal = replica.log.journal
        assert journal.durable_index >= replica.view().commit_index >= 2
        await replica.read_barrier(deadline())
        await group.stop()
        await group.start()
        await group.leader()
        assert group.running[0].machine.queue("q").counts["ready"] == 1

    run_group(tmp_path, body, size=1)


def test_five_members_survive_two_failures(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        await group.propose(enqueue(1))
        await (await group.leader()).stop()
        await group.propose(enqueue(2))
        await (await group.leader()).stop()
        await group.propose(enqueue(3))
        await group.equal()
        assert group.running[0].machine.queue("q").counts["ready"] == 3

    run_group(tmp_path, body, size=5)


def test_members_know_the_metadata_of_each_other(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        await group.leader()
        await until(lambda: len(group.running[0].member_metadata()) == 3, "metadata of all members")
        assert group.running[0].member_metadata()["n3"] == {"native": "n3.example:7601"}

    run_group(tmp_path, body)


def test_member_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        await group.propose(enqueue(1))
        stranger = follower_of(group, await group.leader())
        await stranger.stop()
        other = Group(tmp_path / "other")
        await other.start()
        await other.propose(enqueue(9))
        await other.equal()
        await other.stop()
        shutil.rmtree(stranger.directory)
        shutil.copytree(other.directory / stranger.node, stranger.directory)
        await stranger.start()
        await asyncio.sleep(0.5)
        reachable = stranger.running.view().reachable
        assert [node for node, is_up in reachable.items() if is_up] == [stranger.node]
        await group.propose(enqueue(2))

    run_group(tmp_path / "first", body)
