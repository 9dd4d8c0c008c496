"""An operator does what the command line and the cluster's rejections recommend."""

import asyncio
import re

import pytest

from raftq import App, RaftqError, current
from raftq.protocol import limits
from raftq.protocol.calls import Restart
from raftq.protocol.commands import Enqueue, Signal, Sweep
from raftq.protocol.feeds import FeedBatch, FeedEntry, pack_entries
from raftq.protocol.history import RetryTask
from raftq.protocol.stacks import HANGING_MS, ReportStacks, SampledAttempt, SharedStack
from raftq.server.admission import memory_advice
from raftq.server.monitoring.findings import long_attempts
from raftq.server.presence.workers import ReportedStacks
from raftq.worker.supervision.registration import _declare_app


def rejection(shop, request, *args, **kwargs):
    with pytest.raises(RaftqError) as caught:
        request(*args, **kwargs)
    return shop.ledger.read(str(caught.value))


def leased(shop, *payments, **options):
    shop.ledger.owed.update(payments)
    for payment in payments:
        shop.client.enqueue("raw", payment.encode())
    return shop.client.lease("raw", worker="script", count=10, **options)


# ---------------------------------------------------------------- running work again


def test_restart_of_a_running_task(shop):
    def doctors_advice(job):
        token = job.status().token
        shop.client.extend(token, "2h")
        shop.testing.advance(HANGING_MS / 1_000)
        stacks, attempt = (
            ReportedStacks(lambda: 0),
            SampledAttempt(token, "shop", [], HANGING_MS, False),
        )
        stacks.replace(ReportStacks(job.status().worker, [SharedStack("a.py:1", "", [attempt])]))
        (finding,) = long_attempts(stacks, shop.broker._machine, shop.testing.clock.wall_ms)
        return shop.ledger.read(finding.advice)

    first, _, last = map(shop.place, "abc")
    shop.after_paying = {
        "ship-a": lambda: shop.follow(shop.advice("task", "retry", first.id), "restart"),
        "ship-b": lambda: shop.follow(shop.advice("task", "retry", "-qshop"), "restart", "-yqshop"),
        "ship-c": lambda: shop.follow(doctors_advice(last), "restart", "--yes"),
    }
    shop.check(twice=["ship-a", "ship-b", "ship-c"])


def test_retry_of_dead_tasks(shop):
    first, parent = shop.failed_order("a"), shop.failed_order("b")
    child = shop.place("child", depends_on=[parent])
    shop.follow(shop.advice("task", "restart", first.id, code=6), "retry", first.id)
    ancestor = re.search(r"ancestor (\S+)", shop.advice("task", "retry", child.id, code=6))[1]
    shop.raftq("task", "retry", ancestor)
    shop.check()


def test_retry_once_the_unique_key_is_free(shop):
    command = ("task", "retry", shop.failed_order("a", unique_key="k").id, "--arg", "note=x")
    shop.place("b", unique_key="k")
    shop.advice(*command, code=6)
    shop.work()
    shop.raftq(*command)
    shop.check()


def test_new_call_instead_of_an_edit(shop):
    job = shop.failed_order("a", unique_key="old")
    shop.advice("task", "retry", job.id, "--arg", "note=new")
    shop.raftq("task", "cancel", job.id)
    shop.place("a", unique_key="new")
    shop.check(twice=["charge-a"])


def test_new_call_instead_of_a_superseded_one(shop):
    options = {"debounce": "1s", "debounce_key": "k"}
    job = shop.failed_order("a", **options)
    shop.place("b", **options)
    shop.advice("task", "retry", job.id, "--arg", "note=new", code=6)
    shop.testing.advance("1s")
    shop.work()
    shop.place("a", **options)
    shop.check(twice=["charge-a"])


def test_leasing_again(shop):
    (lease,) = leased(shop, "rent")
    shop.pay("rent")
    shop.testing.advance("10m")
    shop.advice("ack", lease.token, code=6)
    shop.check(twice=["rent"])


def test_requeue_of_a_cancelled_attempt(shop):
    (lease,) = leased(shop, "rent")
    shop.pay("rent")
    shop.client.cancel(lease.uuid)
    shop.advice("extend", lease.token, code=6)
    assert "raftq requeue" not in shop.raftq("requeue", lease.token, code=6)
    shop.check()


# ---------------------------------------------------------------- lost replies


def test_enqueue_after_a_lost_reply(shop):
    shop.ledger.owed.add("rent")
    shop.lose_reply(Enqueue)
    advice = shop.advice("enqueue", "raw", "rent", code=124)
    shop.work_raw()
    shop.follow(advice, "enqueue")
    shop.check()


def test_signal_after_a_lost_reply(shop):
    @shop.app.durable
    def account() -> None:
        for month in range(2):
            current().wait_signal("due", step=f"wait-{month}")
            current().step(f"pay-{month}", shop.pay, "rent")

    job = shop.start(account, "rent")
    shop.lose_reply(Signal)
    command = ("task", "signal", job.id, "due", '"May"')
    advice = shop.advice(*command, code=124)
    shop.work()
    if "May" not in shop.follow(advice, "show", job.id):
        shop.raftq(*command)
    shop.check()


def interrupted_retry_from_the_charge(shop, *selection):
    """Retry orders whose charges were refunded. The first one is charged, and dies again."""
    shop.ledger.paid.clear()
    shop.outages["ship-a"] = 1
    shop.lose_reply(RetryTask)
    command = ("task", "retry", *selection, "--from-step", "charge", "--yes")
    advice = shop.advice(*command, code=124)
    shop.testing.advance("5s")
    shop.work()
    return command, advice


def test_any_command_after_a_lost_reply(shop):
    _, advice = interrupted_retry_from_the_charge(shop, shop.failed_order("a").id)
    shop.follow(advice, "retry")
    shop.check(twice=["charge-a"])


def test_bulk_retry_from_a_step_after_a_lost_reply(shop):
    first, _ = map(shop.failed_order, "ab")
    shop.testing.advance("5s")
    began_at = shop.testing.clock.now.isoformat()
    command, _ = interrupted_retry_from_the_charge(shop, "--queue", "shop")
    shop.raftq(*command, "--until", began_at)
    shop.raftq("task", "retry", first.id)
    shop.check()


def test_bulk_retry_after_a_lost_reply(shop):
    shop.outages["ship-a"] = 1  # It dies again.
    shop.failed_order("a")
    shop.failed_order("b")
    shop.lose_reply(Sweep)
    shop.advice("task", "retry", "-yqshop", code=124)
    shop.work()
    shop.raftq("task", "retry", "-yqshop")
    shop.check()


def test_bulk_restart_after_a_lost_reply(shop):
    leased(shop, "rent", "tax", lease="10h")
    shop.testing.advance("10m")
    shop.lose_reply(Restart)
    shop.advice("task", "restart", "-yqraw", code=124)
    command = ("task", "restart", "-yqraw", "--running-for", "5m")
    shop.after_paying["rent"] = lambda: shop.raftq(*command)
    shop.work_raw()
    shop.check()


# ---------------------------------------------------------------- giving work up


@pytest.mark.parametrize(("command", "lost"), [("retry", []), ("cancel", ["ship-a"])])
def test_dead_task_that_cannot_clean_up(shop, command, lost):
    job = shop.failed_order("a")
    shop.advice("task", "cancel", job.id, "--grace", "1h", code=6)
    shop.advice("task", "cancel", "-yqshop", "--grace", "1h")
    shop.raftq("task", command, job.id)
    shop.check(lost=lost)


def test_cancel_before_an_erasure(shop):
    job = shop.place("a")
    shop.advice("task", "erase", job.id, code=6)
    shop.raftq("task", "cancel", job.id)
    shop.raftq("task", "erase", job.id)
    shop.check(lost=["charge-a", "ship-a"])


def test_cancel_of_the_task_that_needs_a_result(shop):
    @shop.app.task
    def report() -> str:
        return "x" * 500_000

    @shop.app.durable
    def send() -> None:
        current().join("join", children)
        current().sleep("night", "1h")
        shop.step("send")

    children = [report.enqueue() for _ in range(3)]
    child = children[-1]  # Its result no longer fits into the records of the join.
    shop.start(send, "send")
    advice = shop.advice("task", "erase", child.id, code=6)
    shop.raftq("task", "cancel", re.search(r"unfinished task (\S+)", advice)[1])
    shop.raftq("task", "erase", child.id)
    shop.check(lost=["send"])


@pytest.mark.parametrize(("command", "lost"), [("move", []), ("cancel", ["ship-a"])])
def test_emptying_a_queue_to_delete_it(shop, command, lost):
    shop.place("a", True)
    shop.work()
    shop.follow(shop.advice("queue", "delete", "shop", code=6), command, "--yes")
    shop.raftq("queue", "delete", "shop")
    shop.check(lost=lost)


def test_deleting_unused_queues(shop, monkeypatch):
    shop.client.spread_queue("unused")
    monkeypatch.setattr(limits, "SPREAD_QUEUES_MAX", 1)
    rejection(shop, shop.client.spread_queue, "other")
    monkeypatch.setattr(limits, "QUEUES_MAX", 2)
    rejection(shop, shop.place, "a")
    shop.raftq("queue", "delete", "other", code=6)  # It only looks unused.
    shop.raftq("queue", "delete", "unused")
    shop.place("a")
    shop.check()


@pytest.mark.parametrize(
    ("command", "lost"),
    [
        ("task retry", []),
        ("--state dead", ["ship-dead"]),
        ("--state retrying", ["ship-retrying"]),
        ("--state waiting", ["ship-waiting"]),
        ("purge", ["charge-new", "ship-new", "ship-retrying", "ship-waiting"]),
    ],
)
def test_freeing_memory(shop, monkeypatch, command, lost):
    shop.place("waiting", True)
    shop.failed_order("dead")
    shop.failed_order("retrying", max_attempts=2, backoff="10m")
    shop.place("new")
    monkeypatch.setattr(memory_advice, "_NAMED_FROM_BYTES", 0)
    advice = shop.ledger.read(memory_advice.memory_advice(shop.broker._machine).advice)
    shop.follow(advice, command, "--yes")
    shop.raftq("task", "retry", "-yqshop")
    shop.check(lost=lost)


def test_discarding_dead_tasks_at_a_limit(shop, monkeypatch):
    waiting = shop.place("waiting", True)
    shop.place("child", depends_on=[shop.failed_order("a")])
    (lease,) = leased(shop, "rent")
    shop.raftq("queue", "set", "shop", "--max-tasks", "3")
    rejection(shop, shop.place, "new")
    for limit, request in {
        "TASKS_LIVE_MAX": lambda: shop.place("new"),
        "DURABLE_BYTES_MAX": lambda: waiting.signal("note", "text"),
    }.items():
        with monkeypatch.context() as patch:
            patch.setattr(limits, limit, 1)
            rejection(shop, request)
    monkeypatch.setattr(limits, "FEEDS_LIVE_BYTES_MAX", 1)
    batch = FeedBatch(lease.token, 0, pack_entries([FeedEntry("note", b"text")]))
    shop.ledger.read(shop.client.emit([batch])[0].error_message)
    assert "1 cancelled descendant" in shop.raftq("task", "cancel", "--state", "dead", "--yes")
    shop.place("new")
    shop.check(lost=["ship-a", "charge-child", "ship-child"])


@pytest.mark.parametrize(("choice", "lost"), [("existing", "new"), ("replace", "old")])
def test_replacing_the_holder_of_a_unique_key(shop, choice, lost):
    shop.ledger.owed |= {"old", "new"}
    shop.raftq("enqueue", "raw", "old", "--unique-key", "k")
    shop.advice("enqueue", "raw", "new", "--unique-key", "k", code=6)
    shop.raftq("enqueue", "raw", "new", "--unique-key", "k", "--on-conflict", choice)
    shop.check(lost=[lost])


# ---------------------------------------------------------------- schedules


def rent_task(shop, app, queue="shop"):
    @app.task(name="rent", queue=queue)
    def rent() -> None:
        shop.pay("rent")

    shop.ledger.owed.add("rent")
    return rent


def start_worker(shop, app):
    async def declare():
        async with shop.testing.async_client() as client:
            await _declare_app(client, app, lambda: asyncio.sleep(0))

    asyncio.run(declare())


def schedule_rent(shop, queue):
    """Deploy code whose schedule ticks once before the ledger is checked."""
    app = App()
    app.schedule(every="3h")(rent_task(shop, app, queue))
    start_worker(shop, app)


def test_deleting_a_schedule_that_is_in_the_way(shop, caplog):
    rent = rent_task(shop, shop.app)
    schedule_rent(shop, "shop")
    shop.client.set_queue("shop", max_attempts=2)
    shop.advice("queue", "delete", "shop", code=6)
    shop.follow(rejection(shop, shop.app.schedule(every="1d", name="rent").save, rent), "delete")
    schedule_rent(shop, "shop")
    start_worker(shop, shop.app)
    shop.follow(shop.ledger.read(caplog.records[-1].advice), "delete")
    shop.check(lost=["rent"])


def test_deleting_a_saved_schedule(shop):
    rent_task(shop, shop.app)
    shop.ledger.owed |= {"charge-a", "ship-a"}
    shop.app.schedule(every="3h", name="rent").save(shop.order, "a")
    shop.follow(rejection(shop, schedule_rent, shop, "shop"), "delete")
    schedule_rent(shop, "shop")
    shop.check(lost=["charge-a", "ship-a"])


def test_deleting_the_schedule_of_a_moved_task(shop, caplog):
    rent_task(shop, shop.app)
    schedule_rent(shop, "other")
    schedule_rent(shop, "shop")
    shop.follow(shop.ledger.read(caplog.records[-1].advice), "delete")
    shop.check()
