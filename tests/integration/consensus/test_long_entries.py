"""A node keeps working while it applies a large entry."""

import asyncio
from pathlib import Path

import pytest
from tests.support.real_nodes.replicas import Group, run_group, until
from tests.support.state_machine.machines import task_id

from raftq.consensus.background.pausable import pause
from raftq.protocol import limits
from raftq.protocol.commands import Enqueue, Sweep
from raftq.protocol.fields import SweepAction
from raftq.protocol.options import NewTask, TaskFilter, TaskOptions
from raftq.protocol.replies import Enqueued, Swept

TASKS = 600


def deadline(seconds: float = 20.0) -> float:
    return asyncio.get_running_loop().time() + seconds


def with_keys(first: int) -> Enqueue:
    return Enqueue(
        "q",
        [
            NewTask(task_id(each), b"p", options=TaskOptions(unique_key=f"k{each}"))
            for each in range(first, first + TASKS)
        ],
    )


@pytest.fixture(autouse=True)
def short_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WORK_PER_TURN", 100)
    monkeypatch.setattr(limits, "NEW_AT_ONCE", 10)  # An entry pauses only between batches.


async def half_applied(group: Group) -> int:
    """Return how many iterations pass until a leader has partly applied an entry."""
    engine = (await group.leader()).running.engine
    turns = 0
    while engine.is_between_entries:
        await asyncio.sleep(0)
        turns += 1
    return turns


def test_loop_keeps_running_and_no_read_sees_a_partial_entry(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        proposed = leader.propose(with_keys(1), deadline())
        await half_applied(group)
        term = leader.view().term
        seen: list[int] = []
        while not leader.engine.is_between_entries:
            seen.append(leader.machine.queue("q").counts["ready"])
            await asyncio.sleep(0)
        assert len(set(seen)) > 10, "the entry was applied in few turns of the loop"
        assert isinstance(await proposed, Enqueued)

        proposed = leader.propose(with_keys(1_001), deadline())
        await half_applied(group)
        await leader.read_barrier(deadline())
        assert leader.machine.queue("q").counts["ready"] == 2 * TASKS
        await proposed
        assert leader.view().term == term
        await group.equal()

    run_group(tmp_path, body)


def test_a_pause_of_the_listener_does_not_change_the_hash_of_the_previous_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(group: Group) -> None:
        member = await group.leader()
        leader = member.running
        await leader.propose(with_keys(1), deadline())
        await group.equal()
        before = leader.machine.state_hash
        # The history's recorder pauses like this, after the state machine has applied the entry.
        monkeypatch.setattr(member.recorder, "on_applied", lambda _: [pause() for _ in range(20)])
        proposed = leader.propose(with_keys(1_001), deadline())
        while leader.machine.state_hash == before:
            await asyncio.sleep(0)
        assert not leader.engine.is_between_entries
        leader.divergence._report_at = 0.0  # A comparison is due at this moment.
        leader._compare_state_hashes()
        assert leader.divergence._history.at(leader.applied_index) == int(before, 16)
        await proposed

    run_group(tmp_path, body)


def test_a_snapshot_holds_whole_entries(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        proposed = leader.propose(with_keys(1), deadline())
        await half_applied(group)
        leader.engine.request_snapshot()
        await proposed
        await until(lambda: bool(leader.snapshotter.written_total), "a snapshot")
        await group.stop()
        await group.start()
        await group.leader()
        await group.equal()
        assert all(r.machine.queue("q").counts["ready"] == TASKS for r in group.running)

    run_group(tmp_path, body)


def test_a_purge_is_small_and_its_work_is_not(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        await leader.propose(with_keys(1), deadline())
        purge = Sweep(SweepAction.CANCEL, TaskFilter(queue="q"), tasks_max=1_000)
        proposed = leader.propose(purge, deadline())
        await half_applied(group)
        turns = 0
        while not leader.engine.is_between_entries:
            await asyncio.sleep(0)
            turns += 1
        assert turns > 10
        swept = await proposed
        assert isinstance(swept, Swept) and swept.tasks == TASKS
        await group.equal()  # Python 3.15 warns when it collects a follower with a paused purge.

    run_group(tmp_path, body)


def test_node_that_stops_during_an_entry_wakes_its_blocked_readers(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        proposed = leader.propose(with_keys(1), deadline())
        await half_applied(group)
        reader = asyncio.ensure_future(leader.between_entries())
        await asyncio.sleep(0)
        leader.stop_with(OSError("the disk is gone"))
        await asyncio.wait_for(reader, 1)
        await asyncio.wait([proposed], timeout=1)
        assert proposed.exception() is not None

    run_group(tmp_path, body)


def test_snapshot_is_loaded_over_many_iterations(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        await leader.propose(with_keys(1), deadline())
        await group.equal()
        for replica in group.running:
            replica.engine.request_snapshot()
        await until(
            lambda: all(each.snapshotter.written_total for each in group.running),
            "a snapshot on every member",
        )
        await group.stop()
        starting = asyncio.ensure_future(group.start())
        reasons: list[str | None] = []
        while not starting.done():
            reasons += [each.view().not_ready_reason for each in group.running]
            await asyncio.sleep(0)
        await starting
        assert reasons.count("loading a snapshot") > 10
        await group.leader()
        await group.equal()
        assert all(r.machine.queue("q").counts["ready"] == TASKS for r in group.running)

    run_group(tmp_path, body)


def test_graceful_stop_leaves_little_to_replay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SNAPSHOT_AT_STOP_ENTRIES", 20)

    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        for each in range(25):
            await leader.propose(Enqueue("q", [NewTask(task_id(each + 1), b"p")]), deadline())
        await group.equal()
        for replica in group.running:
            await replica.save(deadline())
            assert len(replica.log) < 20
            await replica.save(deadline())
            assert replica.snapshotter.written_total == 1, "there was little to save"

    run_group(tmp_path, body)
