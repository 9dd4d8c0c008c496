"""Replication runs without coordination, and never waits long for a disk."""

import asyncio
import threading

import pytest
from tests.support.real_nodes.replicas import run_group, until

from raftq.consensus.replica import group_commit, raft_replica
from raftq.protocol.commands import Enqueue
from raftq.protocol.options import NewTask
from raftq.storage.sync_job import SyncJob


def enqueue(number):
    return Enqueue("q", [NewTask(number.to_bytes(16), b"p")])


def test_entries_are_committed_and_applied_without_coordination(tmp_path, monkeypatch):
    async def body(group):
        await group.propose(enqueue(0))
        leader = (await group.leader()).running
        for each in group.running:
            monkeypatch.setattr(each, "_tick", lambda: None)
        for number in range(1, 12):
            await leader.propose(enqueue(number), asyncio.get_running_loop().time() + 10)
        await until(lambda: all(x.machine.live_tasks >= 3 for x in group.running), "followers")

    run_group(tmp_path, body)


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_follower_applies_in_batches_unless_a_reader_needs_it(tmp_path, monkeypatch, is_waiting):
    monkeypatch.setattr(raft_replica, "_APPLY_BATCH_ENTRIES", 1_000)

    async def body(group):
        await group.propose(enqueue(0))
        leader = await group.leader()
        lazy, watched = (each for each in group.members.values() if each is not leader)
        watched.recorder.has_waiters = True
        await group.equal()
        for each in group.running:
            monkeypatch.setattr(each, "_tick", lambda: None)
        for number in range(1, 4):
            await group.propose(enqueue(number))
        committed = leader.running.applied_index - 1
        await until(lambda: watched.running.applied_index >= committed, "the watched follower")
        await until(lambda: lazy.running.engine.commit_index >= committed, "the commit index")
        assert lazy.running.applied_index < committed
        if is_waiting:
            lazy.running.end_delays()
            await asyncio.sleep(0)
        else:
            await lazy.running.between_entries()
        assert lazy.running.applied_index >= committed

    run_group(tmp_path, body)


def test_disks_that_hang_while_the_loop_waits_for_them_silence_no_node(tmp_path, monkeypatch):
    monkeypatch.setattr(group_commit, "_QUICK_SYNCS_MIN", 0)
    recovered, run = threading.Event(), SyncJob.run

    async def body(group):
        await group.propose(enqueue(0))
        leader = (await group.leader()).running
        monkeypatch.setattr(SyncJob, "run", lambda job: recovered.wait(60) and run(job))
        try:
            proposed = leader.propose(enqueue(1), asyncio.get_running_loop().time() + 60)
            await until(lambda: all(x.commit.waited_seconds for x in group.running), "the fsyncs")
            asked = leader.elector.heartbeat_round + 1
            await until(
                lambda: all(each.answered_round >= asked for each in leader.progress.values()),
                "answers to a heartbeat",
            )
            assert not proposed.done()
        finally:
            recovered.set()
        await proposed

    run_group(tmp_path, body)
