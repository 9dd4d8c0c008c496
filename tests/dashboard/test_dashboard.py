"""The dashboard in Chromium, on three nodes with TLS and tokens."""

import re

import pytest
from playwright.sync_api import expect
from tests.dashboard.actions import (
    check_fit_and_accessibility,
    expect_text,
    ignore_errors,
    open_view,
    press,
    row,
    sign_in,
    wait_for_live_update,
)
from tests.dashboard.browser import CHROMIUM, announce, chromium, populate_cluster
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.secured import SecuredCluster, token_line

from raftq.protocol.wire.envelope import call_payload

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = SecuredCluster(tmp_path_factory.mktemp("nodes"), {"election-timeout-ms": "1500"})
    with cluster.tokens.open("a") as tokens:
        tokens.write(token_line("viewer", "rq_viewer") + ":role=view:queue=mail\n")
    with cluster:
        yield cluster


@pytest.fixture(scope="module")
def shop(client):
    return populate_cluster(client)


@pytest.fixture(scope="module")
def browser(shop):
    with chromium() as browser:
        yield browser


@pytest.mark.parametrize(("width", "scheme"), [(1_440, "light"), (390, "dark")])
def test_every_view_fits_and_is_accessible(page, client, shop, width, scheme):
    page.set_viewport_size({"width": width, "height": 900})
    page.emulate_media(color_scheme=scheme)
    for view in shop.views:
        announce(client)
        check_fit_and_accessibility(page, view)


def test_search_finds_a_task_by_any_attribute(page, shop):
    open_view(page, "tasks")
    searches = {
        "USER77@": "send('user77@example.org')",
        "q4": "fetch()",
        "web1-4711 user1@": "user1@",
        "iban": "invoice(0, month='feb', pin=***)",
        "s3cret": "No matching tasks",
        str(shop.middle): "render()",
    }
    for text, found in searches.items():
        page.get_by_role("searchbox").fill(text)
        with page.expect_response("**/v1/search?*"):
            page.keyboard.press("Enter")
        expect_text(page, found)
        assert page.locator("tbody tr").count() <= 1
    page.get_by_role("link", name="render()").click()
    expect(page.get_by_label("Parents")).to_contain_text("fetch")
    expect(page.get_by_label("Children")).to_contain_text("publish")
    open_view(page, shop.views[-2])
    expect_text(page, "attempt 1 on web2-17", "attempt 2", "bank.charge(customer, total)")


def test_bulk_actions_apply_by_error_by_selection_and_to_one_task(page, client, shop):
    expect_text(page, "400 dead tasks")
    page.get_by_role("link", name="View dead tasks").click()
    press(row(page, "TimeoutError"), "Retry")
    expect_text(page, "399 tasks will be retried")
    assert client.queue("billing").counts["dead"] == 400
    press(page, "Confirm")
    expect_text(page, "399 tasks retried")
    press(row(page, "KeyError"), "Discard", "Confirm")
    expect_text(page, "No dead tasks")

    open_view(page, "tasks?queue=billing")
    for number in (399, 397):
        row(page, f"invoice({number},").get_by_role("checkbox").check()
    expect_text(page, "2 selected")
    press(page, "Cancel tasks", "Confirm")
    assert client.queue("billing").counts["ready"] == 399
    page.get_by_label("Type 2").fill("2")
    press(page, "Confirm")
    expect(row(page, "customer 397")).to_contain_text("cancelled")
    assert client.queue("billing").counts["ready"] == 397

    open_view(page, f"task?id={shop.first}")
    press(page, "Edit")
    page.get_by_label("Priority").fill("1")
    press(page, "Confirm")
    expect_text(page, "Edit: done")
    press(page, "Run now")
    expect(page.locator("h1")).to_contain_text("ready")
    assert client.task(shop.first).priority == 1


def test_the_dashboard_moves_to_another_node_when_the_leader_is_killed(page, cluster, client):
    open_view(page, "queue?queue=mail")
    leader, charts = cluster.wait_leader(), "fetch('page/curves').then(answer => answer.json())"
    before = page.evaluate(charts)
    leader.kill()
    try:
        page.wait_for_url(lambda url: leader.http not in url and url.endswith("queue=mail"))
        client.enqueue_many("mail", [b""] * 1_000)
        expect_text(page, "1,118")
        assert abs(page.evaluate(charts)["at"][0] - before["at"][0]) < 5
        open_view(page, "overview")
        expect_text(page, f"{leader.id} cannot be reached", "unreachable", "GiB")
    finally:
        leader.start()
        cluster.wait_ready()
    ignore_errors(page, "net::ERR|status of 503")  # Requests to the dead node or its election.


def test_queues_schedules_and_nodes_can_be_managed(page, cluster, client):
    open_view(page, "queues")
    for button, paused in (("Pause all", True), ("Resume all", False)):
        press(page, button, "Confirm")
        expect_text(page, f"{button}: done")
        assert {each.settings.paused for each in client.queues()} == {paused}
    open_view(page, "queue?queue=reports")
    press(page, "Set limits")
    page.get_by_label("Rate limit").fill("7")
    wait_for_live_update(page)  # It must not clear the input.
    press(page, "Confirm")
    expect_text(page, "7 per 1")

    open_view(page, "topics")
    press(page, "Bind a queue")
    page.get_by_label("Queue", exact=True).fill("billing")
    page.get_by_label("Pattern").fill("orders.#")
    press(page, "Confirm")
    expect(row(page, "orders.#")).to_be_visible()
    assert [each.key for each in client.bindings()] == ["billing orders.#"]
    press(page, "Unbind", "Confirm")
    expect_text(page, "No bindings")

    open_view(page, "schedules")
    row(page, "year-end").locator("summary").click()
    expect(page.locator("details div")).to_have_count(5)
    press(row(page, "year-end"), "Pause")
    expect_text(page, "paused")
    press(row(page, "year-end"), "Run now", "Confirm")
    expect_text(page, "close_books()", "Timeline")

    open_view(page, "cluster")
    expect_text(page, "set_queue", "127.0.0.1")
    with page.expect_download() as download:
        page.get_by_role("link", name="Take a backup").click()
    assert raftq_inside("backup", "verify", str(download.value.path())).code == 0
    leader = cluster.wait_leader()
    press(page, "Make leader", "Confirm")
    wait_until(lambda: cluster.wait_leader() is not leader)


def test_an_unusually_long_attempt_is_highlighted(page, client):
    announce(client)
    open_view(page, "workers")
    expect_text(page, "shop:app 1.4", "1/16", re.compile(r"send\(.*average"))


_TOAST_AS_THE_LAST_EXPIRES = """async () => {
  const [start, stop, expiries] = [setTimeout, clearTimeout, new Map()];
  const rendered = () => new Promise(resolve => requestAnimationFrame(() => start(resolve, 200)));
  const toast = detail => dispatchEvent(new CustomEvent("toast", {detail}));
  window.setTimeout = (expire, ms, ...rest) => {
    const timer = start(expire, ms, ...rest);
    if (ms === 10000) expiries.set(timer, () => expire(...rest));
    return timer;
  };
  window.clearTimeout = timer => (expiries.delete(timer), stop(timer));
  await rendered();
  toast("The first message.");
  await rendered();
  const due = [...expiries.keys()];
  toast("The second message.");
  due.forEach(timer => expiries.get(timer)?.());
  await rendered();
  const shown = document.querySelector("[role=status]").textContent;
  expiries.forEach(expire => expire());
  return shown;
}"""


def test_a_message_outlasts_the_expiry_of_the_one_before(page):
    open_view(page, "queues")
    assert page.evaluate(_TOAST_AS_THE_LAST_EXPIRES) == "The second message."
    expect(page.get_by_role("status")).to_be_empty()


def test_markup_stays_text(page, client):
    task = client.enqueue(
        "odd", call_payload("f", [MARKUP], {}), name=MARKUP, limit_key=MARKUP, attempts_max=1
    )
    client.set_limit(MARKUP, concurrency=1)
    done = client.enqueue("odd", b"")
    first, second = client.lease("odd", worker="w", count=2)
    client.fail(first.token, MARKUP)
    client.ack(second.token, MARKUP.encode())
    announce(client, MARKUP, MARKUP)
    tasks = [f"task?id={each.uuid}" for each in (task, done)]
    for view in ["workers", "tasks", "dead", "queues", "cluster", f"queue?queue={MARKUP}", *tasks]:
        open_view(page, view)
        expect_text(page, "<img src=x")
        assert page.locator("img").count() == 0
    client.cancel(task.id)


def test_a_viewer_sees_its_queues_and_no_button_until_it_is_revoked(page, cluster):
    press(page, "Sign out")
    sign_in(page, "rq_viewer")
    assert page.evaluate("document.cookie") == ""
    (cookie,) = page.context.cookies()
    assert cookie["sameSite"] == "Strict" and cookie["secure"]
    for view in ("overview", "queues", "tasks", "dead", "schedules", "cluster", "workers"):
        open_view(page, view)
        assert not re.search("billing|reports|bank", page.content())
        assert set(page.get_by_role("button").all_inner_texts()) <= {
            "Sign out",
            "Search",
            "Refresh",
            "Show more",
        }
    open_view(page, "cluster")
    cluster.tokens.write_text(cluster.tokens.read_text().replace("viewer", "# viewer"))
    expect(page.get_by_label("Token")).to_be_visible()
    ignore_errors(page, "net::ERR|401")


@pytest.mark.parametrize("thousands", [42, pytest.param(100, marks=pytest.mark.extended)])
def test_many_tasks_are_paged_and_sorted_by_the_node(page, client, thousands):
    """The first name comes after the 20,000 tasks that a node scans at once, from either end."""
    queue, half = f"many-{thousands}", thousands // 2
    for name in ["m"] * half + ["a"] + ["z"] * (half - 1):
        client.enqueue_many(queue, [call_payload(name, [], {})] * 1_000)
    open_view(page, f"tasks?queue={queue}&sort=name&page=19")
    expect(row(page, "a()")).to_have_count(50)
    press(page, "Show more")
    expect(row(page, "m()")).to_have_count(50)
