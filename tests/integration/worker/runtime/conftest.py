"""Fixtures that run `faulty_app` in a worker, on one real node."""

import shutil

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.integration.worker.runtime import faulty_app

from raftq import Client
from raftq.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.fixture
def client(cluster, monkeypatch):
    """Connect the App to the cluster, and cancel the remaining tasks after the test."""
    monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
    with faulty_app.app, Client(cluster.addresses) as made:
        yield made
        for status in made.queues():
            made.cancel_where(queue=status.queue)


@pytest.fixture
def worker(cluster, client, tmp_path):
    shutil.copy(faulty_app.__file__, tmp_path)
    made = WorkerCommand(tmp_path, cluster.addresses)
    yield made
    made.end()
