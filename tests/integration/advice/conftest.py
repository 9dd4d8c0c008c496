import pytest
from tests.support.advice.ledger import ledger_of
from tests.support.advice.shop import Shop
from tests.support.faults import diverging_node
from tests.support.real_nodes.installations import clusters

from raftq import App
from raftq.local_cluster import LocalCluster


@pytest.fixture
def ledger(request):
    with ledger_of(request) as ledger:
        yield ledger


@pytest.fixture
def app():
    return App()


@pytest.fixture
def shop(app, ledger, monkeypatch):
    with app.testing() as testing, testing.client() as client:
        yield Shop(app, testing, client, ledger, monkeypatch)


@pytest.fixture
def single(tmp_path):
    with clusters(tmp_path / "single", 1) as (cluster,):
        yield cluster


@pytest.fixture
def three(tmp_path):
    with LocalCluster(tmp_path, program=[diverging_node.__file__]) as cluster:
        yield cluster
        cluster.kill_all()


@pytest.fixture
def backup(tmp_path):
    return tmp_path / "monday.backup"
