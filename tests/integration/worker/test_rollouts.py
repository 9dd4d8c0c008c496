"""Real workers hand their durable tasks to another release."""

import shutil
import signal
from pathlib import Path

import pytest
from tests.integration.worker.test_durable_steps import SECONDS, site_of
from tests.support.real_nodes.clusters import wait_until

pytestmark = pytest.mark.slow
PAYOUTS = [
    *["thread", "thread blocked", "thread returned", "thread SQL", "lenient"],
    *["process", "process GIL", "async", "async blocked"],
]


@pytest.fixture
def site(tmp_path):
    shutil.copy(Path(__file__).with_name("changing_tasks.py"), tmp_path)
    with site_of(tmp_path) as site:
        yield site


def start(site, *options):
    site.worker.start("changing_tasks:app", "--children", "2", *options)


def start_payouts(site, labels, drain):
    start(site, "--drain", drain)
    jobs = [site.enqueue(label.split()[0], label) for label in labels]
    wait_until(lambda: len(site.worker.marks()) == len(jobs), SECONDS)
    return jobs


@pytest.mark.parametrize(
    ("drain", "signals"),
    [
        ("100ms", [signal.SIGTERM]),
        pytest.param("1h", [signal.SIGTERM, signal.SIGINT], marks=pytest.mark.extended),
        pytest.param("100ms", [signal.SIGHUP], marks=pytest.mark.extended),
    ],
)
def test_interrupted_step_keeps_its_branch_its_key_and_its_attempt(site, tmp_path, drain, signals):
    jobs = start_payouts(site, PAYOUTS, drain)
    first_calls = site.worker.marks()
    (tmp_path / "new").touch()
    for number in signals:
        site.worker.send(number)
    if signal.SIGHUP not in signals:
        site.worker.wait(SECONDS)
        for job in jobs:
            assert ("pay", False) in [(x.name, x.is_replayed) for x in job.steps().failures]
        start(site)
    for job in jobs:
        job.result(SECONDS)
    assert sorted(site.worker.marks()) == sorted(2 * first_calls)


@pytest.mark.extended
def test_worker_stops_and_warns_if_the_cluster_cannot_record_the_step(site):
    start_payouts(site, ["thread", "async"], "100ms")
    site.cluster.nodes[0].kill()
    site.worker.send(signal.SIGTERM)
    assert site.worker.wait(SECONDS) == 0
    assert len(site.worker.events("failure_not_recorded")) == 2


def test_task_waits_for_a_missing_class_until_unread_has_passed(site, tmp_path):
    (tmp_path / "new").touch()
    start(site)
    job = site.enqueue("collect")
    wait_until(lambda: job.steps().wait, SECONDS)
    site.worker.send(signal.SIGTERM)
    site.worker.wait(SECONDS)
    (tmp_path / "new").unlink()
    start(site, "--unread", "3s")
    job.signal("paid")
    wait_until(lambda: job.status().state == "dead", SECONDS)
    (warning,) = site.worker.events("newer_code_needed")
    assert warning["needs"] == "class changing_tasks.CardDeclined"
    assert len(job.status().errors) == 1
