"""The dashboard in Chromium, on three nodes with TLS and tokens."""

import re

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect
from tests.page.browser import CHROMIUM, announce, chromium, furnish
from tests.support.clusters import raftq_inside, wait_until
from tests.support.secured import SecuredCluster

from raftq.client import Client
from raftq.protocol.credentials import token_line
from raftq.protocol.envelope import call_payload

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh chromium")
expect.set_options(timeout=20_000)
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = SecuredCluster(tmp_path_factory.mktemp("nodes"), {"election-timeout-ms": "1500"})
    with cluster.tokens.open("a") as tokens:
        tokens.write(token_line("viewer", "rq_viewer") + ":role=view:queue=mail\n")
    with cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses, token=cluster.token, tls_ca=cluster.ca) as client:
        yield client


@pytest.fixture(scope="module")
def shop(client):
    return furnish(client)


@pytest.fixture(scope="module")
def browser(shop):
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser, cluster):
    page, asked = browser.new_page(ignore_https_errors=True), set()
    page.errors = []
    page.on("console", lambda said: said.type == "error" and page.errors.append(said.text))
    page.on("pageerror", lambda error: page.errors.append(str(error)))
    page.on("request", lambda request: asked.add(request.url.split("/")[2]))
    page.goto(f"https://{cluster.wait_leader().http}/")
    sign_in(page, cluster.token)
    yield page
    assert not page.errors and asked <= {node.http for node in cluster.nodes}
    page.close()


def sign_in(page, token):
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")
    expect(page.get_by_role("navigation")).to_be_visible()


def go(page, view):
    page.goto(f"{page.url.partition('#')[0]}#/{view}")
    page.wait_for_timeout(50)
    expect(page.locator("h1")).to_be_visible()
    expect(page.get_by_text("Reading…")).to_have_count(0)


def sees(page, *texts):
    for text in texts:
        expect(page.locator("main")).to_contain_text(text)


def press(where, *buttons):
    for name in buttons:
        where.get_by_role("button", name=name, exact=True).first.press("Enter")


def row(page, text):
    return page.get_by_role("row").filter(has_text=text)


@pytest.mark.parametrize(("width", "scheme"), [(1_440, "light"), (390, "dark")])
def test_every_view_fits_and_is_accessible(page, client, shop, width, scheme):
    page.set_viewport_size({"width": width, "height": 900})
    page.emulate_media(color_scheme=scheme)
    for view in shop.views:
        announce(client)
        go(page, view)
        found = Axe().run(page)
        assert not found.violations_count, f"{view}: {found.generate_report()}"
        assert page.evaluate("document.documentElement.scrollWidth") <= width, view


def test_a_task_is_found_by_whatever_is_known_of_it(page, shop):
    go(page, "tasks")
    searches = {
        "USER77@": "send('user77@example.org')",
        "q4": "fetch()",
        "web1-4711": "user1@",
        "iban": "invoice(0, month='feb', pin=***)",
        "s3cret": "No task matches",
        str(shop.middle): "render()",
    }
    for text, found in searches.items():
        page.get_by_role("searchbox").fill(text)
        with page.expect_response("**/page/tasks"):
            page.keyboard.press("Enter")
        sees(page, found)
        assert page.locator("tbody tr").count() <= 1
    page.get_by_role("link", name="render()").click()
    expect(page.get_by_label("Parents")).to_contain_text("fetch()")
    expect(page.get_by_label("Children")).to_contain_text("publish()")
    go(page, shop.views[-2])
    sees(page, "attempt 1 on web2-17", "attempt 2", "bank.charge(customer, total)")


def test_tasks_are_mended_by_error_by_selection_and_alone(page, client, shop):
    sees(page, "400 dead tasks")
    page.get_by_role("link", name="See why").click()
    press(row(page, "TimeoutError"), "Redrive")
    sees(page, "399 tasks will be redriven")
    assert client.queue("billing").counts["dead"] == 400
    press(page, "Confirm")
    sees(page, "399 tasks redriven")
    press(row(page, "KeyError"), "Discard", "Confirm")
    sees(page, "No task is dead")

    go(page, "tasks?queue=billing")
    for number in (399, 397):
        row(page, f"invoice({number},").get_by_role("checkbox").check()
    sees(page, "2 picked")
    press(page, "Cancel", "Confirm")
    assert client.queue("billing").counts["ready"] == 399
    page.get_by_label("Type 2").fill("2")
    press(page, "Confirm")
    expect(row(page, "customer 397")).to_contain_text("cancelled")
    assert client.queue("billing").counts["ready"] == 397

    go(page, f"task?id={shop.first}")
    press(page, "Edit")
    page.get_by_label("Priority").fill("1")
    press(page, "Confirm")
    sees(page, "Edit: done")
    press(page, "Run now")
    expect(page.locator("h1")).to_contain_text("ready")
    assert client.task(shop.first).priority == 1


def test_the_page_goes_on_with_another_node_when_the_leader_is_killed(page, cluster, client):
    go(page, "queue?queue=mail")
    leader, curves = cluster.wait_leader(), "fetch('page/curves').then(answer => answer.json())"
    before = page.evaluate(curves)
    leader.kill()
    try:
        page.wait_for_url(lambda url: leader.http not in url and url.endswith("queue=mail"))
        client.enqueue_many("mail", [b""] * 1_000)
        sees(page, "1,118")
        assert abs(page.evaluate(curves)["at"][0] - before["at"][0]) < 5
        go(page, "overview")
        sees(page, f"{leader.id} cannot be reached", "away", "GiB")
    finally:
        leader.start()
        cluster.wait_ready()
    page.errors[:] = [each for each in page.errors if "net::ERR" not in each]  # Of the dead node.


def test_queues_schedules_and_nodes_are_steered(page, cluster, client):
    go(page, "queues")
    for button, paused in (("Pause all", True), ("Resume all", False)):
        press(page, button, "Confirm")
        sees(page, f"{button}: done")
        assert {each.settings.paused for each in client.queues()} == {paused}
    go(page, "queue?queue=reports")
    press(page, "Set limits")
    page.get_by_label("Starts").fill("7")
    page.wait_for_timeout(1_200)  # News must not take what was typed.
    press(page, "Confirm")
    sees(page, "7 in 1")

    go(page, "topics")
    press(page, "Bind a queue")
    page.get_by_label("Queue", exact=True).fill("billing")
    page.get_by_label("Pattern").fill("orders.#")
    press(page, "Confirm")
    expect(row(page, "orders.#")).to_be_visible()
    assert [each.key for each in client.bindings()] == ["billing orders.#"]
    press(page, "Unbind", "Confirm")
    sees(page, "No queue listens")

    go(page, "schedules")
    row(page, "year-end").locator("summary").click()
    expect(page.locator("details div")).to_have_count(5)
    press(row(page, "year-end"), "Pause")
    sees(page, "paused")
    press(row(page, "year-end"), "Run now", "Confirm")
    sees(page, "close_books()")

    go(page, "cluster")
    sees(page, "set_queue", "127.0.0.1")
    with page.expect_download() as download:
        page.get_by_role("link", name="Take a backup").click()
    assert raftq_inside("backup", "verify", str(download.value.path())).code == 0
    leader = cluster.wait_leader()
    press(page, "Lead", "Confirm")
    wait_until(lambda: cluster.wait_leader() is not leader)


def test_a_run_that_takes_far_longer_than_usual_stands_out(page, client):
    announce(client)
    go(page, "workers")
    sees(page, "shop:app 1.4", "1/16", re.compile("send .*usually"))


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
        go(page, view)
        sees(page, "<img src=x")
        assert page.locator("img").count() == 0
    client.cancel(task.id)


def test_a_viewer_sees_its_queues_and_no_button_until_it_is_revoked(page, cluster):
    press(page, "Sign out")
    sign_in(page, "rq_viewer")
    assert page.evaluate("document.cookie") == ""
    (cookie,) = page.context.cookies()
    assert cookie["sameSite"] == "Strict" and cookie["secure"]
    for view in ("overview", "queues", "tasks", "dead", "schedules", "cluster", "workers"):
        go(page, view)
        assert not re.search("billing|reports|bank", page.content())
        assert set(page.get_by_role("button").all_inner_texts()) <= {"Sign out", "Find"}
    go(page, "cluster")
    cluster.tokens.write_text(cluster.tokens.read_text().replace("viewer", "# viewer"))
    expect(page.get_by_label("Token")).to_be_visible()
    page.errors[:] = [each for each in page.errors if not re.search("net::ERR|401", each)]


def test_a_hundred_thousand_tasks_are_paged_and_sorted_by_the_node(page, client):
    for name in ["m"] * 50 + ["a"] + ["z"] * 49:
        client.enqueue_many("many", [call_payload(name, [], {})] * 1_000)
    go(page, "tasks?queue=many&sort=name&page=19")
    expect(row(page, "a()")).to_have_count(50)
    page.get_by_role("link", name="Next").click()
    expect(row(page, "m()")).to_have_count(50)
