"""A producer tries another group if one is full, and waits only if all of them are."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import pytest
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.installations import clusters, installation, one_per_group

from raftq import App, Client, Hook
from raftq.app.tasks.placement import placed
from raftq.client.groups import shared_views
from raftq.client.groups.directory import Directory
from raftq.client.transport.fail_fast import is_resent
from raftq.client.transport.retries import ClusterTransport
from raftq.protocol.commands import Enqueue, EnqueueParts, new_tasks
from raftq.protocol.errors import (
    Conflict,
    ConnectionLost,
    ErrorReason,
    OutcomeUnknown,
    QueueFull,
    RateLimited,
)
from raftq.protocol.options import NewTask
from raftq.protocol.placement import in_group, spread_group

GROUPS = (0, 1, 2)
ROUTES = {
    "enqueue": lambda app, task: task.enqueue(),
    "aenqueue": lambda app, task: asyncio.run(task.aenqueue()),
    "draft": lambda app, task: task.draft().enqueue(),
    "enqueue_many": lambda app, task: app.enqueue_many([task.draft(), *[task.draft()] * 2])[-1],
    "workflow": lambda app, task: app.chain(task.s(), task.s()).enqueue(),
    "client": lambda app, task: app._access.run(lambda x: x.enqueue_spread(*app.spread, [b"x"]))[0],
}
each_route = pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)


def group_of(job):
    return spread_group(getattr(job.id, "bytes", job.id))


def declare(app):
    (queue,) = app.spread
    return app.task(queue=queue, name="resize")(lambda previous=None: None)


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    with installation(tmp_path_factory.mktemp("groups"), len(GROUPS), "q") as started:
        yield started[0].addresses


@pytest.fixture
def client(addresses):
    with Client(addresses, timeout=30) as client:
        yield client
        fill(client)


def fill(client, *full):
    for number in GROUPS:
        client.group(number).set_quota(max_tasks=0 if number in full else None)


@each_route
@pytest.mark.parametrize("free", GROUPS)
def test_every_route_finds_the_only_group_with_capacity(addresses, client, route, free):
    fill(client, *set(GROUPS) - {free})
    before = client.queue("q").enqueued
    with App(addresses, spread=["q"], timeout=30) as app:
        task = declare(app)
        assert {group_of(route(app, task)) for _ in range(5)} == {free}
    assert client.queue("q").enqueued - before in (5, 10)


@each_route
def test_a_programs_first_call_leaves_a_full_home_group(addresses, client, route, monkeypatch):
    fill(client, 0)
    monkeypatch.setattr(shared_views, "latest", lambda key: None)
    with App(addresses, spread=["q"], timeout=30) as app:
        assert group_of(route(app, declare(app))) != 0


@each_route
def test_a_call_waits_for_its_timeout_and_raises_if_all_groups_are_full(addresses, client, route):
    fill(client, *GROUPS)
    before, began_at = client.queue("q").enqueued, time.monotonic()
    with App(addresses, spread=["q"], timeout=2.5) as app, pytest.raises(QueueFull):
        route(app, declare(app))
    assert time.monotonic() - began_at > 1.4  # It skips a pause that would outlast the timeout.
    assert client.queue("q").enqueued == before


@pytest.mark.parametrize("route", [*ROUTES][:-1])
def test_groups_that_lack_the_queue_count_as_full(addresses, client, route, monkeypatch):
    client.group(0).spread_queue("uncopied")
    assert not client.group(1).groups().spread("uncopied")
    fill(client, 0)
    monkeypatch.setattr(shared_views, "latest", lambda key: None)
    with App(addresses, spread=["uncopied"], timeout=1) as app, pytest.raises(QueueFull):
        ROUTES[route](app, declare(app))


@pytest.fixture
def delayed(monkeypatch):
    """Hold back the first enqueue for group 1 like a slow network, and record the rejections."""
    attempt = ClusterTransport._attempt
    seen = SimpleNamespace(call=None, key=None, rejections=[], is_arriving=False)

    async def delaying(transport, address, call, deadline, shared, key):
        if not isinstance(call, Enqueue | EnqueueParts) or spread_group(new_tasks(call)[0].id) != 1:
            return await attempt(transport, address, call, deadline, shared, key)
        if seen.call is None:
            seen.call, seen.key = call, key
            raise ConnectionLost("the request is still in transit")
        if seen.is_arriving:
            call, key = seen.call, seen.key
        try:
            return await attempt(transport, address, call, deadline, shared, key)
        except Conflict:
            seen.rejections.append("resent" if is_resent() else "first call")
            raise

    monkeypatch.setattr(ClusterTransport, "_attempt", delaying)
    # A client assumes that a group which it has not read yet has every queue.
    monkeypatch.setattr(Directory, "_takes", lambda _, group, queues: not group.is_failing)
    return seen


@pytest.mark.parametrize(
    ("route", "phase"),
    [*[(route, "first call") for route in ROUTES], ("enqueue", "resent"), ("client", "resent")],
)
def test_a_delayed_request_makes_no_duplicate_once_its_queue_arrives(
    addresses, client, delayed, route, phase
):
    queue = f"late-{route}-{phase[0]}"
    client.group(0).spread_queue(queue)
    fill(client, 0, 2)
    with App(addresses, spread=[queue], timeout=30) as app, ThreadPoolExecutor() as threads:
        job = threads.submit(ROUTES[route], app, declare(app))
        wait_until(lambda: phase in delayed.rejections)
        client.set_queue(queue, max_attempts=3)  # This copies the queue to every group.
        fill(client)
        job.result()
    delayed.is_arriving, tasks = True, new_tasks(delayed.call)
    with suppress(Conflict):  # A request with an idempotency key gets the stored rejection.
        client.group(1).enqueue_many(queue, tasks)
    assert client.queue(queue).enqueued == len(tasks)


def test_a_delayed_request_leaves_the_outcome_unknown_while_its_queue_is_missing(
    addresses, client, delayed
):
    client.group(0).spread_queue("missing")
    fill(client, 0, 2)
    with App(addresses, spread=["missing"], timeout=3) as app, pytest.raises(OutcomeUnknown):
        declare(app).enqueue()
    assert delayed.rejections


def test_a_rejection_that_is_stored_for_the_delayed_request_too_is_final(client, delayed):
    client.group(0).spread_queue("keyed")
    task = NewTask(in_group(bytes(16), 1), b"x")  # A caller's own id gives the call a key.
    with pytest.raises(Conflict, match="keyed is not spread here"):
        client.group(1).enqueue_many("keyed", [task], timeout=5)
    assert delayed.rejections == ["first call"]


def test_the_rejection_by_a_retired_group_is_final_despite_a_delayed_request(tmp_path, delayed):
    with (
        installation(tmp_path, 2, "q") as (home, extra),
        Client(home.addresses) as client,
        Client(extra.addresses) as direct,
    ):
        client.drain_group(1)
        client.retire_group(1)
        assert direct.groups().is_retired
        task = NewTask(in_group(client.new_id(), 1), b"x")
        with pytest.raises(Conflict, match="it is retired") as raised:
            direct.enqueue_many("q", [task])
        assert delayed.call and raised.value.has_reason(ErrorReason.GROUP_CLOSED)


@pytest.mark.parametrize("freed", GROUPS)
def test_a_waiting_call_uses_whichever_group_is_freed(addresses, client, freed):
    fill(client, *GROUPS)
    with App(addresses, spread=["q"], timeout=30) as app, ThreadPoolExecutor() as threads:
        job = threads.submit(declare(app).enqueue)
        with pytest.raises(TimeoutError):
            job.result(0.5)
        client.group(freed).set_quota(max_tasks=None)
        assert group_of(job.result()) == freed


def test_the_limits_of_a_queue_apply_to_each_group(addresses, client):
    client.spread_queue("limited")
    client.set_queue("limited", enqueue_rate="1/h")
    with App(addresses, spread=["limited"], timeout=30) as app:
        task = declare(app)
        assert {group_of(task.enqueue()) for _ in GROUPS} == set(GROUPS)
        with pytest.raises(RateLimited):
            task.enqueue()


def test_tasks_that_need_one_group_stay_there(addresses, client):
    fill(client, 0, 1)
    with App(addresses, spread=["q"], timeout=1) as app:
        task = declare(app)
        with placed(1):
            seen = task.draft()
        seen_id = seen.id
        far, not_spread = task.options(delay="2h"), task.options(spread=False)
        for enqueue in (seen.enqueue, far.enqueue, far.draft().enqueue, not_spread.enqueue):
            with pytest.raises(QueueFull):
                enqueue()
        with pytest.raises(QueueFull):
            client.group(0).enqueue_spread("q", [b"x"], timeout=1)
        fill(client)
        assert seen.enqueue().id == seen_id


def test_a_draft_keeps_an_id_that_is_read_while_it_waits(addresses, client):
    fill(client, *GROUPS)
    with App(addresses, spread=["q"], timeout=30) as app, ThreadPoolExecutor() as threads:
        draft = declare(app).draft()
        job = threads.submit(draft.enqueue)
        wait_until(lambda: draft._claim)
        seen_id = draft.id
        fill(client, spread_group(seen_id.bytes))
        with pytest.raises(TimeoutError):
            job.result(1.5)
        fill(client)
        assert job.result().id == seen_id


def test_the_drafts_of_an_app_with_hooks_avoid_a_group_that_was_full(addresses, client):
    fill(client, 0, 1)
    with App(addresses, spread=["q"], timeout=0.5, hooks=[Hook()]) as app:
        task, rejected = declare(app), 0
        for _ in range(30):
            try:
                task.draft().enqueue()
            except QueueFull:
                rejected += 1
            time.sleep(0.1)
    assert rejected <= 2


def test_a_call_that_spans_groups_waits_for_the_full_one(addresses, client):
    fill(client, 1)
    with App(addresses, spread=["q"], timeout=30) as app, ThreadPoolExecutor() as threads:
        task = declare(app)
        with placed(1):
            seen = task.draft()
        assert spread_group(seen.id.bytes) == 1
        jobs = threads.submit(app.enqueue_many, [task.options(spread=False).draft(), seen])
        with pytest.raises(TimeoutError):
            jobs.result(1.5)
        fill(client)
        assert [group_of(job) for job in jobs.result()] == [None, 1]


def test_new_drafts_avoid_the_full_group_of_a_call_that_spanned_groups(addresses, client):
    fill(client, 1)
    with App(addresses, spread=["q"], timeout=0.5) as app:
        task = declare(app)
        with placed(1):
            seen = task.draft()
        assert seen.id
        with pytest.raises(OutcomeUnknown, match="group 1"):
            app.enqueue_many([task.options(spread=False).draft(), seen])
        assert len(one_per_group(task.draft, {0, 2})) == 2


def test_a_group_that_asks_for_too_long_a_wait_does_not_end_the_call(addresses, client):
    fill(client, 1, 2)
    client.set_quota(enqueue_rate="1/h")
    with App(addresses, spread=["q"], timeout=30) as app, ThreadPoolExecutor() as threads:
        task = declare(app)
        assert group_of(task.enqueue()) == 0
        job = threads.submit(task.enqueue)
        with pytest.raises(TimeoutError):
            job.result(3.5)
        client.group(2).set_quota(max_tasks=None)
        assert group_of(job.result()) == 2
    client.set_quota(enqueue_rate=None)


@pytest.mark.parametrize("freed", [0, 1])
def test_drafts_that_all_groups_have_rejected_can_still_go_to_any(addresses, client, freed):
    fill(client, *GROUPS)
    with App(addresses, spread=["q"], timeout=1.5) as app:
        drafts = [declare(app).draft()]
        with pytest.raises(QueueFull):
            app.enqueue_many(drafts)
        client.group(freed).set_quota(max_tasks=None)
        assert [group_of(job) for job in app.enqueue_many(drafts)] == [freed]


def test_a_call_that_waits_in_a_single_group_moves_to_an_added_one(tmp_path):
    with (
        clusters(tmp_path, 2) as (home, extra),
        Client(home.addresses) as client,
        App(home.addresses, spread=["q"], timeout=60) as app,
        ThreadPoolExecutor() as threads,
    ):
        task = declare(app)
        client.spread_queue("q")
        for _ in range(20):  # A blocking caller then has its direct connection.
            task.enqueue()
        client.set_quota(max_tasks=20)
        job = threads.submit(task.enqueue)
        with pytest.raises(TimeoutError):
            job.result(0.5)
        client.add_group(extra.addresses)
        assert group_of(job.result()) == 1
