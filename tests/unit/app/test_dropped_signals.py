"""Each signal that a step's automatic idempotency key drops is logged."""

from contextlib import suppress

import pytest
from tests.support.replays import retry

from raftq import App, current


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("way", ["task", "step", "loop", "operator"])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("route", ["job", "draft"])
def test_a_resumed_outbox_delivers_or_logs_each_signal(route, is_async, way, has_keys, caplog):
    app, outbox = App(), ["1", "2", "3", "outage", "4", "5"]

    @app.durable(unique_key="account", on_conflict="existing")
    def account():
        current().wait_signal("never")

    def unsent():
        while outbox:
            if (key := outbox.pop(0)) == "outage":
                raise ConnectionError
            yield job if route == "job" else account.draft(), key if has_keys else None

    def send():
        for target, key in unsent():
            target.signal("paid", "4711 cents", idempotency_key=key)

    async def asend():
        for target, key in unsent():
            await target.asignal("paid", "4711 cents", idempotency_key=key)

    @app.durable(max_attempts=1 if way == "operator" else 2)
    async def forward():
        run = current().options(max_attempts=2) if way == "step" else current()
        if way == "loop":
            with suppress(ConnectionError):
                await run.astep("forward", asend if is_async else send)
        await run.astep("forward", asend if is_async else send)

    with app.testing() as testing:
        job, sender = account.enqueue(), forward.enqueue()
        testing.run_pending(fail_fast=False)
        if way == "operator":
            retry(testing, sender)
        testing.advance("1h")
        testing.run_pending()
        arrived = len(job.steps().signals)
    logged = [record for record in caplog.records if record.msg.startswith("signal_")]
    assert (arrived, len(logged)) == ((5, 0) if has_keys else (3, 2))
    for record in logged:
        assert record.msg == ("signal_dropped" if route == "job" else "signal_maybe_dropped")
        assert (record.step, record.receiver, record.signal) == ("forward", str(job.id), "paid")
        assert "4711 cents" not in str(vars(record))


def test_a_duplicate_with_an_explicit_key_is_not_logged(caplog):
    app = App()

    def send():
        job.signal("paid")
        for _ in range(2):
            job.signal("paid", idempotency_key="payment-1")

    with app.testing() as testing:
        job = app.durable(lambda: current().step("send", send), name="sender").enqueue()
        testing.run_pending()
    assert "signal_dropped" not in caplog.messages
