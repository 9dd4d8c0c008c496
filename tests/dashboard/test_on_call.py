"""What someone on call finds in the dashboard, in Chromium, on three nodes with TLS and tokens."""

import json
import re
import signal
from datetime import UTC, datetime, timedelta

import pytest
from msgspec import msgpack
from playwright.sync_api import expect
from tests.dashboard.actions import (
    check_fit_and_accessibility,
    click,
    expect_text,
    ignore_errors,
    open_view,
    press,
    row,
    signed_in,
    wait_for_live_update,
)
from tests.dashboard.browser import CHROMIUM, chromium
from tests.dashboard.incidents import LONG_NAME, fail_all, populate_incidents
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.history import finish, payload, traced
from tests.support.real_nodes.secured import SecuredCluster, token_line

from raftq.client import UnknownTask
from raftq.protocol.history import AttemptReport
from raftq.protocol.wire import lost_data

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")
LINE_STARTS = """element => {
  const walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT), starts = [];
  let top = null, position = 0;
  while (walker.nextNode())
    for (let n = 0; n < walker.currentNode.length; n++, position++) {
      const range = new Range();
      range.setStart(walker.currentNode, n);
      range.setEnd(walker.currentNode, n + 1);
      const box = range.getBoundingClientRect();
      if (top !== null && box.top > top + 5) starts.push(position);
      top = box.top;
    }
  return starts;
}"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = SecuredCluster(tmp_path_factory.mktemp("nodes"), {"election-timeout-ms": "1500"})
    with cluster.tokens.open("a") as tokens:
        for name, queue in (("photos", "photos"), ("quiet", "quiet")):
            tokens.write(token_line(name, f"rq_{name}") + f":role=operate:queue={queue}\n")
    with cluster:
        yield cluster


@pytest.fixture(scope="module")
def incidents(client):
    return populate_incidents(client)


@pytest.fixture(scope="module")
def browser(incidents):
    with chromium() as browser:
        yield browser


@pytest.fixture
def token():
    return None


@pytest.fixture
def page(browser, cluster, token):
    with signed_in(browser, cluster, token, timezone_id="Asia/Kolkata") as page:
        yield page


def finding(page, text):
    return page.get_by_label("Findings").get_by_role("paragraph").filter(has_text=text)


def ask_why_a_task_fails(page):
    open_view(page, "overview")
    expect(finding(page, "retrying tasks")).to_be_visible()
    expect(row(page, "crm").locator("[data-label=Retrying]")).to_have_text("366")
    click(finding(page, "366 of 366 attempts of sync_contact"), "View errors")
    click(row(page, "PermissionError at mail.py:7"), "Latest task")
    expect_text(page, "retrying", "attempt 1 on web2-17", "Traceback", "the token has expired")


def ask_whether_a_customer_got_the_mail(page):
    open_view(page, "overview")
    page.get_by_label("Find a task").click()
    page.keyboard.type("receipt bob@example.org\n")
    expect(row(page, "send_receipt")).to_have_count(1)
    click(page, "send_receipt('bob@example.org', order=7)")
    expect_text(page, "250 accepted", re.compile(r"attempt 1 on w1\s*[\d.,]+\sm?s"))
    expect(page.locator("h1")).to_contain_text("done")


def ask_how_the_nightly_job_went(page, runs):
    open_view(page, "overview")
    expect(finding(page, "schedule nightly-export")).to_be_visible()
    click(page, "Schedules")
    expect(row(page, "digest")).to_contain_text("none of")
    row(page, "nightly-export").get_by_text(f"{runs} of {runs} runs failed").click()
    row(page, "/mnt/exports").get_by_role("link").first.click()
    expect_text(page, "nightly_export()", "Traceback", "nightly-export")


@pytest.mark.parametrize("is_restarted", [False, True])
def test_three_questions_take_at_most_three_clicks_each(browser, cluster, incidents, is_restarted):
    if is_restarted:
        cluster.kill_all()
        for node in cluster.nodes:
            node.start()
        cluster.wait_ready(60)
    with signed_in(browser, cluster) as page:
        page.evaluate("addEventListener('click', event => window.clicks += event.detail)")
        for ask in (
            ask_why_a_task_fails,
            ask_whether_a_customer_got_the_mail,
            lambda page: ask_how_the_nightly_job_went(page, incidents.failed_runs),
        ):
            page.evaluate("window.clicks = 0")
            ask(page)
            assert 0 < page.evaluate("window.clicks") <= 3


@pytest.mark.parametrize(("width", "scheme"), [(1_440, "dark"), (390, "light")])
def test_the_views_of_the_history_fit_and_are_accessible(page, incidents, width, scheme):
    page.set_viewport_size({"width": width, "height": 900})
    page.emulate_media(color_scheme=scheme)
    for view in incidents.views:
        check_fit_and_accessibility(page, view)


@pytest.mark.parametrize("token", ["rq_quiet"])
def test_the_overview_is_healthy_only_while_nothing_fails(page, client):
    finish(client, "quiet", [payload("ping")])
    expect(finding(page, "Healthy")).to_be_visible()
    client.enqueue("quiet", payload("ping"))
    client.fail(client.lease("quiet", worker="w")[0].token, "once", delay=0)
    client.ack(client.lease("quiet", worker="w", wait=20)[0].token)
    page.reload()
    expect(finding(page, "1 of 3 attempts failed")).to_be_visible()
    expect(finding(page, "Healthy")).to_have_count(0)


def test_a_search_is_kept_in_the_url_and_can_be_exported(page):
    open_view(page, "tasks?name=sync_contact")
    page.get_by_role("searchbox").fill("access 36")
    page.get_by_role("combobox", name="State").select_option("retrying")
    page.wait_for_url("**state=retrying*")
    page.reload()
    expect(row(page, "sync_contact(")).to_have_count(1)  # Neither 136 nor 360.
    with page.expect_download() as download:
        click(page, "Export as JSON Lines")
    lines = download.value.path().read_text().splitlines()
    assert [json.loads(each)["state"] for each in lines] == ["retrying"]

    page.get_by_role("combobox", name="Time").select_option("range")
    in_india = datetime.now(UTC) + timedelta(hours=5, minutes=30)
    for hours, count, text in ((-1, 0, "0 tasks at"), (1, 1, "1 task at")):
        page.get_by_label("Until").fill(f"{in_india + timedelta(hours=hours):%Y-%m-%dT%H:%M}")
        press(page, "Search")
        expect(page.get_by_text(text, exact=False)).to_be_visible()
        expect(row(page, "sync_contact(")).to_have_count(count)


def test_a_search_follows_empty_pages_and_can_be_cancelled(page):
    held, empty = [], {"tasks": [], "next_before": 2**40, "coverage": {"notice": "n1 has a gap."}}
    page.route(
        "**/v1/search?*",
        lambda x: held.append(x) if "before" in x.request.url else x.fulfill(json=empty),
    )
    with page.expect_request("**before=*"):
        page.goto(f"{page.url}#/tasks?text=ada@")
    expect_text(page, "n1 has a gap.")
    with page.expect_event("requestfailed"):
        press(page, "Cancel search")
    expect_text(page, "was cancelled")
    page.unroute_all()
    press(page, "Continue")
    expect(row(page, "ada@example.org")).to_have_count(1)


def test_a_bulk_action_changes_only_what_the_search_shows(page, client):
    calls = [
        payload("bill", "Ada", "Lovelace"),
        payload("bill", "Ada"),
        payload("x", "Ada Lovelace"),
    ]
    shown, *_ = fail_all(client, "bulk", calls, ["OSError"] * 3, attempts_max=5)
    client.enqueue("bulk", calls[0], delay="1h")  # It is scheduled too, but is not retrying.
    open_view(page, "tasks?queue=bulk&name=bill&state=retrying&text=lovelace+ada&last=hour")
    expect(row(page, "bill(")).to_have_count(1)
    press(page, "Cancel tasks")
    expect(page.get_by_role("dialog")).to_contain_text("1 task will be cancelled")
    press(page, "Confirm")
    expect_text(page, "No matching tasks")
    assert [x.id for x in client.search(queue="bulk", states=["cancelled"]).tasks] == [shown.id]


def test_a_retry_of_all_matches_leaves_other_numbers_and_later_matches_dead(page, client):
    def die(*orders):
        calls = [payload("ship", order=each) for each in orders]
        return fail_all(client, "orders", calls, ["OSError"] * len(calls), attempts_max=1)

    shown, *_ = die(17, 170, -17)
    open_view(page, "tasks?queue=orders&text=order+17")
    expect(row(page, "ship(")).to_have_count(1)
    die(17)
    press(page, "Retry")
    expect(page.get_by_role("dialog")).to_contain_text("1 task will be retried")
    press(page, "Confirm")
    expect_text(page, "1 task retried")
    assert [x.id for x in client.search(queue="orders", states=["ready"]).tasks] == [shown.id]
    client.cancel(shown.id)


def test_the_retry_of_an_error_group_leaves_other_errors_and_names_dead(page, client):
    calls = [
        payload("fetch", "a57.jpg"),
        payload("fetch", "a47.jpg"),
        payload("fetch"),
        payload("icon"),
        b"",
    ]
    errors = [traced("HTTPError", f"HTTP Error {x}") for x in (503, 503, 404, 503, 503)]
    tasks = fail_all(client, "groups", calls, errors, attempts_max=1)
    open_view(page, "errors?queue=groups")
    press(row(page, "(unnamed)"), "Retry 1 dead", "Confirm")
    expect_text(page, "1 task retried")
    group = row(page, "HTTPError 503").filter(has_text="fetch")
    press(group, "Retry 2 dead", "Confirm")
    expect_text(page, "2 tasks retried")
    assert [client.task(x.id).state == "dead" for x in tasks] == [False, False, True, True, False]
    group.get_by_role("link").first.click()
    expect(row(page, "fetch(")).to_have_count(2)


def test_edited_arguments_keep_secrets_and_large_numbers(page, client):
    call = payload("pay", "DE00", 2**62 + 1, pin="s3cret", cents=1, secret=["pin"])
    (task,) = fail_all(client, "pay", [call], ["ValueError: iban"], attempts_max=1)
    open_view(page, f"task?id={task.uuid}")
    press(page, "Edit and retry")
    expect(page.get_by_label("Argument 2")).to_have_value(str(2**62 + 1))
    assert "s3cret" not in page.content()
    page.get_by_label("Argument 1").fill("DE89")
    press(page, "Confirm")
    expect_text(page, "Argument 1 is not valid JSON")
    page.get_by_label("Argument 1").fill('"DE89"')
    page.get_by_label("cents").fill(str(2**60 + 1))
    press(page, "Confirm")
    expect_text(page, "1 task retried")
    (leased,) = client.lease("pay", worker="w")
    _, _, args, kwargs, _ = msgpack.decode(leased.payload)
    assert (args, kwargs) == (["DE89", 2**62 + 1], {"pin": "s3cret", "cents": 2**60 + 1})

    client.ack(leased.token)
    press(page, "Erase", "Confirm")
    expect_text(page, "No matching tasks")
    with pytest.raises(UnknownTask):
        client.record(task.id)
    ignore_errors(page, "status of 404")  # The view may poll once more after the erasure.


def test_a_dramatiq_task_shows_its_own_id_and_its_failure(page, client):
    message = json.dumps({"message_id": "c-1234", "args": [1], "kwargs": {}}).encode()
    call = msgpack.encode([1, "add", [message], {}, {"serializer": "dramatiq"}])
    task = client.enqueue("actors", call)
    (leased,) = client.lease("actors", worker="w")
    client.ack(leased.token)
    client.report_attempts(
        [AttemptReport(task.id, leased.token, "actors", "", 5, "KeyError: 1", "add")]
    )
    open_view(page, "tasks?text=c-1234&state=failed")
    click(row(page, "c-1234"), "add(1)")
    expect(page.locator("h1")).to_contain_text("failed")
    expect_text(page, "c-1234", "KeyError: 1")


def test_a_successful_task_shows_the_data_that_it_lost(page, client):
    task = client.enqueue("accounts", b"")
    (leased,) = client.lease("accounts", worker="w")
    client.ack(leased.token)
    notices = [f"{what} would arrive with another .password" for what in ("<step>", "the result")]
    log = lost_data.join(notices, "")
    client.report_attempts([AttemptReport(task.id, leased.token, "accounts", log)])
    open_view(page, f"task?id={task.uuid}")
    expect(page.locator(".lost-data")).to_have_text(notices)


def test_a_chart_shows_the_values_under_the_pointer(page):
    open_view(page, "statistics")
    click(page, "sync_contact")
    click(page, "Week")
    chart = page.get_by_label("Attempts per hour")
    expect(chart).to_contain_text("failed 366")
    chart.locator(".u-over").hover()
    expect(chart).to_contain_text(re.compile(r"\d\d:30:00\sUTC\+5:30.*failed 0"))


def test_a_workflow_folds_large_groups_and_follows_their_states(page, client, incidents):
    open_view(page, "workflows")
    click(page, "split('album')")
    graph = page.get_by_label("Graph")
    expect(graph.locator(".box")).to_have_count(5)
    expect(graph.locator("path")).to_have_count(5)
    group = graph.get_by_role("button")
    expect(group).to_contain_text(re.compile(r"40 . resize.*1\sleased"))
    client.ack(incidents.running.token)
    expect(group).not_to_contain_text("leased")
    group.click()
    page.get_by_role("dialog").get_by_role("link").first.click()
    expect_text(page, "MemoryError")
    expect(page.get_by_label("Parents")).to_contain_text("split")


@pytest.mark.parametrize(("names", "boxes"), [("a", 1), ("ab", 20)])
def test_a_long_chain_is_folded(page, client, names, boxes):
    tasks = []
    for n in range(300):
        parents = [each.id for each in tasks[-1:]]
        tasks.append(client.new_task(payload(names[n % len(names)]), depends_on=parents))
    first, *_ = client.enqueue_many("chain", tasks)
    open_view(page, f"workflow?id={first.uuid}")
    expect(page.locator(".box")).to_have_count(boxes)


@pytest.mark.parametrize("token", ["rq_photos"])
def test_a_token_of_one_queue_can_use_every_view(page, incidents):
    menu = [
        each.lower()
        for each in page.get_by_role("navigation").get_by_role("link").all_inner_texts()
    ]
    own = [f"{view}?id={incidents.split.uuid}" for view in ("task", "workflow")]
    for view in (*menu, *own, "topics", "queue?queue=photos", "statistics?name=resize"):
        open_view(page, view)
        expect(page.get_by_role("alert")).to_have_count(0)
        assert not re.search("sync_contact|nightly|receipt", page.content()), view


def test_a_run_time_does_not_grow_while_the_list_of_workers_is_old(page, client):
    client.enqueue("brief", payload("blink"))
    (leased,) = client.lease("brief", worker="brief-worker", lease="1h")
    unanswered = []
    page.route("**/v1/workers*", lambda route: unanswered.append(route))
    page.route("**/v1/workers*", lambda route: route.continue_(), times=1)
    open_view(page, "workers")
    expect_text(page, "blink()")
    before = row(page, "blink").inner_text()
    client.ack(leased.token)
    wait_until(lambda: page.wait_for_timeout(50) or unanswered)
    wait_for_live_update(page)
    assert row(page, "blink").inner_text() == before


def test_times_have_a_zone(page, client, incidents):
    task = client.record(incidents.retrying[0].id).task
    in_india = task.enqueued_at.astimezone(UTC) + timedelta(hours=5, minutes=30)
    open_view(page, f"task?id={task.uuid}")
    expect_text(page, f"{in_india:%Y-%m-%d %H:%M:%S} UTC+5:30")
    for view in ("tasks", "schedules", "schedule?name=digest", "workflows", "cluster"):
        open_view(page, view)
        zones = re.findall(r"\d\d:\d\d:\d\d\s?(\S*)", page.locator("main").inner_text())
        assert set(zones) == {"UTC+5:30"}, view


def test_long_names_wrap_between_words_on_a_phone(page):
    page.set_viewport_size({"width": 390, "height": 900})
    for view in ("tasks?queue=stock", "statistics?queue=stock", f"errors?name={LONG_NAME}"):
        open_view(page, view)
        name = page.locator("h1, td a").filter(has_text=LONG_NAME)
        starts, text = name.evaluate(LINE_STARTS), name.text_content()
        assert starts and {text[each - 1] for each in starts} <= set("._( "), view


def test_bidirectional_controls_are_shown_as_escapes(page, client):
    error = "ValueError: photo\u202egnp.exe is \u2067invalid"
    (task,) = fail_all(client, "bidi", [payload("scan")], [error], attempts_max=1)
    for view in ("tasks?queue=bidi", "errors?queue=bidi", "dead", f"task?id={task.uuid}"):
        open_view(page, view)
        expect_text(page, r"photo\u202egnp.exe is \u2067invalid")
        assert not re.search("[\u202e\u2067]", page.locator("main").text_content()), view


def test_every_view_has_a_banner_and_data_without_a_leader(page, cluster, incidents):
    others = [node for node in cluster.nodes if node.http not in page.url]
    banner = page.get_by_role("alert").filter(has_text="has no leader")
    views = {
        "overview": "crm",
        "queues": "No limit keys",
        "tasks?queue=receipts": "ada@example.org",
        "schedules": "nightly-export",
        "workers": "Workers",
        f"task?id={incidents.retrying[0].uuid}": "attempt 1",
    }
    try:
        for node in others:
            node.send(signal.SIGSTOP)
        expect(banner).to_be_visible()
        for view, text in views.items():
            open_view(page, view)
            expect_text(page, text)
            expect(banner).to_be_visible()
    finally:
        for node in others:
            node.send(signal.SIGCONT)
    expect(banner).to_have_count(0)
    ignore_errors(page, "status of 50[34]")
