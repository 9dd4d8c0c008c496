"""Scenarios about disks: failed syncs, corruption, missing files and lack of space."""

import asyncio
from pathlib import Path
from typing import Final

from raftq.node.status import cluster_status
from raftq.protocol.errors import StorageError
from raftq.selftest.memory_files import Keep
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    caught_up,
    fail_next_sync,
    is_trusted_voter,
    kept,
    leaders,
    others,
    remove_some,
    require_leader,
    require_spare_disk,
    restart_empty,
    separate,
    settled,
    some_up,
    start_or_rebuild,
    wait_until,
)

_HANG_SECONDS: Final = 6.0

_SUCCESSION_SECONDS: Final = 2.0
"""After a leader steps down, its successor must commit within this time."""

_BITS: Final = 6


async def hung_disk(cluster: SimCluster) -> None:
    """The leader's syncs hang while its process keeps running."""
    timeout = cluster.plan.settings.election_timeout
    async for leader in leaders(cluster, rounds=2, warm_up=1.0):
        replica = leader.replica
        assert replica is not None
        cluster.world.note(f"{leader.name} disk: hangs")
        leader.disk.hang(_HANG_SECONDS)
        await asyncio.sleep(2 * timeout + 0.1)  # Its first sync starts slightly later.
        text = f"{leader.name} still leads although its disk has hung for two timeouts"
        cluster.expect(not replica.is_leader, "stubborn", text)
        reason = replica.view().not_ready_reason or "ready"
        text = f"{leader.name} does not report its hung disk: {reason}"
        cluster.expect("disk" in reason, "unsaid", text)
        before = _committed(cluster)
        await asyncio.sleep(_SUCCESSION_SECONDS)
        text = f"nothing is committed while the disk of {leader.name}, which led, hangs"
        cluster.expect(_committed(cluster) > before + 5, "held-up", text)
        await asyncio.sleep(_HANG_SECONDS - _SUCCESSION_SECONDS)


async def full_disk(cluster: SimCluster) -> None:
    """The leader's disk has no byte left. The node yields, votes, restarts and later catches up."""
    node = await require_leader(cluster, warm_up=1.0)
    cluster.world.note(f"{node.name} disk: no byte is left")
    node.disk.files.capacity_bytes = 0
    for _ in range(2):  # The second pass follows a reboot with the disk still full.
        await asyncio.sleep(_SUCCESSION_SECONDS)
        before = _committed(cluster)
        await asyncio.sleep(0.5)
        cluster.expect(node.is_up, "starved", f"{node.name} stopped: {node.failure}")
        text = f"nothing is committed while the disk of {node.name}, which led, is full"
        cluster.expect(_committed(cluster) > before, "held-up", text)
        if node.replica is not None:
            leader = node.replica.view().leader
            cluster.expect(leader not in (None, node.node_id), "stubborn", f"{leader} leads")
        node.lose_power(kept(cluster.random))
        node.disk.files.capacity_bytes = 0
        node.start()
    await asyncio.sleep(1.0)
    node.disk.files.capacity_bytes = None
    await caught_up(cluster, node)


async def failed_vote(cluster: SimCluster) -> None:
    """A leader that fails to store its successor's term must stop without reporting that term."""
    node = await require_leader(cluster, warm_up=1.0)
    replica = node.replica
    assert replica is not None
    term = replica.view().term
    node.disk.fails = lambda path: path.name == "vote"  # This file stores the term.
    node.disk.syncs_to_fail = 1
    node.request_stop()  # A graceful stop hands over the leadership, which starts a new term.
    while node.is_up:
        await asyncio.sleep(0.01)
    view, status = replica.view(), cluster_status(replica)
    roles = {each.role for each in status.nodes}
    reports_stored_state = (status.leader, status.term, roles) == (None, term, {"unknown"})
    text = f"{node.name} stopped in term {term}, and reports {view} and {roles}"
    cluster.expect(reports_stored_state and not view.is_leader, "false-status", text)
    node.disk.fails = lambda _: True  # Restore the default filter for `syncs_to_fail`.
    node.start()
    await asyncio.sleep(1.0)


def _committed(cluster: SimCluster) -> int:
    return max(replica.view().commit_index for replica in cluster.replicas)


async def lost_pages(cluster: SimCluster) -> None:
    """A sync fails, and the node restarts while the lost pages are still in the page cache.

    Then the power fails. The node must not have acknowledged anything in those pages.
    """
    await asyncio.sleep(0.8)
    for _ in range(4):
        node = cluster.random.choice(cluster.nodes)
        await fail_next_sync(cluster, node, cluster.random.uniform(0.05, 0.3))
        node.start_if_down()
        await asyncio.sleep(cluster.random.uniform(0.3, 0.8))
        await node.crash_for(0.1, Keep.NOTHING)
        await asyncio.sleep(cluster.random.uniform(0.3, 0.6))


async def missing_files(cluster: SimCluster) -> None:
    """A follower loses files while the leader is down and the other nodes lag.

    Some committed entries are then only on the leader's disk, so no other node may be elected.
    """
    async for leader in leaders(cluster, rounds=2, warm_up=1.5):
        node, *lagging = others(cluster, leader)
        await require_spare_disk(cluster, node)
        lagging = lagging[: len(cluster.nodes) // 2]
        down = [each for each in cluster.nodes if each not in lagging]
        separate(cluster, lagging, down)
        await asyncio.sleep(cluster.random.uniform(0.3, 1.0))
        for each in down:
            each.lose_power(Keep.EVERYTHING)
        remove_some(cluster, node)
        cluster.network.heal()
        await start_or_rebuild(cluster, node)
        await asyncio.sleep(cluster.random.uniform(1.0, 2.0))
        for each in down:
            each.start_if_down()
        await caught_up(cluster, node)
        await asyncio.sleep(1.0)  # Let its probation end.


async def no_space(cluster: SimCluster) -> None:
    """A follower needs a snapshot that barely fits on its disk, and then the leader dies.

    The follower must still vote, and must catch up without a restart once there is space.
    """
    leader = await require_leader(cluster)
    node = others(cluster, leader)[0]
    while not is_trusted_voter(node):
        await asyncio.sleep(0.001)
    node.kill()
    while leader.replica is not None and leader.replica.log.first_index == 1:
        await asyncio.sleep(0.01)  # Wait for log compaction.
    size = max(len(leader.disk.files.read(path)) for path in leader.files_in("snapshots"))
    free_bytes = size + cluster.random.randint(0, 3_000)
    cluster.world.note(f"{node.name} has {free_bytes} bytes free")
    node.disk.files.capacity_bytes = node.disk.files.used_bytes() + free_bytes
    node.start()
    await asyncio.sleep(0.6)
    leader.kill()
    # A winner counts even if it then steps down for lack of followers.
    is_elected = await wait_until(
        cluster, lambda: any(other.is_elected for other in cluster.nodes), 2.5, poll=0.01
    )
    cluster.expect(node.is_up, "starved", f"{node.name} stopped: {node.failure}")
    is_full = node.replica is not None and node.replica.health.is_full
    cluster.expect(not is_full, "starved", f"a snapshot has left {node.name} no space for its log")
    cluster.expect(is_elected, "starved", f"no leader was elected without {leader.name}")
    node.disk.files.capacity_bytes = None
    await asyncio.sleep(0.5)
    cluster.start_nodes()
    await caught_up(cluster, node)


async def received_error(cluster: SimCluster) -> None:
    """The sync of a received snapshot fails, and the node must stop."""
    async for leader in leaders(cluster, rounds=3, warm_up=0.8):
        node = others(cluster, leader)[0]
        node.kill()
        await asyncio.sleep(cluster.random.uniform(1.0, 1.5))
        node.disk.fails = lambda path: path.name.endswith(".1.tmp")
        node.disk.syncs_to_fail = 1
        node.start()
        await asyncio.sleep(1.5)
        node.disk.fails = lambda _: True
        node.disk.syncs_to_fail = 0
        node.start_if_down()
        await caught_up(cluster, node)


async def failed_sync(cluster: SimCluster) -> None:
    """A sync fails and the power follows. Unsynced data must never have been acknowledged."""
    await asyncio.sleep(0.8)
    for _ in range(4):
        node = cluster.random.choice(cluster.nodes)
        await fail_next_sync(cluster, node, cluster.random.uniform(0.02, 0.4))
        await node.crash_for(0.2, cluster.random.choice((Keep.NOTHING, Keep.EVERYTHING)))
        await asyncio.sleep(cluster.random.uniform(0.3, 0.8))


async def rot_in_the_majority(cluster: SimCluster) -> None:
    """The newest entries exist only on the leader, which dies, and on a corrupted follower.

    The follower must not mistake the corruption for a torn write and be elected without them.
    """
    async for leader in leaders(cluster, rounds=2, warm_up=1.0):
        await settled(cluster)
        rotten, *absent = others(cluster, leader)
        separate(cluster, absent, [leader, rotten])
        await asyncio.sleep(cluster.random.uniform(0.3, 0.6))
        for node in absent:  # Drop everything that is in flight to them.
            for other in (leader, rotten):
                cluster.network.break_connections(node.name, other.name)
                cluster.network.give_up(node.name, other.name)
        leader.kill()
        if rotten.is_up:
            rotten.lose_power(Keep.EVERYTHING)
        _rot_newest_segment(cluster, rotten)
        cluster.network.heal()
        rotten.start()
        await asyncio.sleep(1.5)
        leader.start()
        if isinstance(rotten.failure, StorageError):
            await asyncio.sleep(2.0)
            restart_empty(rotten)
        await caught_up(cluster, rotten)
        await asyncio.sleep(0.5)


async def bit_rot(cluster: SimCluster) -> None:
    """A synced bit flips while a node is down. If it matters, the node must reject its data."""
    async for leader in leaders(cluster, rounds=3, warm_up=1.2):
        node = others(cluster, leader)[0]
        await settled(cluster)
        node.lose_power(Keep.EVERYTHING)
        _rot_any_file(cluster, node)
        node.start()
        await asyncio.sleep(0.8)
        if isinstance(node.failure, StorageError):
            restart_empty(node)
        await caught_up(cluster, node)
        await asyncio.sleep(0.3)


def _rot_any_file(cluster: SimCluster, node: SimNode) -> None:
    """Flip a bit in a random non-empty file, preferring the journal and snapshots four to one."""
    files = node.disk.files
    paths = node.files_in(".") + 4 * node.files_in("journal") + 4 * node.files_in("snapshots")
    path = cluster.random.choice([path for path in paths if files.read(path)])
    _flip(cluster, node, path, start=0)


def _rot_newest_segment(cluster: SimCluster, node: SimNode) -> None:
    newest = node.files_in("journal", ".segment")[-1]
    _flip(cluster, node, newest, len(node.disk.files.read(newest)) // 2)


def _flip(cluster: SimCluster, node: SimNode, path: Path, start: int, note: str = "rots") -> None:
    bit = cluster.random.randrange(8 * start, 8 * len(node.disk.files.read(path)))
    cluster.world.note(f"{node.name} bit {bit} of {path} {note}")
    node.disk.rot(path, bit)


async def rot_in_use(cluster: SimCluster) -> None:
    """Bits flip in payloads that a running node will deliver.

    The node must stop rather than deliver a corrupt payload. If it has not noticed the damage, a
    restart makes it read everything. A node that stops gets an empty disk.
    """
    await asyncio.sleep(1.2)
    for _ in range(3):
        await settled(cluster)
        node = some_up(cluster) or await require_leader(cluster)
        for _ in range(_BITS):
            _rot_log_or_snapshot(cluster, node)
        await asyncio.sleep(cluster.random.uniform(0.5, 1.5))
        node.kill()
        if not isinstance(node.failure, StorageError):
            node.start()
            await asyncio.sleep(0.8)
        if isinstance(node.failure, StorageError):
            restart_empty(node)
        await caught_up(cluster, node)
        await asyncio.sleep(0.3)


def _rot_log_or_snapshot(cluster: SimCluster, node: SimNode) -> None:
    """Flip a bit after the header of a snapshot or log file, if there is one."""
    files, random = node.disk.files, cluster.random
    paths = node.files_in("journal") + node.files_in("snapshots")
    paths = [path for path in paths if len(files.read(path)) > 200]
    if paths:
        _flip(cluster, node, random.choice(paths), 100, "rots in use")
