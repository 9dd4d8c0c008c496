from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.integration.parity import (
    application,
    durable_tasks,
    feed_tasks,
    lifecycle_tasks,
    saga_tasks,
    tasks,
)
from tests.integration.parity.sites import MemorySite, RealSite
from tests.integration.worker.command import WorkerCommand
from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq import Client
from raftq.local_cluster import LocalCluster

ROOT = Path(__file__).parents[3]
_PLACES = ("memory", "amemory", pytest.param("cluster", marks=pytest.mark.slow))
"""`amemory` is testing mode through its async methods."""


@pytest.fixture(scope="package")
def real_worker(tmp_path_factory):
    directory = tmp_path_factory.mktemp("parity")
    with LocalCluster(directory / "nodes", 1) as cluster, pytest.MonkeyPatch.context() as patch:
        worker = WorkerCommand(directory, cluster.addresses)
        suites = (tasks, durable_tasks, saga_tasks, lifecycle_tasks, feed_tasks)
        modules = [f"--include={suite.__name__}" for suite in suites]
        try:
            patch.setitem(ENVIRONMENT, "PYTHONPATH", str(ROOT))
            worker.start_and_wait(f"{application.__name__}:app", *modules, "--children", "2")
            patch.undo()
            yield worker
        finally:
            worker.end()


@contextmanager
def _site(request, monkeypatch, tmp_path, realistic):
    app = application.app
    if request.param == "cluster":
        worker = request.getfixturevalue("real_worker")
        monkeypatch.chdir(worker.directory)
        monkeypatch.setenv("RAFTQ_ADDRESSES", worker.addresses)
        application.EFFECTS.write_text("")
        with app, Client(worker.addresses) as client:
            yield RealSite(client)
    else:
        monkeypatch.chdir(tmp_path)
        application.EFFECTS.write_text("")
        with app.testing(realistic=realistic) as testing, testing.client() as client:
            yield MemorySite(client, testing, is_async=request.param == "amemory")


@pytest.fixture(params=_PLACES)
def site(request, monkeypatch, tmp_path):
    """Testing mode with its defaults, or the real node and worker."""
    with _site(request, monkeypatch, tmp_path, realistic=False) as site:
        yield site


@pytest.fixture(params=_PLACES)
def realistic_site(request, monkeypatch, tmp_path):
    """Testing mode with `realistic=True`, or the real node and worker."""
    with _site(request, monkeypatch, tmp_path, realistic=True) as site:
        yield site


@pytest.fixture(params=application.EXECUTIONS)
def execution(request):
    return request.param
