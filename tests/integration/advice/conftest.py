import pytest
from tests.support.advice.ledger import ledger_of
from tests.support.advice.shop import Shop

from raftq import App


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
