"""Durable tasks that a release left in flight finish on today's nodes and workers.

Each step of the Apps returns the variable `STAGE`, which was `before` when the data was stored.
"""

import json
import shutil
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from tests.fixtures.released_1a067a8b import live_app as live
from tests.fixtures.released_8a254926 import durable_app as shop
from tests.fixtures.released_5416ceb9 import deployed_app as deployed
from tests.integration.worker.command import WorkerCommand
from tests.support.compatibility import recorded_time
from tests.support.compatibility.released_state import DIRECTORY, unpack_nodes
from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq.client import Client
from raftq.consensus.state_machine.offline import replay_directory
from raftq.local_cluster import LocalCluster
from raftq.storage.files import RealFiles

SECONDS = 60
STATE_HASHES = {
    "released_8a254926/durable": "3ff9c2d7a271cfe5",
    "released_1a067a8b/durable": "30fb580c125469f5",
    "released_1a067a8b/live": "e7f7e6b5911ebf96",
    "released_5416ceb9/durable": "170e45a4698df46c",
    "released_5416ceb9/live": "04f9dd8a3d8d6531",
    "released_5416ceb9/deployed": "280a941a13d96333",
}


@contextmanager
def resumed(archive, module, directory, monkeypatch):
    unpack_nodes(DIRECTORY.parent / f"{archive}.tar.xz", directory)
    cluster = LocalCluster(directory)
    with closing(replay_directory(RealFiles(), directory / "n1")) as state:
        assert state.machine.state_hash == STATE_HASHES[archive]
        cluster.program = recorded_time.node_program(state.machine.wall_now_ms)
    source = Path(shutil.copy(module.__file__, directory))
    monkeypatch.setitem(ENVIRONMENT, "STAGE", "after")
    with cluster, Client(cluster.addresses, timeout=SECONDS) as client, closing(module.app):
        monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
        worker = WorkerCommand(directory, cluster.addresses)
        worker.start(f"{source.stem}:app")
        try:
            yield client
        finally:
            worker.end()


@pytest.mark.parametrize("archive", [name for name in STATE_HASHES if name.endswith("durable")])
def test_waiting_joining_and_dead_tasks_continue(archive, tmp_path, monkeypatch):
    expected = {
        "approve": "700 before approved unread after",
        "fulfil": "before after",
        "parent": ["ada@example.org before", "went"],
        "chain": "tail after",
    }
    with resumed(archive, shop, tmp_path, monkeypatch) as client:
        ids = json.loads((tmp_path / "ids.json").read_text())
        jobs = {name: shop.app.job(task_id) for name, task_id in ids.items()}
        jobs["approve"].signal("approved")
        jobs["child"].signal("go", "went")
        client.retry(ids["fulfil"])
        client.retry(ids["head"])
        assert {name: jobs[name].result(SECONDS) for name in expected} == expected


@pytest.mark.parametrize("archive", [name for name in STATE_HASHES if name.endswith("live")])
def test_encrypted_sagas_races_loops_and_feeds_continue(archive, tmp_path, monkeypatch):
    expected = {
        "saga": "closed before after",
        "race": ["fast before", "slow before"],
        "two_waits": ["early", "go"],
        "loop": "ended",
        "cleans_up": "released before",
    }
    with resumed(archive, live, tmp_path, monkeypatch):
        jobs = {name: getattr(live, name).job(name) for name in expected}
        for job in jobs.values():
            job.signal("go")
        assert {name: job.result(SECONDS) for name, job in jobs.items()} == expected
        assert [item.value for item in jobs["loop"].feed()] == ["1 before", "2 before", "3 after"]


def test_patched_tasks_limited_tasks_and_saved_schedules_continue(tmp_path, monkeypatch):
    with resumed("released_5416ceb9/deployed", deployed, tmp_path, monkeypatch):
        jobs = [*map(deployed.order.job, ["old", "new"]), deployed.cleaned_up.job("cleaned-up")]
        for job in jobs:
            job.signal("go")
        assert [job.result(SECONDS) for job in jobs] == [
            "unpatched invoice unpatched after",
            "patched card patched after",
            "patched",
        ]
        exports = [deployed.export.job(f"export-{number}") for number in range(3)]
        assert [job.result(SECONDS) for job in exports] == ["a after", "a after", "b after"]
        assert [saved.arguments() for saved in deployed.app.saved_schedules()] == [{"tenant": "c"}]
