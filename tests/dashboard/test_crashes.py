"""The page of a task counts crashes apart from the failures that `max_attempts` limits."""

from contextlib import suppress

import pytest
from playwright.sync_api import expect
from tests.dashboard.actions import expect_text, ignore_errors, open_view
from tests.dashboard.browser import CHROMIUM
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.secured import SecuredCluster

from raftq import UnknownTask

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh")
CRASH = "the process was killed by SIGSEGV"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SecuredCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield cluster


def lease(client, queue):
    (task,) = client.lease(queue, worker="w1", wait="10s")
    return task.token


def attempted(client, queue, failures, crashes, **options):
    task = client.enqueue(queue, payload("render"), max_attempts=5, **options)
    for is_crash in [False] * failures + [True] * crashes:
        error = CRASH if is_crash else "ValueError: no"
        client.fail(lease(client, queue), error, is_crash=is_crash, delay=0)
    return task.uuid


def expect_attempts(page, task_id, text):
    open_view(page, f"task?id={task_id}")
    expect(page.locator("dt:text-is('Attempts') + dd")).to_have_text(text)


@pytest.mark.parametrize(
    ("failures", "crashes", "text"),
    [
        (2, 0, "2 of 5"),
        (1, 6, "7 (1 failed of 5, 6 crashed)"),
        (0, 10, "10 (0 failed of 5, 10 crashed)"),
    ],
)
def test_crashes_do_not_count_towards_the_limit(page, client, failures, crashes, text):
    expect_attempts(page, attempted(client, f"q{crashes}", failures, crashes), text)
    if crashes:
        expect_text(page, CRASH)


def test_crashes_before_a_manual_retry_are_counted(page, client):
    task_id = attempted(client, "retried", failures=0, crashes=10)
    wait_until(lambda: len(client.record(task_id).attempts) == 10)
    client.retry(task_id)
    since = "0 of 5 since the last step or manual retry"
    expect_attempts(page, task_id, f"10 in all (0 failed, 10 crashed), {since}")


def is_known(client, task_id):
    with suppress(UnknownTask):
        return client.task(task_id)
    return None


@pytest.mark.parametrize("has_status", [True, False])
def test_finished_task_shows_its_crashes(page, client, has_status):
    result_ttl = "1h" if has_status else "1s"
    task_id = attempted(client, "finished", failures=1, crashes=6, result_ttl=result_ttl)
    client.ack(lease(client, "finished"))
    wait_until(lambda: has_status or not is_known(client, task_id))
    expect_attempts(page, task_id, "8 (1 failed, 6 crashed)")
    expect_text(page, CRASH)
    open_view(page, "overview")
    ignore_errors(page, "410")
