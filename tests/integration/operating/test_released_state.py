"""Data stored by the released version opens completely, and its Apps keep working."""

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.fixtures.released_32d3526 import app
from tests.integration.worker.command import WorkerCommand
from tests.support.compatibility import released_state
from tests.support.compatibility.released_state import (
    NODES,
    RECORDED_AT_MS,
    STATES,
    at_recorded_time,
)
from tests.support.real_nodes.clusters import raftq
from tests.support.real_nodes.old_and_new import content, restored

from raftq.app.errors import TaskFailed
from raftq.client import Client, TaskState
from raftq.consensus.state_machine.offline import replay_directory
from raftq.local_cluster import LocalCluster
from raftq.storage.files import RealFiles


@pytest.mark.parametrize("archive", STATES)
def test_each_directory_replays_to_its_recorded_state(archive: str, tmp_path: Path) -> None:
    expected = released_state.unpack(archive, tmp_path)
    for node in NODES:
        state = replay_directory(RealFiles(), tmp_path / node)
        machine = state.machine
        machine.check_invariants()
        assert (state.index, machine.state_hash) == STATES[archive]
        assert 0 <= RECORDED_AT_MS - machine.wall_now_ms < 100_000
        assert (state.snapshot_index > 0) == (archive == "snapshots")
        pairs = zip(released_state.RESULTS, expected.results.items(), strict=True)
        for task, (id_, result) in pairs:
            status = machine.task(id_.bytes)
            assert status is not None and status.state is TaskState.DONE
            assert task.decode_result(status.result) == result
        state.close()


@pytest.mark.parametrize("archive", STATES)
def test_nodes_continue_from_released_directories(archive: str, tmp_path: Path) -> None:
    expected = released_state.unpack(archive, tmp_path)
    with at_recorded_time(LocalCluster(tmp_path)) as cluster, Client(cluster.addresses) as client:
        released_state.check_states(client, expected)
        for token, id_ in expected.leased:  # Its worker has held the lease all along.
            assert client.task(id_).state is TaskState.LEASED
            client.ack(token, b"late")
        released_state.check_payloads(client, expected)


def test_a_backup_becomes_a_cluster(tmp_path: Path) -> None:
    expected = released_state.unpack("journal", tmp_path / "facts")
    backup = released_state.unpack_backup(tmp_path)
    meta, machine = content(backup)
    assert (meta.index, machine.state_hash) == released_state.BACKUP_STATE
    assert raftq("backup", "verify", str(backup)).code == 0
    cluster = at_recorded_time(restored(backup, tmp_path / "new"))
    with cluster, Client(cluster.addresses) as client:
        released_state.check_states(client, expected)
        released_state.check_payloads(client, expected)


def test_the_released_app_runs_its_old_and_new_tasks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = released_state.unpack("snapshots", tmp_path)
    with at_recorded_time(LocalCluster(tmp_path)) as cluster, Client(cluster.addresses) as client:
        monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
        shutil.copy(app.__file__, tmp_path / "app.py")
        worker = WorkerCommand(tmp_path, cluster.addresses)
        worker.start_and_wait("app:app")
        try:
            for number, each in enumerate(expected.waiting):
                client.edit(each, delay=0)
                assert app.send.job(each).result("30s") == f"sent to {number}@example.org x1"
            with pytest.raises(TaskFailed, match="no paper"):
                app.fall.job(expected.dead.id).result("30s")
            order = app.Order("Emma", 2, datetime.now(UTC))
            prices = app.app.group(app.price.s(order) for _ in range(2))
            assert prices.join(app.total.s(factor=2)).enqueue().result("30s") == 12.0
        finally:
            app.app.close()
            worker.end()
