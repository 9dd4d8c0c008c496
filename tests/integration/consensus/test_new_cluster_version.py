"""A new cluster writes the newest entries even if one of its nodes has never started."""

import asyncio
from pathlib import Path

import pytest
from tests.support.real_nodes.replicas import SHORT_TIMES, Group

from raftq.consensus.raft.entry_versions import VersionsRead
from raftq.core.machine import Machine
from raftq.node.restore import restore
from raftq.protocol.commands import FoundCluster
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire.entries import encode_entry
from raftq.storage.backups import BackupMeta
from raftq.storage.files import RealFiles


def restore_first_release(group: Group) -> None:
    machine = Machine()
    machine.apply(encode_entry(2, 0, 1, [FoundCluster("old")]), 3)
    meta = BackupMeta(
        index=3,
        term=1,
        state_hash=machine.state_hash,
        cluster_id="old",
        node="n1",
        taken_at_ms=1,
        raftq_version="0",
    )
    directories = {node: member.directory for node, member in group.members.items()}
    addresses = {node: ("127.0.0.1", port) for node, port in group.ports.items()}
    restore(RealFiles(), meta, machine, directories, addresses, "a" * 32)


@pytest.mark.parametrize("is_restored", [False, True], ids=["founded", "restored"])
def test_the_first_call_already_meets_the_newest_version(tmp_path: Path, is_restored: bool) -> None:
    async def version_when_serving(group: Group) -> int:
        async with asyncio.timeout(20):
            while not (leaders := [each for each in group.running if each.is_leader]):
                await asyncio.sleep(0)
        return leaders[0].machine.entry_version

    async def main() -> None:
        group = Group(tmp_path, times=SHORT_TIMES)
        if is_restored:
            restore_first_release(group)
        try:
            for _ in range(2):  # The second leader has not met n3 either.
                await group.stop()
                await group.members["n1"].start()
                await group.members["n2"].start()
                assert await version_when_serving(group) == ENTRY_VERSION
            await group.members["n3"].start()
            await group.equal()
        finally:
            await group.stop()

    asyncio.run(main())


def test_a_new_cluster_waits_for_an_older_node_that_it_has_met() -> None:
    versions = VersionsRead()
    versions.meet("n2", 5)
    versions.on_leadership(is_new_cluster=True)
    assert versions.choose(["n2", "n3"]) == 5


def test_a_cluster_with_a_history_waits_for_a_node_that_it_has_not_met() -> None:
    versions = VersionsRead()
    versions.meet("n2", ENTRY_VERSION)
    versions.on_leadership(is_new_cluster=False)
    assert versions.choose(["n2", "n3"]) == 2


def test_a_leader_does_not_fall_back_when_a_member_is_added() -> None:
    versions = VersionsRead()
    versions.meet("n2", ENTRY_VERSION)
    versions.on_leadership(is_new_cluster=False)
    assert versions.choose(["n2"]) == versions.choose(["n2", "n3"]) == ENTRY_VERSION
