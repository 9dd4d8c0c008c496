"""The manual's `EventSource` snippet and its Caddyfile for the dashboard, in Chromium."""

import re
import signal
import uuid

import pytest
from msgspec import msgpack
from playwright.sync_api import expect
from tests.dashboard.actions import expect_text, press
from tests.dashboard.browser import CHROMIUM
from tests.dashboard.proxy import CADDY, Caddy
from tests.support.documentation.manual import Page
from tests.support.real_nodes.secured import SecuredCluster, make_token

from raftq.protocol.feeds import FeedBatch, FeedEntry, pack_entries

pytestmark = pytest.mark.skipif(not (CHROMIUM and CADDY), reason="tests/install-tools.sh")
MANUAL = Page("operating/dashboard.md")
(SNIPPET,) = (js for js in Page("integrations/http.md").blocks("js") if "EventSource" in js)
LOGIN = {"username": "ada", "password": "secret"}
PASSWORD_HASH = "$2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"  # The lowest cost.
# Counts what could make another request: sources that are not closed, and timers.
WATCH = """
const sources = [], schedule = setTimeout;
let timers = 0;
window.EventSource = class extends EventSource {
  constructor(url) { super(url); sources.push(this); }
};
window.setTimeout = (run, _, ...rest) => (timers++, schedule(() => (timers--, run(...rest)), 200));
const hasStopped = () => !timers && sources.every(source => source.readyState === source.CLOSED);
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = SecuredCluster(tmp_path_factory.mktemp("nodes"))
    arguments = re.search(r"`raftq token new (.*?)`", MANUAL.text)[1].split()
    cluster.proxy_token, line = make_token(*arguments)
    with cluster.tokens.open("a") as tokens:
        tokens.write(line + "\n")
    with cluster:
        yield cluster


@pytest.fixture(scope="module")
def tab(browser):
    return browser.new_page(ignore_https_errors=True, http_credentials=LOGIN)


@pytest.fixture
def page(tab, proxy):
    """Leave the site before its proxy stops: a failed reload would interrupt the next test."""
    yield tab
    tab.goto("about:blank")


@pytest.fixture
def proxy(tmp_path):
    with Caddy(tmp_path) as proxy:
        yield proxy


@pytest.fixture
def caddyfile(cluster):
    (text,) = MANUAL.blocks("caddyfile")
    for node in cluster.nodes:
        text = text.replace(f"{node.id}.example.org:7611", node.http)
    text = text.replace("/etc/caddy/ca.crt", str(cluster.ca))
    return text.replace("PASSWORD_HASH", PASSWORD_HASH).replace("TOKEN", cluster.proxy_token)


def feed_site(cluster, task_id):
    return f"""respond / "The shop"
    rewrite /orders/17/feed /v1/tasks/{task_id}/feed
    reverse_proxy {cluster.nodes[0].http} {{
        header_up Authorization "Bearer {cluster.token}"
        transport http {{
            tls_trusted_ca_certs {cluster.ca}
        }}
    }}"""


def run_snippet(page, proxy):
    page.goto(proxy.url)
    page.add_script_tag(content=WATCH + SNIPPET)


def failed_fetch(page, status):
    return page.expect_response(lambda r: (r.status, r.request.resource_type) == (status, "fetch"))


def test_the_snippet_resumes_after_proxy_errors_and_stops_at_the_end(page, proxy, cluster, client):
    site = feed_site(cluster, client.enqueue("orders", b"").uuid)
    (lease,) = client.lease("orders", worker="w1", lease="1h")

    def emit(number):
        entries = pack_entries([FeedEntry("count", msgpack.encode(number), None)])
        client.emit([FeedBatch(lease.token, number, entries)])

    emit(0)
    proxy.serve(site)
    run_snippet(page, proxy)
    page.wait_for_function("items.length === 1", polling=100)
    with failed_fetch(page, 502):
        proxy.serve_bad_gateway()
    emit(1)
    with failed_fetch(page, 429):
        proxy.serve("respond 429")
    with failed_fetch(page, 200):  # The outage ends between the failure and its diagnosis.
        proxy.serve(f"@source header Accept text/event-stream\nrespond @source 502\n{site}")
    proxy.serve(site)
    emit(2)
    client.ack(lease.token)
    page.wait_for_function("items.length >= 3 && hasStopped()", polling=100)
    assert page.evaluate("items.map(item => item.value)") == [0, 1, 2]


@pytest.mark.parametrize(
    "rule",
    ["", "redir /orders/* https://localhost:{port}/", 'respond /v1/* "Please log in"'],
    ids=["unknown task", "redirect to a login", "login form"],
)
def test_the_snippet_stops_after_a_permanent_error(page, proxy, cluster, rule):
    proxy.serve(f"{rule}\n{feed_site(cluster, uuid.uuid4())}")
    with page.expect_console_message(lambda message: "reload the page" in message.text):
        run_snippet(page, proxy)
    assert page.evaluate("hasStopped() && sources.length === 1")


def test_only_the_dashboard_can_use_the_login(page, proxy, caddyfile, cluster, client, tmp_path):
    client.enqueue("mail", b"")
    proxy.run(caddyfile)
    with page.context.browser.new_context(ignore_https_errors=True) as anonymous:
        assert anonymous.request.get(f"{proxy.url}/v1/queues").status == 401
    page.goto(f"{proxy.url}/#/queues")
    press(page, "Pause all", "Confirm")
    expect_text(page, "Pause all: done")
    assert all(queue.settings.paused for queue in client.queues())
    assert not page.get_by_role("button", name="Sign out").count()
    assert page.context.storage_state() == {"cookies": [], "origins": []}
    assert cluster.proxy_token not in page.request.get(f"{proxy.url}/page/session").text()
    page.screenshot(path=tmp_path / "dashboard.png")

    enqueue, body = f"{proxy.url}/v1/queues/forged/tasks", '{"tasks": [{"payload": "hello"}]}'
    with Caddy(tmp_path / "other") as other:
        other.serve('respond "Another site"')
        page.goto(other.url)
    send = "([url, more]) => fetch(url, {credentials: 'include', ...more}).then(() => 1, () => 0)"
    post = {"method": "POST", "body": body}
    for url, options in ((enqueue, post), (f"{proxy.url}/v1/queues", {})):
        with page.expect_response(url) as response:
            page.evaluate(send, [url, options | {"mode": "no-cors"}])
        assert response.value.status == 403
    assert not page.evaluate(send, [enqueue, post | {"headers": {"Raftq-Page": "1"}}])
    assert page.request.post(enqueue, data=body).status == 403  # As without Sec-Fetch-Site.
    assert "forged" not in [queue.queue for queue in client.queues()]
    assert page.request.post(enqueue, data=body, headers={"Raftq-Page": "1"}).ok

    page.evaluate("url => { location = url }", proxy.url)  # Links from other sites work.
    expect(page.get_by_role("navigation")).to_be_visible()


def test_the_dashboard_waits_for_its_proxy_until_the_login_expires(page, proxy, caddyfile):
    proxy.run(caddyfile.replace("basicauth", "respond /page/session 502\nbasicauth"))
    page.goto(f"{proxy.url}/#/topics")
    expect_text(page, "502")
    proxy.run(caddyfile)
    expect(page.get_by_role("banner")).to_contain_text("dashboard at n1")

    proxy.serve_bad_gateway()
    for _ in range(2):  # The browser could reach the nodes directly after the first failure.
        page.wait_for_event("response", lambda r: r.status == 502 and r.url.endswith("/session"))
    expect(page.get_by_text("the data is stale")).to_be_visible()
    proxy.run(caddyfile)
    expect(page.get_by_text("the data is stale")).to_be_hidden()
    assert page.url == f"{proxy.url}/#/topics"

    proxy.serve('@expired not path /login\nredir @expired /login\nrespond "Please log in"')
    # Until it reloads, the dashboard can quote the login page in an error message.
    expect(page).to_have_url(f"{proxy.url}/login#/topics")
    expect(page.locator("body")).to_have_text("Please log in")


@pytest.mark.parametrize(
    "fault", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.extended)]
)
def test_live_updates_continue_on_another_node(page, proxy, caddyfile, cluster, client, fault):
    first = cluster.nodes[0]
    if not first.is_running:
        first.start()
        cluster.wait_ready()
    proxy.run(caddyfile)
    page.goto(f"{proxy.url}/#/queues")
    expect(page.get_by_role("banner")).to_contain_text("dashboard at n1")
    first.send(fault)
    expect(page.get_by_role("banner")).to_contain_text("dashboard at n2")
    first.kill()
    client.enqueue(fault.name, b"")
    expect_text(page, fault.name)
    assert page.url == f"{proxy.url}/#/queues"
