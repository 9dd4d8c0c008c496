"""Services that share a cluster keep their own schedules and limits."""

import asyncio
from datetime import UTC, datetime

import pytest
from msgspec import structs
from tests.support.asyncs import asynchronous
from tests.support.fakes.fake_access import FakeAccess

from raftq import App
from raftq.app.application import schedules
from raftq.app.tasks.limits import declared_limits, sync_limits
from raftq.protocol.errors import InvalidRequest


def service(module, queue, *other_queues, concurrency=None, **options):
    app = App()

    def cleanup() -> None: ...

    cleanup.__module__ = module
    app.schedule(every="1h", **options)(app.task(queue=queue, concurrency=concurrency)(cleanup))
    for each in other_queues:
        app.task(name=f"other-{each}", queue=each)(lambda: None)
    return app


class Cluster:
    """An in-memory cluster in which services start."""

    def __init__(self, host, caplog):
        self.access, self._caplog = host.access, caplog

    def start(self, app):
        """Register an App's schedules, and return the warnings."""
        self._caplog.clear()
        app.access = self.access
        app.sync_schedules()
        return self._caplog.messages

    def call(self, method, *args):
        return self.access.run(lambda client: getattr(client, method)(*args))

    def queues(self):
        return {each.name: each.schedule.queue for each in self.call("schedules")}

    def left_over(self, app):
        queues = {task.queue for task in app.tasks.values()}
        return self.access.run(lambda client: schedules.left_over(client, app.schedules, queues))


@pytest.fixture
def cluster(caplog):
    host = App()
    with host.testing(datetime(2027, 1, 1, tzinfo=UTC)):
        yield Cluster(host, caplog)


@pytest.mark.parametrize("modules", [("billing", "search"), ("tasks", "tasks")])
def test_two_services_keep_their_schedules_of_one_name(cluster, modules):
    billing, search = service(modules[0], "billing"), service(modules[1], "search")
    assert cluster.start(billing) == []
    assert cluster.start(search) == ["schedule_name_shared"]
    assert cluster.queues() == {"cleanup": "billing", "cleanup.search": "search"}
    cluster.call("pause_schedule", "cleanup.search")
    before = cluster.call("schedules")
    assert (cluster.start(billing), cluster.start(search)) == ([], ["schedule_name_shared"])
    assert cluster.call("schedules") == before
    assert cluster.left_over(billing) == cluster.left_over(search) == []


@pytest.mark.parametrize("advice", ["name it", "delete the other"])
def test_either_advice_ends_the_warning_and_keeps_the_schedule(cluster, advice):
    cluster.start(service("tasks", "billing"))
    cluster.start(service("tasks", "search"))
    tick = cluster.call("schedule", "cleanup.search").next_at_ms
    if advice == "delete the other":
        cluster.call("delete_schedule", "cleanup")
    name = "cleanup.search" if advice == "name it" else None
    assert cluster.start(service("tasks", "search", name=name)) == []
    on_search = [each for each in cluster.call("schedules") if each.schedule.queue == "search"]
    assert [(each.name, each.next_at_ms) for each in on_search] == [("cleanup.search", tick)]


@pytest.mark.parametrize(
    "moved",
    [
        lambda: service("jobs", "old"),
        lambda: service("tasks", "new", "old"),
        lambda: service("jobs", "new", name="cleanup"),
    ],
)
def test_a_task_that_moves_keeps_its_one_schedule_and_its_pause(cluster, moved):
    cluster.start(service("tasks", "old"))
    cluster.call("pause_schedule", "cleanup")
    app = moved()
    assert (cluster.start(app), cluster.start(app)) == (["schedule_replaced"], [])
    assert cluster.queues() == {"cleanup": app.tasks["cleanup"].queue}
    assert cluster.call("schedule", "cleanup").schedule.paused


@pytest.mark.parametrize(("module", "is_paused"), [("tasks", True), ("search", False)])
def test_a_second_schedule_starts_paused_if_a_paused_task_may_have_moved(
    cluster, module, is_paused
):
    cluster.start(service("tasks", "old"))
    cluster.call("pause_schedule", "cleanup")
    assert ("schedule_starts_paused" in cluster.start(service(module, "new"))) == is_paused
    assert cluster.call("schedule", "cleanup.new").schedule.paused == is_paused


def test_a_schedule_of_a_released_version_keeps_its_name_and_its_tick(cluster):
    app = service("tasks", "billing")
    released = structs.replace(
        app.schedules["cleanup"].definition(), payload=app.tasks["cleanup"].payload((), {}, {})
    )
    cluster.call("put_schedule", "cleanup", released)
    tick = cluster.call("schedule", "cleanup").next_at_ms
    assert cluster.start(app) == []
    assert [(x.name, x.next_at_ms) for x in cluster.call("schedules")] == [("cleanup", tick)]


def test_a_stand_in_is_left_over_once_its_queue_has_the_declared_name_too(cluster):
    search = service("search", "search")
    cluster.start(service("billing", "billing"))
    cluster.start(search)
    cluster.call("put_schedule", "cleanup", search.schedules["cleanup"].definition())
    assert cluster.left_over(search) == ["cleanup.search"]


def test_a_stand_in_gets_a_valid_name_and_replaces_no_other_schedule(cluster):
    for queue in ("billing", "q" * 127 + "1", "q" * 127 + "2"):
        cluster.start(service("tasks", queue))
    assert len(cluster.queues()) == 3
    cluster.start(service("mail", "mail", name="cleanup.search"))
    with pytest.raises(InvalidRequest, match="choose a name"):
        cluster.start(service("search", "search"))


@asynchronous
async def test_services_that_start_together_both_get_a_schedule(monkeypatch):
    monkeypatch.setattr(schedules, "_RECHECK_SECONDS", 0)
    access = FakeAccess()
    client, both_have_read = await access.client(), asyncio.Barrier(2)
    apps = [service(name, name) for name in ("billing", "search")]

    class Racing:
        schedules = client.schedules

        async def put_schedule(self, name, schedule):
            if name == "cleanup":
                await both_have_read.wait()
            return await client.put_schedule(name, schedule)

    await asyncio.gather(
        *(schedules.sync_schedules(Racing(), list(app.schedules.values())) for app in apps)
    )
    assert sorted(each.queue for each in access.schedules.values()) == ["billing", "search"]


def test_replacing_a_different_limit_is_logged(cluster, caplog):
    for concurrency, warnings in [(1, []), (1, []), (5, ["limit_replaced"])]:
        limits = declared_limits(service("tasks", "q", concurrency=concurrency).tasks.values())
        cluster.access.run(lambda client, limits=limits: sync_limits(client, limits))
        assert caplog.messages == warnings
