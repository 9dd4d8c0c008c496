"""Views agree with each other, label their numbers, and keep their parts in place."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect
from tests.dashboard.actions import open_view, press, row
from tests.dashboard.browser import CHROMIUM
from tests.support.real_nodes.durable_tasks import suspended
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.parked_tasks import park_tasks
from tests.support.real_nodes.secured import SecuredCluster

from raftq.protocol.commands import SuspendItem

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")
_TIME_LABEL_WIDTH = """canvas => {
  const context = document.createElement("canvas").getContext("2d");
  context.font = canvas.getContext("2d").font;
  return context.measureText("00:00:00").width;
}"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SecuredCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def parked(cluster):
    with ThreadPoolExecutor(1) as pool:  # Playwright runs an event loop in this thread.
        pool.submit(park_tasks, cluster.addresses, token=cluster.token, tls_ca=cluster.ca).result()


def detail(page, name):
    return page.locator(f"dt:text-is('{name}') + dd")


def failed_once(client, queue, delay=0):
    task = client.enqueue(queue, payload(queue))
    (lease,) = client.lease(queue, worker="w")
    time.sleep(0.01)  # An attempt of 0 ms would have no bar.
    client.fail(lease.token, "OSError: no route", delay=delay)
    return task.uuid


def test_scheduled_and_retrying_tasks_show_when_they_are_due(page, client):
    scheduled = client.enqueue("later", payload("remind"), delay="5h").uuid
    for task_id, hours in ((scheduled, 5), (failed_once(client, "backoff", delay="3h"), 3)):
        open_view(page, f"task?id={task_id}")
        expect(detail(page, "Not before")).to_have_text(re.compile(rf":\d\d\s.*\(in {hours}\sh\)"))
    press(page, "Run now")
    expect(detail(page, "Not before")).to_have_count(0)


def test_suspended_attempt_counts_in_the_list_and_on_the_page(page, client):
    task_id = suspended(client, "orders", signals=["approved"])
    open_view(page, "tasks?queue=orders")
    expect(row(page, "fulfil").locator("[data-label=Attempts]")).to_have_text("1")
    open_view(page, f"task?id={task_id}")
    expect(detail(page, "Attempts")).to_have_text("1 of 5")


def test_suspended_attempt_is_added_to_those_before_the_last_step(page, client):
    task_id = failed_once(client, "resumed")
    (lease,) = client.lease("resumed", worker="w", wait="10s")
    client.checkpoint(lease.token, "reserve", b"")
    client.suspend_many([SuspendItem(lease.token, "approval", signals=["approved"])])
    open_view(page, f"task?id={task_id}")
    expect(detail(page, "Attempts")).to_contain_text("2 in all, 1 of 5")


def test_each_legend_of_the_statistics_names_its_period(page, client):
    for queue in ("first", "second"):
        failed_once(client, queue, delay="1h")
    open_view(page, "statistics")
    attempts = page.get_by_label("Attempts per minute")
    expect(attempts.locator(".legend")).to_contain_text("Total of the last hour")
    expect(page.get_by_label("Failure ratio").locator(".legend")).to_contain_text("Last hour")
    expect(page.get_by_role("figure", name="Run time")).to_contain_text("Latest minute")
    attempts.locator(".u-over").hover()
    expect(attempts.locator(".legend")).to_contain_text("This minute")


@pytest.mark.parametrize("view", ["queues", "queue?queue=crm"])
def test_limit_key_reads_the_same_in_both_views(page, parked, view):
    open_view(page, view)
    limit = row(page.get_by_role("region", name="Limit keys"), "export")
    expect(limit.locator("[data-label=Parked]")).to_have_text("12")
    expect(limit.locator("[data-label=Rate]")).to_have_text("unlimited")


@pytest.mark.parametrize(("key", "warnings"), [("export", 1), ("smtp", 0)])
def test_only_a_declared_limit_warns_that_an_edit_does_not_last(page, parked, key, warnings):
    open_view(page, "queues")
    press(row(page, key), "Edit")
    expect(page.get_by_label("Key", exact=True)).to_have_value(key)
    expect(page.get_by_role("dialog").get_by_role("note")).to_have_count(warnings)


def test_legend_of_a_timeline_has_the_colours_of_its_bars(page, client):
    open_view(page, f"task?id={failed_once(client, 'colours')}")
    running = page.get_by_label("Time by activity").locator("li", has_text="running")
    expect(running.locator(".bar")).to_have_class([re.compile("failure")])
    client.lease("colours", worker="w", lease="1h")
    expect(running.locator(".bar")).to_have_class([re.compile("failure"), re.compile("work")])


def test_label_at_the_end_of_a_time_axis_is_not_clipped(page):
    open_view(page, "overview")
    expect(page.locator(".u-over").first).to_be_visible()
    canvas = page.locator("canvas").first
    outer, plot = canvas.bounding_box(), page.locator(".u-over").first.bounding_box()
    margin = outer["x"] + outer["width"] - plot["x"] - plot["width"]
    assert margin >= canvas.evaluate(_TIME_LABEL_WIDTH) / 2


def test_search_button_is_never_alone_on_its_line(page):
    open_view(page, "tasks?state=waiting")
    for width in range(1_300, 700, -50):
        page.set_viewport_size({"width": width, "height": 720})
        button = page.get_by_role("button", name="Search", exact=True).bounding_box()
        field = page.get_by_label("Sort by").bounding_box()
        assert button["y"] == pytest.approx(field["y"], abs=5), width


def test_siblings_of_a_workflow_are_drawn_in_the_order_of_their_creation(page, client):
    roots = [client.enqueue("books", payload("download", n)).uuid for n in range(3)]
    counts = [client.enqueue("books", payload("count"), depends_on=root).uuid for root in roots]
    total = client.enqueue("books", payload("total"), depends_on=counts).uuid
    mails = [client.enqueue("books", payload("mail", n), depends_on=total).uuid for n in range(3)]
    open_view(page, f"workflow?id={total}")
    for level in (roots, counts, mails):
        lefts = [page.locator(f"a.box[href$='{task}']").bounding_box()["x"] for task in level]
        assert lefts == sorted(lefts)
