"""Every list draws one page of its rows, and its filter finds the rows of all pages."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect
from tests.dashboard.actions import (
    check_fit_and_accessibility,
    click,
    expect_text,
    open_view,
    press,
    row,
    signed_in,
    wait_for_live_update,
)
from tests.dashboard.browser import CHROMIUM
from tests.support.real_nodes.secured import SecuredCluster, token_line

from raftq.protocol.commands import FailItem
from raftq.protocol.options import KeyLimit
from raftq.protocol.task_limits import NO_LIMIT, UNLIMITED_KEY, DeclareLimit, LimitedTask
from raftq.protocol.wire.envelope import call_payload

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")
COUNT = 250
PAGE = 100
# The view, the label of its list, and the text of a row that is not on the first page.
LISTS = [
    ("schedules", "Schedules", "digest-249"),
    ("queues", "Queues", "q249"),
    ("queues", "Limit keys", "key249"),
    ("topics", "Bindings", "topic.t249"),
    ("workers", "Workers", "host249"),
    ("statistics", "Task names", "job249"),
    ("cluster", "Changes", "first-change"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = SecuredCluster(tmp_path_factory.mktemp("nodes"), {"election-timeout-ms": "1500"})
    with cluster.tokens.open("a") as tokens:
        tokens.write(token_line("viewer", "rq_viewer") + ":role=view:queue=q007\n")
    with cluster:
        yield cluster


@pytest.fixture(scope="module", autouse=True)
def _filled(client):
    def declare(n):
        queue, call = f"q{n:03}", call_payload("digest", [f"customer{n:03}", "s3cret"], {}, [1])
        client.set_schedule(f"digest-{n:03}", queue, call, cron="@yearly")
        client.set_limit(f"key{n:03}", concurrency=1)
        client.bind(queue, f"topic.t{n:03}")
        client.enqueue("held", b"")
        client.lease("held", worker=f"host{n:03}", wait=30, lease="1h")
        client.enqueue(queue, call_payload(f"job{n:03}", [], {}))
        (leased,) = client.lease(queue, worker=f"w{n:03}")
        client.fail_many([FailItem(leased.token, "OSError", is_final=True)])

    client.pause("first-change")
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(declare, range(COUNT)))


def rows_of(page, label):
    return page.get_by_role("region", name=label, exact=True).locator("tbody tr")


def pager_of(page, label):
    return page.get_by_role("group", name=f"Pages of {label}")


@pytest.mark.parametrize(("view", "label", "text"), LISTS)
def test_list_draws_one_page_and_filters_all_of_them(page, view, label, text):
    open_view(page, view)
    rows, pager = rows_of(page, label), pager_of(page, label)
    expect(rows).to_have_count(PAGE)
    expect(rows.filter(has_text=text)).to_have_count(0)
    press(pager, "Next")
    wait_for_live_update(page)
    expect(pager).to_contain_text("200 of")

    pager.get_by_role("searchbox").fill(text.upper())
    expect(rows).to_have_count(1)
    expect(rows).to_contain_text(text)
    pager.get_by_role("searchbox").fill("nothing like it")
    expect(pager).to_contain_text("No matches")
    pager.get_by_role("searchbox").fill("")
    expect(pager).to_contain_text("100 of")


def test_paged_lists_fit_a_phone_and_are_accessible(page):
    page.set_viewport_size({"width": 390, "height": 900})
    for view in ("schedules", "topics"):
        check_fit_and_accessibility(page, view)


def test_pages_of_schedules_have_each_one_once_and_transfer_no_others(page):
    with page.expect_response("**/page/schedules*") as response:
        open_view(page, "schedules")
    assert len(response.value.json()["schedules"]) == PAGE
    names = rows_of(page, "Schedules").locator("td:first-child a")
    for first in range(0, COUNT, PAGE):
        expect(names).to_have_text([f"digest-{n:03}" for n in range(COUNT)][first : first + PAGE])
        press(pager_of(page, "Schedules"), "Next")
    expect(pager_of(page, "Schedules")).to_contain_text("250 of 250")


def test_schedule_is_found_by_its_call_but_not_by_a_secret(page, client):
    open_view(page, "schedules")
    field = pager_of(page, "Schedules").get_by_role("searchbox")
    field.fill("s3cret")
    expect_text(page, "No matches")
    field.fill("customer207 digest")
    expect(rows_of(page, "Schedules")).to_contain_text(["digest('customer207', ***)"])
    expect(rows_of(page, "Schedules")).to_have_count(1)
    click(page, "digest-207")
    expect(page.locator("dl")).to_contain_text("digest('customer207', ***)")
    page.go_back()
    expect(field).to_have_value("customer207 digest")

    press(row(page, "digest-207"), "Run now", "Confirm")
    expect(page.locator("h1")).to_contain_text("digest")
    (leased,) = client.lease("q207", worker="w207", wait=30)
    assert b"s3cret" in leased.payload


def test_run_now_keeps_the_opt_out_of_a_schedule(page, client):
    call = call_payload("digest", [], {})
    client.set_schedule("digest-000", "exempt", call, cron="@yearly", limit_key=UNLIMITED_KEY)
    limit = DeclareLimit("key000", KeyLimit(1), NO_LIMIT, [LimitedTask("exempt", "digest")])
    client.run(lambda inner: inner._declare_limit(limit))
    client.enqueue("exempt", call)
    assert client.lease("exempt", worker="w000", wait=30)
    open_view(page, "schedules")
    press(row(page, "digest-000"), "Run now", "Confirm")
    assert client.lease("exempt", worker="w000", wait=30)


def test_run_now_does_not_open_its_task_after_the_user_has_left(page):
    held = []
    page.route("**/v1/queues/q001/tasks", lambda route: held.append(route))
    open_view(page, "schedule?name=digest-001")
    with page.expect_request("**/v1/queues/q001/tasks"):
        press(page, "Run now", "Confirm")
    open_view(page, "topics")
    held[0].continue_()
    expect_text(page, "Run now: done")
    assert page.evaluate("location.hash") == "#/topics"


def test_token_for_one_queue_sees_only_its_schedule_and_no_pager(browser, cluster):
    with signed_in(browser, cluster, "rq_viewer") as page:
        open_view(page, "schedules")
        expect(rows_of(page, "Schedules")).to_have_count(1)
        expect_text(page, "digest('customer007', ***)")
        expect(pager_of(page, "Schedules")).to_have_count(0)


def test_task_filter_takes_a_typed_queue_instead_of_listing_all(page):
    open_view(page, "tasks")
    assert page.locator("option").count() < PAGE
    page.get_by_label("Queue", exact=True).fill("q249")
    press(page, "Search")
    expect(rows_of(page, "Tasks")).to_contain_text(["job249"])
    expect(rows_of(page, "Tasks")).to_have_count(1)


def test_busy_worker_lists_its_further_tasks_on_request(page, client):
    client.enqueue_many("busy", [call_payload("crawl", [n], {}) for n in range(30)])
    client.lease("busy", worker="busy", count=30, lease="1h")
    open_view(page, "workers")
    links = row(page, "busy").get_by_role("link")
    expect(links).to_have_count(10)
    press(page, "Show 20 more")
    expect(links).to_have_count(30)
