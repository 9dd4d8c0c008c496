"""The automatic idempotency keys of the signals that steps send."""

import pytest

from raftq import App, AsyncClient, Conflict, current
from raftq.protocol.upgrades import nodes_too_old

app = App()


@app.durable
def receive():
    current().wait_signal("never")


@app.durable
def send():
    current().step("send", app.job("receiver").signal, "go")


@pytest.fixture
def testing():
    with app.testing() as testing:
        receive.options(id="receiver").enqueue()
        yield testing


def test_a_later_sender_with_the_same_id_has_its_own_keys(testing):
    for _ in range(2):
        assert send.options(id="daily").enqueue().created
        testing.run_pending()
        testing.advance("1d"), testing.advance("1d")
    assert len(app.job("receiver").steps().signals) == 2


def test_only_an_automatic_key_is_dropped_for_old_nodes(testing, monkeypatch):
    signal = AsyncClient.signal

    async def without_keys(client, *arguments, idempotency_key):
        if idempotency_key:
            raise nodes_too_old("a key")
        await signal(client, *arguments)

    monkeypatch.setattr(AsyncClient, "signal", without_keys)
    send.enqueue()
    testing.run_pending()
    with pytest.raises(Conflict):
        app.job("receiver").signal("go", idempotency_key="mine")
    assert len(app.job("receiver").steps().signals) == 1
