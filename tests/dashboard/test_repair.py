"""The dashboard lists the affected steps before a repair, or a retry from a step."""

from collections import Counter

import pytest
from playwright.sync_api import expect
from tests.dashboard.actions import (
    check_fit_and_accessibility,
    expect_text,
    ignore_errors,
    open_view,
    press,
    row,
)
from tests.dashboard.browser import CHROMIUM
from tests.support.advice.ledger import ledger_of
from tests.support.real_nodes.clusters import start_raftq
from tests.support.real_nodes.durable_tasks import dead_payroll
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.nodes import new_queue
from tests.support.real_nodes.secured import SecuredCluster

from raftq.protocol import limits
from raftq.protocol.steps import REPAIR_SIGNAL

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SecuredCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield cluster


def test_a_repair_confirms_only_the_plan_that_was_shown(page, client):
    id = dead_payroll(client, "payroll", people=40)
    page.set_viewport_size({"width": 390, "height": 800})
    open_view(page, f"task?id={id}")
    press(page, "Repair")
    expect_text(page, "(1): pay-1", ", ".join(f"pay-{n}" for n in range(2, 40)))
    check_fit_and_accessibility(page, f"task?id={id}")
    page.route("**/v1/tasks/**", lambda route: None)  # The page must not see the task in between.
    client.retry(id)
    (lease,) = client.lease("payroll", worker="w1", takes_failures=True)
    client.fail(lease.token, "OSError: 503", is_final=True)
    page.unroute_all(behavior="ignoreErrors")
    press(page, "Confirm")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_be_visible()
    ignore_errors(page, "409")
    assert client.steps(id).signals == []
    press(page, "Back")
    expect(page.locator("dialog")).to_have_count(0)
    press(page, "Repair", "Confirm")
    expect(page.locator("h1")).to_contain_text("ready")
    records = client.steps(id)
    assert (len(records.steps), [x.name for x in records.signals]) == (39, [REPAIR_SIGNAL])
    expect(page.get_by_text(REPAIR_SIGNAL)).to_have_count(0)


@pytest.mark.parametrize("button", ["Retry", "Edit and retry"])
def test_a_retry_from_a_step_lists_what_it_repeats_before_the_confirmation(page, client, button):
    id = dead_payroll(client, new_queue())
    open_view(page, f"task?id={id}")
    press(page, button)
    warning = page.get_by_role("dialog").get_by_role("alert")
    for step, listed in {"pay-0": "(2): pay-0, pay-2", "pay-1": "(1): pay-2"}.items():
        page.get_by_label("Recorded steps").select_option(step)
        expect(warning).to_contain_text(listed)
    assert client.task(id).state == "dead"
    press(page, "Confirm")
    expect(page.locator("h1")).to_contain_text("ready")
    assert [step.name for step in client.steps(id).steps] == ["pay-0"]


@pytest.fixture
def ledger(request, cluster, tmp_path):
    app = "tests.support.advice.payroll_app:app"
    worker = start_raftq("worker", app, BANK=str(tmp_path), **cluster.variables)
    try:
        with ledger_of(request) as ledger:
            yield ledger
    finally:
        worker.terminate()
        worker.communicate(timeout=60)


def test_advice_in_the_dialogs(page, client, ledger, tmp_path):
    def run_payroll(month, note="", **options):
        ledger.owed.update(f"{month}-{person}" for person in range(3))
        id = client.enqueue("wages", payload("payroll", month, note), **options).uuid
        client.result(id, wait=60)
        open_view(page, f"task?id={id}")

    def read_advice(button, words):
        press(page, button)
        ledger.read(page.get_by_text(words).inner_text())
        page.keyboard.press("Escape")

    def check_when_done(**harm):
        expect(page.locator("h1")).to_contain_text("done")
        ledger.paid = Counter((tmp_path / "paid").read_text().split())
        ledger.check(**harm)

    run_payroll("may", note="x" * (limits.EDITED_PAYLOAD_BYTES_MAX + 1))
    read_advice("Edit and retry", "Retry it unchanged")
    press(page, "Retry", "Confirm")
    expect(row(page, "attempt 2")).to_contain_text("failed")
    read_advice("Retry", "select Repair")
    press(page, "Repair", "Confirm")
    check_when_done()

    run_payroll("june", unique_key="typo")
    read_advice("Edit and retry", "a new call")
    run_payroll("june", unique_key="june")
    check_when_done(twice=["june-0", "june-2"])
