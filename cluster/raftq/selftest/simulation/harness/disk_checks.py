"""Checks new snapshots, and the data directory that a stopped node leaves behind."""

from collections.abc import Iterator
from typing import Final

from raftq.consensus.raft.member_list import MemberHistory, encode_list
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.consensus.state_machine.offline import replay_directory
from raftq.core.machine import Machine
from raftq.protocol.errors import StorageError
from raftq.selftest.checks import Violation
from raftq.selftest.simulation.harness.node import SimNode
from raftq.storage.snapshots import SnapshotMeta

_SYNC_SECONDS: Final = 1.0
"""Applied entries must be on disk within this virtual time."""


def check_recovered(node: SimNode) -> Iterator[Violation]:
    """Kill a node, and check that replaying its files restores its state."""
    replica = node.replica
    if replica is None or node.disk.has_rotted:
        return
    node.world.run(node.world.now + _SYNC_SECONDS, lambda: _is_on_disk(replica))
    applied, machine = replica.engine.applied_index, replica.machine
    node.kill()
    try:
        state = replay_directory(node.disk.files, node.path, applied)
    except StorageError as error:
        yield Violation(
            "unrecovered", f"the data directory of {node.name} cannot be replayed: {error}"
        )
        return
    replayed, had = (state.index, *_hashes(state.machine)), (applied, *_hashes(machine))
    if replayed != had:
        text = f"the data directory of {node.name} replays to {replayed}, not {had}"
        yield Violation("unrecovered", text)


def _is_on_disk(replica: RaftReplica) -> bool:
    log = replica.log
    # A log that starts at a snapshot includes that snapshot's last two entries.
    return max(log.journal.durable_index, log.first_index + 1) >= replica.engine.applied_index


def _hashes(machine: Machine) -> tuple[str, str]:
    return machine.state_hash, machine.content_hash()


class SnapshotHistory:
    def __init__(self) -> None:
        self._members: dict[int, bytes] = {}
        """The committed member lists by log index, encoded as in a snapshot."""

    def on_committed(self, members: MemberHistory, index: int) -> None:
        """Record the member list that is in effect at a committed index."""
        change = members.at(index)
        self._members[change[0]] = encode_list(*change)

    def check(self, before: SnapshotMeta | None, now: SnapshotMeta) -> Iterator[tuple[str, str]]:
        """Yield (rule, message) for each defect of a snapshot.

        A snapshot must not be older than its predecessor. It must contain the member list as of its
        last entry, because a node that starts from it has no earlier log.
        """
        if before is not None and now.last_index < before.last_index:
            text = f"a snapshot of {before.last_index} was replaced by one of {now.last_index}"
            yield "older-snapshot", text
        known = [index for index in self._members if index <= now.last_index]
        if known and now.configuration != self._members[max(known)]:
            yield (
                "snapshot-members",
                f"a snapshot of {now.last_index} has the members {now.configuration!r}, not "
                f"{self._members[max(known)]!r}",
            )
