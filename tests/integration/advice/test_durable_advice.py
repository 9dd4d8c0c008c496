"""An operator does what the errors of durable tasks and the replay check recommend."""

import asyncio
import re
from contextlib import suppress

import pytest
import sqlalchemy
from tests.support.advice.ledger import command_in

from raftq import App, current
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.codecs import Offload
from raftq.sqlalchemy import transactional


def dead_payroll(shop):
    async def pay(what: str) -> None:
        for _ in range(0 if what == "pay-1" else 100):  # The failure comes first.
            await asyncio.sleep(0)
        shop.pay(what)

    async def pay_and_mail(person):
        for what in (f"pay-{person}", f"mail-{person}"):
            await current().astep(what, pay, what)

    @shop.app.durable
    async def payroll() -> None:
        outcomes = await asyncio.gather(*map(pay_and_mail, range(20)), return_exceptions=True)
        for error in filter(None, outcomes):
            raise error

    shop.outages["pay-1"] = 1
    return shop.start(payroll, " ".join(f"pay-{n} mail-{n}" for n in range(20)))


def listed_steps(message):
    return re.search(r"that it repeats: ([^.\n]+)", message)[1].split(", ")


def redeploy(shop, task, **options):
    del shop.app._registry._named[task.name]
    shop.app.durable(name=task.name, **options)(task.function)


def test_repair_of_a_payroll(shop, caplog):
    job = dead_payroll(shop)
    error, shown = shop.error_of(job), shop.advice("task", "show", job.id)
    assert command_in(error, "repair") == command_in(
        shown.rpartition("replayed failure")[2], "repair"
    )
    requested = shop.follow(error, "repair", "--yes")
    shop.work()
    assert re.search("state +done", shop.follow(requested, "show"))
    shop.check()
    assert "signals_unread" not in caplog.text


def test_repair_of_a_refunded_transfer(shop):
    @shop.app.durable
    def transfer() -> None:
        with suppress(ConnectionError):
            shop.step("notify")
        shop.step("withdraw")
        try:
            shop.step("deposit")
        except ConnectionError:
            shop.step("refund")
            raise

    shop.outages.update(notify=1, withdraw=1, deposit=1)
    job = shop.start(transfer, "withdraw refund")
    shop.raftq("task", "repair", job.id, "--yes")
    shop.work()
    shop.follow(shop.error_of(job), "retry")
    shop.work()  # It refunds, and dies of the deposit's error.
    shop.follow(job.status().errors[-1], "repair", "--yes")
    shop.check()


@pytest.mark.parametrize("is_repaired_first", [False, True])
def test_retry_of_a_pending_refund(shop, is_repaired_first):
    @shop.app.durable
    def order() -> None:
        try:
            shop.step("ship")
        except ConnectionError:
            shop.step("refund")

    shop.outages.update(ship=1, refund=1)
    job = shop.start(order, "refund")
    advice = shop.advice("task", "show", job.id).rpartition("replayed failure")[2]
    if is_repaired_first:
        shop.raftq("task", "repair", job.id, "--yes")
        shop.work()
        advice = job.status().errors[-1]
    assert command_in(advice, "task") == ["task", "retry", str(job.id)]
    shop.follow(advice, "retry")
    shop.check()


def test_repair_of_a_lenient_task(shop):
    @shop.app.task
    def payroll() -> None:
        try:
            shop.step("pay-1")
            is_complete = True
        except ConnectionError:
            is_complete = False
        shop.step("pay-2")
        assert is_complete

    shop.outages["pay-1"] = 1
    job = shop.start(payroll, "pay-2")
    shop.raftq("task", "repair", job.id, "--yes")
    shop.work()
    shop.error_of(job)
    redeploy(shop, payroll)
    shop.raftq("task", "repair", job.id, "--yes")
    shop.check()  # The repair is rejected, because pay-2 followed the failure in the same branch.


def test_retry_instead_of_a_repair(shop):
    job = shop.failed_order("a")
    shop.follow(shop.advice("task", "repair", job.id, "--yes", code=6), "retry")
    shop.check()


def test_retry_from_the_step_that_show_offers(shop):
    shown = shop.advice("task", "show", dead_payroll(shop).id)
    shop.follow(shown, "--from-step")
    shop.check(twice=listed_steps(shown))


@pytest.mark.parametrize("remedy", ["from step", "change back", "formerly"])
def test_retry_after_a_divergence(shop, remedy):
    name, options = "charge", {}

    @shop.app.durable
    def order(note: str) -> None:
        shop.step("reserve")
        current().options(**options).step(name, shop.pay, "charge", note)
        shop.step("pack")
        shop.step("ship")

    shop.outages["ship"] = 1
    job = shop.start(order, "reserve charge pack ship", "old")
    name, note = ("renamed", "old") if remedy == "formerly" else (name, "new")
    shop.client.retry(job.id, args=[note])
    shop.work()
    error = shop.error_of(job)
    if remedy == "from step":
        shop.follow(error, "--from-step")
        assert listed_steps(error) == ["charge", "pack"]
        shop.check(twice=listed_steps(error))
    else:
        options = {"formerly": "charge"} if remedy == "formerly" else {}
        shop.client.retry(job.id, args=["old"])
        shop.check()


def test_retry_after_declaring_a_patch(shop):
    @shop.app.durable(patches=["card"])
    def order() -> None:
        shop.step("card" if current().patched("card") else "cash")
        shop.step("fly" if current().patched("air") else "ship")

    job = shop.start(order, "card fly")
    shop.error_of(job)
    redeploy(shop, order, patches=["card", "air"])
    shop.raftq("task", "retry", job.id)
    shop.check()


def after_a_malformed_signal(shop, *final_steps):
    @shop.app.durable
    def order() -> None:
        shop.step("charge")
        try:
            current().wait_signal("amount", step="the amount", type=int)
        finally:
            for name in final_steps:
                shop.step(name)
        shop.step("ship")

    job = shop.start(order, " ".join(["charge ship", *final_steps]))
    job.signal("amount", "many")
    shop.work()
    job.signal("amount", 5)
    return job, shop.error_of(job)


def test_retry_after_a_malformed_signal(shop):
    job, _ = after_a_malformed_signal(shop)
    shop.raftq("task", "retry", job.id)
    shop.check()


def test_retry_from_the_wait_of_a_malformed_signal(shop):
    _, error = after_a_malformed_signal(shop, "fee")
    assert listed_steps(error) == ["the amount", "fee"]
    shop.follow(error, "--from-step")
    shop.check(twice=["fee"])


@pytest.mark.parametrize(
    ("change", "twice"), [("UPDATE {} SET sequence = 0", []), ("DELETE FROM {}", ["debit"])]
)
def test_retry_after_changing_the_rows_of_sql_steps(shop, tmp_path, monkeypatch, change, twice):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sqlalchemy.NullPool)

    def debit(_db) -> None:
        shop.pay("debit")

    @shop.app.durable
    def order() -> None:
        current().step("debit", transactional(engine, debit))

    def execute(statement):
        with engine.begin() as db:
            db.exec_driver_sql(statement.format("raftq_transactions"))

    shop.ledger.owed.add("debit")
    job = order.enqueue()
    with monkeypatch.context() as patch:
        patch.setattr(
            StepRecorder, "record_value", lambda self, *_: self._state.abandon_and_raise("killed")
        )
        shop.testing.run_one()
    execute("UPDATE {} SET sequence = sequence + 1")
    shop.work()
    shop.error_of(job)
    execute(change)
    shop.raftq("task", "retry", job.id)
    shop.check(twice=twice)


def test_release_to_older_code(shop):
    def by_card() -> None:
        shop.pay("charge")

    @shop.app.durable(version=2)
    def order() -> None:
        if order.version == 2:
            current().step("card", by_card)
        else:
            shop.step("charge")
        current().sleep("pack", "1m")

    job = shop.start(order, "charge")
    order.version = 1
    shop.ledger.read(shop.app.replay(job)[0].advice)
    shop.testing.advance("1m")
    shop.work()
    shop.follow(shop.advice("task", "why", job.id), "release", "--yes")
    shop.check(twice=["charge"])


def test_cancel_of_tasks_that_the_new_code_lacks(shop):
    @shop.app.durable(name="gift")
    def gift() -> None:
        current().sleep("wrap", "1h")
        shop.step("gift")

    job = shop.start(gift, "gift")
    shop.ledger.read(App().replay(job)[0].advice)
    shop.raftq("task", "cancel", "--name", "gift", "--yes")
    shop.check(lost=["gift"])


class TestOffloading:
    @pytest.fixture
    def app(self, tmp_path):
        return App(codecs=[Offload(tmp_path, above="1KiB")])

    def test_retry_after_restoring_an_offloaded_value(self, shop):
        @shop.app.durable
        def order() -> None:
            shop.step("charge")
            current().step("invoice", lambda: "x" * 2_000)
            current().sleep("pack", "1h")
            shop.step("ship")

        job = shop.start(order, "charge ship")
        stored = shop.app._codecs.store._objects
        backup = dict(stored)
        for damaged in ({}, dict.fromkeys(backup, b"other")):
            stored.clear()
            stored.update(damaged)
            shop.testing.advance("1h")
            shop.work()
            shop.error_of(job)
            stored.update(backup)
            shop.raftq("task", "retry", job.id)
        shop.check()
