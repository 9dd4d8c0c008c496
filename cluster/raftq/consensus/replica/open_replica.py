"""Builds a production replica, with real files, TCP links, a sync thread and forked snapshots."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from random import Random, SystemRandom
from typing import Final

from raftq.consensus.background.forked_child import DelayedChild, Precondition
from raftq.consensus.peers.messages import Memory
from raftq.consensus.peers.network import Network, Stream, TornadoNetwork
from raftq.consensus.peers.tcp_links import TcpLinks
from raftq.consensus.replica.config import Disk, Environment, ReplicaConfig
from raftq.consensus.replica.group_commit import SyncThread
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.storage.data_dir import DataDir
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.files import Files
from raftq.storage.journal import PADDING_BYTES, Journal
from raftq.storage.preserved_copy import preserve
from raftq.storage.snapshots import SnapshotStore
from raftq.storage.vote import VoteFile

_log = logging.getLogger(__name__)

_UPTIME: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A clock that keeps counting while the host is suspended. On macOS the monotonic clock does."""


def open_replica(
    config: ReplicaConfig,
    data_dir: DataDir,
    files: Files,
    listen: tuple[str, int],
    network: Network | None = None,
    proven_node: Callable[[Stream], str] | None = None,
    before_snapshot: Precondition = lambda then: then(),
) -> tuple[RaftReplica, Callable[[], None]]:
    """Open this node's files, and return its unstarted replica and a cleanup function.

    Args:
        listen: The (host, port) on which to accept peers.
        network: Opens and accepts connections. Defaults to plain TCP.
        proven_node: See `TcpLinks`.
        before_snapshot: What must complete before a snapshot replaces the log.

    Raises:
        CorruptRecord: The files are damaged. The message explains how to rebuild the node.
        UnsupportedFormat: The data directory was created for different members.
    """
    sync_thread = SyncThread()
    child = DelayedChild(before_snapshot)
    random = SystemRandom()
    disk = Disk(
        Journal.open(files, data_dir.journal_directory, padding_bytes=PADDING_BYTES),
        VoteFile.open(files, data_dir.vote_path),
        SnapshotStore(files, data_dir.snapshot_directory),
        data_dir,
        DivergenceMarker(files, data_dir.path),
    )
    environment = Environment(
        links=TcpLinks(
            config.node, listen, random, network or TornadoNetwork(), proven_node=proven_node
        ),
        clock=asyncio.get_running_loop().time,
        wall_ms=lambda: time.time_ns() // 1_000_000,
        random=random,
        jitter=Random().random,
        offload=sync_thread,
        background=child,
        uptime=partial(time.clock_gettime, _UPTIME),
        preserve=lambda generation: asyncio.to_thread(preserve, data_dir.path, generation),
    )

    def close() -> None:
        child.stop()
        replica.snapshotter.unforked.stop()
        sync_thread.close()

    replica = RaftReplica(config, disk, environment)
    replica.snapshotter.unforked.precondition = before_snapshot
    _compare_members(replica, config, data_dir)
    return replica, close


def _compare_members(replica: RaftReplica, config: ReplicaConfig, data_dir: DataDir) -> None:
    """Compare the configured members with the current member list.

    Raises:
        UnsupportedFormat: The node is still empty, and would found a cluster with the different
            members for which its data directory was created.
    """
    if replica.membership.probation.memory is Memory.FRESH:
        data_dir.check_members(config.members)
    listed = replica.members.addresses
    configured = {node: config.addresses.get(node, "") for node in config.members}
    if configured != listed:
        details = {"configured": _as_setting(configured), "members": _as_setting(listed)}
        if new := sorted(configured.keys() - listed.keys()):
            commands = ", ".join(f"`raftq cluster add {node} {configured[node]}`" for node in new)
            details["advice"] = f"to add the other nodes, start them with --join and run {commands}"
        _log.warning("cluster_setting_differs", extra=details)


def _as_setting(addresses: Mapping[str, str]) -> str:
    return ",".join(f"{node}={address}" for node, address in sorted(addresses.items()))
