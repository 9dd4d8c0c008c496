"""An idle cluster does little work."""

from collections import Counter
from pathlib import Path

import pytest
from tests.support.real_nodes.replicas import Group, run_group, until

from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.protocol.commands import Enqueue
from raftq.protocol.options import NewTask

HEARTBEATS = 12


def test_idle_node_runs_its_periodic_checks_about_once_per_heartbeat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = Counter[str]()

    def count(replica: RaftReplica) -> None:
        expire = replica.proposer.expire

        def counted(now: float) -> None:
            checks[replica.config.node] += 1
            expire(now)

        monkeypatch.setattr(replica.proposer, "expire", counted)

    async def body(group: Group) -> None:
        leader = (await group.leader()).running
        await group.propose(Enqueue("q", [NewTask(bytes(16), b"p")]))
        await group.equal()
        for replica in group.running:
            count(replica)
        elector = leader.elector
        began = elector.heartbeat_round
        await until(lambda: elector.heartbeat_round >= began + HEARTBEATS, "rounds of heartbeats")
        assert set(checks) == set(group.members)
        assert max(checks.values()) < 2 * HEARTBEATS, (
            "checks every 20 ms would be four per heartbeat"
        )

    run_group(tmp_path, body)
