"""Limits for each fair key, and which calls a declared limit binds, in testing mode."""

import asyncio
from contextlib import contextmanager

import pytest

from raftq import App, InvalidTask, current
from raftq.app.tasks.limits import declared_limits, sync_limits
from raftq.client import KeyLimit, Rate
from raftq.protocol.task_limits import UNLIMITED_KEY, LimitedTask
from raftq.protocol.wire.envelope import call_payload

ONE_AT_A_TIME = {"fair_key": "{tenant}", "concurrency_per_key": 1}
ONE_AN_HOUR = {"fair_key": "{tenant}", "rate_per_key": "1/h"}


def declare(app, module="crm", **options):
    def export(tenant: str, number: int = 0) -> str:
        return tenant

    export.__module__ = module
    return app.task(**options)(export)


@contextmanager
def running(app):
    with app.testing(realistic=True) as testing, testing.client() as client:
        yield testing, client


def results(testing):
    return sorted(record.result for record in testing.run_pending())


def call_by_name(client, queue="default", name="export"):
    return client.enqueue(queue, call_payload(name, ["acme"], {}))


def start_worker(testing, app, served=None, *, replaces=True):
    async def main():
        async with testing.async_client() as client:
            limits = declared_limits(app.tasks.values(), served, app.spread)
            return await sync_limits(client, limits, replaces=replaces)

    return asyncio.run(main())


def deployed(**options):
    app = App()
    declare(app, **options)
    return app


# ---------------------------------------------------------------- the options


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"concurrency_per_key": 2}, "concurrency_per_key limits each fair key"),
        ({"rate_per_key": "1/s"}, "rate_per_key limits each fair key"),
        ({**ONE_AT_A_TIME, "concurrency_per_key": 0}, "concurrency_per_key is 0"),
        ({**ONE_AT_A_TIME, "concurrency_per_key": True}, "concurrency_per_key is True"),
        ({**ONE_AN_HOUR, "rate_per_key": "often"}, "rate_per_key: invalid rate"),
        ({**ONE_AN_HOUR, "limit_key": "crm-{tenant}"}, "limit_key depends on the arguments"),
    ],
)
def test_invalid_limits_per_key_are_rejected(options, text):
    with pytest.raises(InvalidTask, match=text):
        declare(App(), **options)


def test_tasks_of_one_key_must_agree_on_the_limit_per_key():
    app = deployed(limit_key="crm", concurrency=5, **ONE_AN_HOUR)
    declare(app, name="other", limit_key="crm", concurrency=5)
    with pytest.raises(Exception, match="different limits for the key 'crm'"):
        declared_limits(app.tasks.values())


def test_a_limit_per_key_needs_the_home_group():
    with pytest.raises(InvalidTask, match="spread queue"):
        declare(App(spread=["default"]), **ONE_AN_HOUR)
    declare(App(spread=["default"]), spread=False, **ONE_AN_HOUR)


def test_the_total_and_each_tenant_are_limited():
    app = App()
    export = declare(app, fair_key="{tenant}", concurrency=5, concurrency_per_key=2)
    with running(app) as (_, client):
        app.enqueue_many(export.draft(tenant) for tenant in "aaaaabbbbb")
        assert len(client.lease("default", worker="w", count=10)) == 4
        app.enqueue_many(export.draft(tenant) for tenant in "cd")
        assert len(client.lease("default", worker="w", count=10)) == 1


def test_a_call_can_supply_the_fair_key_and_the_others_share_one_limit():
    app = App()
    export = declare(app, fair_key=None, rate_per_key="1/h")
    with running(app) as (testing, _):
        for tenant in "aab":
            export.options(fair_key=tenant).enqueue(tenant)
        app.enqueue_many(export.draft(tenant) for tenant in "xy")
        assert results(testing) == ["a", "b", "x"]
        testing.advance("1h")
        assert results(testing) == ["a", "y"]


def test_a_listener_is_limited_by_the_fair_key_of_its_publisher():
    app = deployed(on="exports.*", rate_per_key="1/h")
    with running(app) as (testing, _):
        for tenant in "aab":
            app.topic("exports.due", fair_key=tenant).publish(tenant)
        assert results(testing) == ["a", "b"]


# ---------------------------------------------------------------- with other features


def test_each_item_of_a_batch_counts():
    app = App()

    @app.batch(fair_key="{item}", rate_per_key="1/h")
    def index(tenants: list[str]) -> list[str]:
        return tenants

    with running(app) as (testing, _):
        app.enqueue_many(map(index.draft, "aab"))
        assert results(testing) == ["a", "b"]
        testing.advance("1h")
        assert results(testing) == ["a"]


def test_a_debounced_call_that_waits_for_its_tenant_is_replaced():
    app = App()
    export = declare(app, debounce="1s", debounce_key="{tenant}", **ONE_AN_HOUR)
    with running(app) as (testing, _):
        ran = []
        for number in range(3):
            export.enqueue("a", number)
            testing.advance("2s")
            ran += testing.run_pending()
        testing.advance("5h")
        ran += testing.run_pending()
        calls = testing.enqueued()
        assert [record.id for record in ran] == [calls[0].id, calls[2].id]


def test_a_durable_wait_frees_the_slot_and_resumes_without_a_token():
    app = App()

    @app.durable(fair_key="{tenant}", concurrency_per_key=1, rate_per_key="2/h burst 2")
    def onboard(tenant: str) -> None:
        current().sleep("pause", "1m")

    with running(app) as (testing, _):
        jobs = app.enqueue_many(map(onboard.draft, "aaa"))
        assert [record.suspended_at for record in testing.run_pending()] == ["pause"] * 2
        testing.advance("1m")
        testing.run_pending()
        assert [job.status().state for job in jobs] == ["done", "done", "blocked"]


def test_a_retry_takes_a_token_of_its_tenant():
    app = App()
    export = declare(app, backoff="1s", **ONE_AN_HOUR)
    with running(app) as (testing, _):
        job = export.enqueue("a")
        testing.fail_next(ConnectionError)
        testing.run_one()
        testing.advance("1m")
        assert testing.run_pending() == []
        assert [reason.rule for reason in job.why().reasons] == ["fair_key_limit"]
        testing.advance("1h")
        assert results(testing) == ["a"]


def test_waiting_calls_expire_and_are_cancelled_without_using_a_token():
    app = App()
    export = declare(app, result_ttl="1d", **ONE_AN_HOUR)
    with running(app) as (testing, _):
        export.enqueue("a")
        jobs = [export.options(expires="1m").enqueue("a"), *map(export.enqueue, "aa")]
        assert results(testing) == ["a"]
        jobs[1].cancel()
        testing.advance("1h")
        testing.run_pending()
        assert [job.status().state for job in jobs] == ["expired", "cancelled", "done"]


def test_cancelling_a_running_call_frees_the_slot_of_its_tenant():
    app = App()
    export = declare(app, **ONE_AT_A_TIME)
    with running(app) as (testing, client):
        first, _ = app.enqueue_many(map(export.draft, "aa"))
        assert len(client.lease("default", worker="w", count=2)) == 1
        assert testing.run_pending() == []
        first.cancel()
        testing.advance("5m")
        assert results(testing) == ["a"]


# ---------------------------------------------------------------- opting out


@pytest.mark.parametrize("key", [None, lambda tenant: None, "other"])
def test_a_call_replaces_the_declared_limit(key):
    app = App()
    export = declare(app, rate="1/h")
    with running(app) as (testing, _):
        app.enqueue_many(export.options(limit_key=key).draft(tenant) for tenant in "abc")
        app.enqueue_many(map(export.draft, "xy"))
        assert results(testing) == ["a", "b", "c", "x"]


def test_a_call_opts_out_of_a_key_that_its_task_only_shares():
    app = App()
    declare(app, name="owner", limit_key="crm", rate="1/h")
    export = declare(app, limit_key="crm")
    with running(app) as (testing, client):
        app.enqueue_many(map(export.options(limit_key=None).draft, "ab"))
        call_by_name(client), call_by_name(client)
        assert results(testing) == ["a", "acme", "b"]


def test_an_opt_out_is_not_shown():
    app = App()
    free = declare(app, rate="1/h").options(limit_key=None)
    with running(app) as (testing, _):
        assert free.enqueue("a").status().options is None
        assert [call.options for call in testing.enqueued()] == [None]
        app.schedule(every="1m", name="sync").save(free, "a")
        assert [saved.status.schedule.options for saved in app.saved_schedules()] == [None]


def test_a_schedule_can_be_saved_again_with_and_without_its_limit():
    app = App()
    export = declare(app, rate="1/d")
    save = app.schedule(every="1m", name="sync").save
    with running(app) as (testing, client):
        assert [save(export.options(limit_key=None), "a") for _ in range(2)] == [True, False]
        client.pause_schedule("sync"), client.resume_schedule("sync")
        testing.advance("3m")
        assert results(testing) == ["a"] * 3
        assert save(export, "a")
        testing.advance("3m")
        assert results(testing) == ["a"]


@pytest.mark.parametrize("options", [{}, {"on_conflict": "reject"}, {"fair_key": "{tenant}"}])
def test_an_opt_out_is_not_part_of_an_outline(options):
    """A task without a limit sends no such key, like the releases that have recorded outlines."""

    def outlines(**limit):
        task = declare(App(), **options, **limit).options(limit_key=None)
        draft = task.draft("a")
        has_key = getattr(draft._new_task.options, "limit_key", None) == UNLIMITED_KEY
        assert has_key == bool(limit)
        return [
            *map(bytes, (draft._outline(), draft._call_outline(), task._outline("a", {}, None)))
        ]

    assert outlines(rate="1/h") == outlines()


def test_a_spread_call_opts_out_without_a_key():
    app = App(spread=["wide"])
    export = declare(app, rate="1/h")
    declare(app, name="other", queue="wide")
    with running(app) as (testing, _):
        drafts = [*map(export.options(queue="wide", limit_key=None).draft, "ab")]
        assert [draft._new_task.options for draft in drafts] == [None, None]
        app.enqueue_many(drafts)
        assert results(testing) == ["a", "b"]


# ---------------------------------------------------------------- deployments


def test_a_limit_binds_the_backlog_and_calls_by_name_until_it_leaves_the_code():
    app = deployed()
    with running(app) as (testing, client):
        call_by_name(client), call_by_name(client)
        assert start_worker(testing, deployed(rate="1/h")) == ["export"]
        assert len(testing.run_pending()) == 1
        start_worker(testing, app, replaces=False)  # A recycled process has the old code.
        call_by_name(client)
        assert testing.run_pending() == []
        start_worker(testing, app)
        call_by_name(client), call_by_name(client)
        assert len(testing.run_pending()) == 2


@pytest.mark.parametrize("queue", ["billing", "crm"])
def test_a_namesake_or_a_stub_in_another_service_withdraws_nothing(queue):
    with running(deployed(queue="crm", rate="1/h")) as (testing, client):
        start_worker(testing, deployed(queue=queue), ["billing"])
        assert [status.tasks for status in client.limits()] == [[LimitedTask("crm", "export")]]


def test_a_limit_covers_the_own_queue_and_the_served_ones():
    limits = declared_limits(deployed(queue="crm", rate="1/h").tasks.values(), ["urgent"])
    expected = [LimitedTask("crm", "export"), LimitedTask("urgent", "export", False)]
    assert limits.declarations["export"].tasks == expected


@pytest.mark.parametrize(("queue", "names"), [("default", []), ("other", ["export"])])
def test_a_limit_does_not_cover_an_unlimited_task_of_the_same_name(queue, names):
    app = deployed(rate="1/h")
    unlimited = declare(app, "billing", queue=queue)
    with running(app) as (testing, client):
        app.enqueue_many(map(unlimited.draft, "ab"))
        assert results(testing) == ["a", "b"]
        (status,) = client.limits()
        assert [x.name for x in status.tasks if x.queue == "default"] == ["crm.export", *names]


def test_a_recycled_process_only_restores_missing_limits():
    app = deployed(concurrency=5, **ONE_AN_HOUR)
    with running(app) as (testing, client):
        client.set_limit("export", concurrency=1)
        assert start_worker(testing, app, replaces=False) == []
        assert client.limits()[0].limit == KeyLimit(1)
        client.set_limit("export")
        assert start_worker(testing, app, replaces=False) == ["export"]
        assert client.limits()[0].per_fair_key == KeyLimit(None, Rate(1, 3_600_000))


def test_only_a_replaced_limit_is_logged(caplog):
    with running(deployed(concurrency=5)) as (testing, _):
        start_worker(testing, deployed(concurrency=5), ["urgent"])
        start_worker(testing, deployed(concurrency=5, **ONE_AN_HOUR))
        assert caplog.messages == []
        start_worker(testing, deployed(concurrency=5, **ONE_AT_A_TIME))
        assert caplog.messages == ["limit_replaced"]


def test_the_total_applies_if_the_cluster_has_too_many_declarations(monkeypatch, caplog):
    monkeypatch.setattr("raftq.protocol.limits.LIMITED_TASKS_MAX", 0)
    with running(deployed(concurrency=5)) as (testing, client):
        assert (client.limits()[0].limit, caplog.messages) == (KeyLimit(5), ["limit_not_declared"])
        with pytest.raises(Exception, match="tasks already"):
            start_worker(testing, deployed(**ONE_AN_HOUR))
