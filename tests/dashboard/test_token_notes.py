"""The overview's notes about API tokens, in Chromium."""

import signal
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect
from tests.dashboard.actions import check_fit_and_accessibility, sign_in
from tests.dashboard.browser import CHROMIUM
from tests.support.real_nodes.own_tokens import ADMIN, OwnTokensCluster, line

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")
SCOPED = line("scoped", ":role=view:queue=mail")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with OwnTokensCluster(tmp_path_factory.mktemp("tokens")) as cluster:
        yield cluster


@contextmanager
def findings_of(browser, node, token):
    page, failed = browser.new_page(), []
    page.on("response", lambda response: response.status == 403 and failed.append(response.url))
    try:
        page.goto(f"http://{node.http}/")
        sign_in(page, token)
        yield page.get_by_role("region", name="Findings")
        assert not failed
    finally:
        page.close()


def test_notes_come_and_go_with_the_files_and_leave_the_cluster_healthy(browser, cluster):
    expiring = line("mailer", ":role=work:queue=mail.*", days=5)
    cluster.write_tokens(ADMIN, SCOPED, expiring)
    cluster.own[2].write_tokens(ADMIN, SCOPED, expiring, line("leaver"))
    with findings_of(browser, cluster.nodes[0], "scoped") as findings:
        expect(findings).to_contain_text("Healthy")
        expect(findings).not_to_contain_text("token")
    with findings_of(browser, cluster.nodes[0], "admin") as findings:
        for text in ("tokens of n3 differ", "leaver", "raftq token new mailer", "Healthy"):
            expect(findings).to_contain_text(text)
        findings.page.set_viewport_size({"width": 375, "height": 700})
        check_fit_and_accessibility(findings.page, "")
        cluster.write_tokens(ADMIN)
        expect(findings).not_to_contain_text("token")


def test_a_frozen_node_does_not_hide_the_difference_between_the_others(browser, cluster):
    cluster.write_tokens(ADMIN)
    cluster.own[1].write_tokens(ADMIN, line("leaver"))
    cluster.nodes[2].send(signal.SIGSTOP)
    try:
        with findings_of(browser, cluster.nodes[0], "admin") as findings:
            expect(findings).to_contain_text("tokens of n2 differ from those of n1:")
    finally:
        cluster.nodes[2].send(signal.SIGCONT)
