"""A queue's view shows which limits block its tasks, and leads to those tasks."""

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
)
from tests.dashboard.browser import CHROMIUM
from tests.support.real_nodes.parked_tasks import HEX_TENANT, park_tasks
from tests.support.real_nodes.secured import SecuredCluster, token_line

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = SecuredCluster(tmp_path_factory.mktemp("nodes"), {"election-timeout-ms": "1500"})
    with cluster.tokens.open("a") as tokens:
        tokens.write(token_line("viewer", "rq_viewer") + ":role=view:queue=crm\n")
    with cluster:
        yield cluster


@pytest.fixture(scope="module", autouse=True)
def parked(cluster):
    with ThreadPoolExecutor(1) as pool:  # Playwright runs an event loop in this thread.
        connection = {"token": cluster.token, "tls_ca": cluster.ca}
        return pool.submit(park_tasks, cluster.addresses, **connection).result()


def table(page, label):
    return page.get_by_role("region", name=label, exact=True)


def test_queue_shows_each_limit_with_its_use(page):
    open_view(page, "queue?queue=crm")
    limit = table(page, "Limit keys").get_by_role("row").filter(has_text="export")
    for text in ("3 of 50", "1 at a time", "12"):
        expect(limit).to_contain_text(text)
    expect(table(page, "Overrides")).to_contain_text(HEX_TENANT)
    expect(table(page, "Largest backlogs").locator("tbody tr").first).to_contain_text("big & co")
    expect_text(page, "14 blocked by a limit")
    expect(page.locator("dl")).not_to_contain_text("unlimited")


def test_queue_shows_a_reservation(page):
    def reserve(route):
        shown = route.fetch().json()
        shown["limits"][0]["reserved_until_ms"] = 1
        route.fulfill(json=shown)

    page.route("**/v1/queues/crm/limits*", reserve)
    open_view(page, "queue?queue=crm")
    expect(table(page, "Limit keys")).to_contain_text("3 of 50, 1 reserved")
    expect(table(page, "Overrides")).not_to_contain_text("reserved")
    page.unroute_all(behavior="ignoreErrors")


def test_queue_without_limits_is_unlimited(page, client):
    client.enqueue("plain", b"")
    open_view(page, "queue?queue=plain")
    expect(page.locator("dl")).to_contain_text("unlimited")
    expect(table(page, "Limit keys")).to_have_count(0)


@pytest.mark.parametrize(
    ("label", "link", "count"),
    [
        ("Limit keys", "export", 12),
        ("Limit keys", "smtp", 2),
        ("Overrides", "export", 3),
        ("Largest backlogs", "big & co", 8),
    ],
)
def test_each_row_links_to_its_tasks(page, label, link, count):
    open_view(page, "queue?queue=crm")
    click(table(page, label), link)
    expect(table(page, "Tasks").locator("tbody tr")).to_have_count(count)
    page.get_by_label("Sort by").select_option("oldest")  # This submits the form again.
    expect_text(page, "This order covers")
    expect(table(page, "Tasks").locator("tbody tr")).to_have_count(count)


def test_bulk_action_covers_only_the_tasks_of_the_fair_key(page, client):
    for tenant in ["many"] * 60 + ["few"] * 5:  # More than a page, so the node selects them.
        client.enqueue("bulk", b"", fair_key=tenant)
    open_view(page, "queue?queue=bulk")
    click(table(page, "Largest backlogs"), "many")
    press(page, "Cancel tasks")
    expect(page.get_by_role("dialog")).to_contain_text("with the fair key many")
    expect(page.get_by_role("dialog")).to_contain_text("60 tasks will be cancelled")


def test_overview_shows_the_age_of_parked_tasks(page):
    open_view(page, "")
    expect(row(page, "crm").locator('[data-label="Oldest"]')).not_to_be_empty()
    expect(row(page, "crm")).to_contain_text("limited")


def test_overrides_are_paged_and_filtered(page, client):
    client.set_queue("tenants", concurrency=1)
    with ThreadPoolExecutor(16) as pool:
        for number in range(120):
            pool.submit(client.set_override, "tenants", "x", fair_key=f"t{number:03}", rate="1/s")
    open_view(page, "queue?queue=tenants")
    expect(table(page, "Overrides").locator("tbody tr")).to_have_count(100)
    page.get_by_label("Filter Overrides").fill("t119")
    expect(table(page, "Overrides").locator("tbody tr")).to_have_count(1)


def test_note_about_a_growing_backlog_links_to_its_queue(page):
    note = {"code": "growing_backlog", "subject": "crm", "queue": "crm", "text": "it grows"}

    def add_note(route):
        route.fulfill(json={"findings": [], "notes": [note], "coverage": {"is_available": True}})

    page.route("**/v1/findings", add_note)
    open_view(page, "queues")
    open_view(page, "")
    click(page, "View the queue")
    expect(page.locator("h1")).to_have_text("crm")


def test_token_for_one_queue_sees_its_limits_and_why_a_task_waits(browser, cluster, parked):
    with signed_in(browser, cluster, "rq_viewer") as page:
        open_view(page, "queue?queue=crm")
        expect(table(page, "Limit keys")).to_contain_text("3 of 50")
        open_view(page, f"task?id={parked[HEX_TENANT]}")
        expect_text(page, "under limit key 'export'", "under the override of task 'export'")


@pytest.mark.parametrize("width", [1_280, 375])
def test_view_fits_and_is_accessible(page, width):
    page.set_viewport_size({"width": width, "height": 720})
    open_view(page, "queue?queue=crm")
    expect(table(page, "Overrides")).to_be_visible()
    check_fit_and_accessibility(page, "queue?queue=crm")
