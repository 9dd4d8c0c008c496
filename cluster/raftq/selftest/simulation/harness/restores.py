"""Takes a backup of a simulated cluster, and restores it as `raftq restore` does."""

from typing import NamedTuple

from msgspec import structs

from raftq.consensus.state_machine.offline import FIRST_TERM, first_snapshot
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.node.restore import first_index
from raftq.selftest.simulation.environment.event_loop import WALL_AT_MS
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.storage.data_dir import SNAPSHOTS_NAME, VOTE_NAME, new_identity, store_identity
from raftq.storage.snapshots import SnapshotStore
from raftq.storage.vote import VoteFile


class Backup(NamedTuple):
    log_index: int
    chunks: list[bytes]


def back_up(node: SimNode) -> Backup:
    assert node.replica is not None
    return Backup(node.replica.engine.applied_index, list(node.replica.machine.dump()))


def restore(backup: Backup, cluster: SimCluster) -> None:
    """Fill the empty disks of a cluster. `node.restore` itself needs real directories to lock."""
    now_seconds = int(WALL_AT_MS / 1_000 + cluster.world.now)
    cluster_id = f"{now_seconds:08x}{cluster.random.getrandbits(96):024x}"
    machine = Machine.load(backup.chunks)
    machine.begin_new_cluster(cluster_id)
    machine.drop_copied_settings()
    addresses = {node.name: node.peer_address for node in cluster.nodes}
    snapshot = first_snapshot(machine, first_index(backup.log_index, cluster_id), addresses)
    for node in cluster.nodes:
        files = node.disk.files
        store = SnapshotStore(files, node.path / SNAPSHOTS_NAME)
        store.write(snapshot, dump_chunks(machine), machine.format_version)
        VoteFile.open(files, node.path / VOTE_NAME).store(FIRST_TERM, None)
        identity = structs.replace(new_identity(node.name, addresses), cluster_id=cluster_id)
        store_identity(files, node.path, identity)
