"""A task that hangs shows where it hangs."""

import json
import re

import pytest
from tests.support.apps import courier
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.installations import installation, one_per_group

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.stacks import HANGING_MS

pytestmark = pytest.mark.slow
STEP = ["book courier"]
HANGS = {
    "in_thread": ("blocks", []),
    "in_recursion": ("blocks", []),
    "in_hook": ("blocks", []),
    "in_child": ("blocks", STEP),
    "in_timed_step": ("blocks", STEP),
    "in_to_thread": ("blocks", []),
    "in_plain_astep": ("blocks", STEP),
    "in_coroutine": ("awaits", []),
    "in_returned_coroutine": ("awaits", []),
    "in_task_group": ("awaits", []),
    "in_stream": ("awaits", []),
    "in_gathered_step": ("awaits", STEP),
    "with_limit": ("awaits", []),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with (
        LocalCluster(tmp_path_factory.mktemp("nodes")) as nodes,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("RAFTQ_ADDRESSES", nodes.addresses)
        yield nodes
        courier.app.close()
        courier.encrypted.close()


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


@pytest.fixture(scope="module")
def worker(cluster, tmp_path_factory):
    directory, options = (
        tmp_path_factory.mktemp("worker"),
        ("--concurrency", "64", "--children", "4"),
    )
    with courier.worker(directory, "app", *options, RAFTQ_ADDRESSES=cluster.addresses) as worker:
        yield worker
        assert not worker.events("stacks_not_sampled")


@pytest.fixture(scope="module")
def jobs(worker):
    return {name: getattr(courier, name).enqueue() for name in HANGS}


def hanging(job, place=None):
    """Wait until a task has been in one place for long, and return its stack."""
    seen = []

    def is_there():
        seen[:] = [stack := job.why().stack]
        return stack and stack.unchanged_ms >= HANGING_MS and place in (None, stack.place)

    try:
        wait_until(is_there)
    except TimeoutError:
        pytest.fail(f"expected {place}, but got {seen[0]}")
    return seen[0]


def run(cluster, *words):
    return raftq_inside(*map(str, words), RAFTQ_ADDRESSES=cluster.addresses)


@pytest.mark.parametrize("name", HANGS)
def test_the_stack_starts_in_the_application_and_has_the_hanging_line(jobs, name):
    marker, steps = HANGS[name]
    stack = hanging(jobs[name], courier.place(marker))
    assert stack.steps == steps
    assert "courier.py" in stack.text.split('"')[1] and f"# {marker}" in stack.text
    assert set(re.findall(r", in (in_\w+)", stack.text)) <= {name}


def test_a_stack_has_no_values(worker):
    job = courier.in_thread.enqueue("4111-1111", "Baker Street")
    assert not re.search("4111-|Baker", str(hanging(job, courier.place("blocks"))))


def test_each_item_of_a_batch_has_the_stack_of_the_call(worker):
    for job in courier.app.enqueue_many([courier.in_batch.draft(order) for order in (1, 2)]):
        assert "in in_batch" in hanging(job, courier.place("blocks")).text


def test_doctor_groups_the_tasks_and_its_advice_shows_and_restarts_them(cluster, worker):
    place, jobs = courier.place("blocks"), [courier.fulfil.enqueue(order) for order in range(3)]
    for job in jobs:
        hanging(job, place)
    doctor = run(cluster, "doctor", "--json")
    (finding,) = [x for x in json.loads(doctor.out)["findings"] if "fulfil" in x["text"]]
    assert doctor.code == 1 and finding["code"] == "hanging_task"
    assert re.match(f"3 fulfil tasks .* in {place} for .* min", finding["text"])
    show, restart = [words.split() for words in re.findall("`raftq (.*?)`", finding["advice"])]
    for words in (show, [*show, "--json"], ["task", "why", jobs[0].id]):
        out = run(cluster, *words).out
        assert place in out and "book courier" in out
    assert "socket.py" not in run(cluster, *show).out
    assert "socket.py" in run(cluster, *show, "--full-traceback").out
    logged = [x for x in worker.events("run_hanging") if x["task_id"] == str(jobs[0].id)]
    assert [x["place"] for x in logged].count(place) == 1
    assert run(cluster, *restart, "--yes").code == 0


def test_a_task_with_a_time_limit_is_only_a_note(client, jobs):
    for name in ("with_limit", "in_timed_step", "in_hook"):
        hanging(jobs[name], courier.place(HANGS[name][0]))
    report = client.findings()
    assert {"with_limit", "in_timed_step"} <= {note.subject for note in report.notes}
    assert "in_hook" in {finding.subject for finding in report.findings}


@pytest.mark.parametrize("name", ["with_progress", "with_feed"])
def test_progress_restarts_the_time_in_one_place(worker, name):
    job = getattr(courier, name).enqueue()
    wait_until(lambda: job.why().stack)
    hanging(courier.in_coroutine.enqueue())  # Several samples have been taken since.
    wait_until(lambda: job.why().stack.unchanged_ms == 0)
    job.cancel()
    assert job.why().stack is None


@pytest.mark.parametrize("target", ["traceback.walk_stack", "threading.Thread.start"])
def test_a_child_is_sampled_again_after_a_failure(worker, target):
    job = courier.after_failed_sample.enqueue(target)
    hanging(job, courier.place("blocks"))
    job.cancel()


def test_a_child_that_holds_the_gil_is_reported(worker):
    job = courier.holding_the_gil.enqueue()
    assert "py-spy" in hanging(job, "a child process that does not respond").text
    job.cancel()


def test_only_an_app_with_the_key_reads_an_encrypted_stack(cluster, client, tmp_path):
    with courier.worker(tmp_path, "encrypted", RAFTQ_ADDRESSES=cluster.addresses):
        job = courier.private.enqueue()
        wait_until(lambda: "# blocks" in hanging(job).text)
        (finding,) = [x for x in client.findings().findings if x.queue == "private"]
        for text in (
            str(client.why(job.id)),
            run(cluster, "task", "show", job.id).out,
            finding.text,
        ):
            assert "book courier" in text and "courier.py" not in text


def test_a_new_leader_has_the_stacks_and_their_age(cluster, client, jobs):
    before = hanging(jobs["in_thread"])
    client.transfer_leadership()
    assert hanging(jobs["in_thread"]).unchanged_ms >= before.unchanged_ms


def test_a_task_that_blocks_the_loop_differs_from_those_that_it_stalls(jobs):
    hanging(jobs["in_coroutine"])
    blocker = hanging(courier.blocking_the_loop.enqueue(), courier.place("blocks"))
    stalled = hanging(jobs["in_coroutine"], "an event loop that another task blocks")
    assert "blocking_the_loop" in blocker.text and "blocking_the_loop" not in stalled.text


def test_the_stack_goes_to_the_group_of_its_task(tmp_path, monkeypatch):
    with installation(tmp_path, 2, "spread") as (home, _), Client(home.addresses) as client:
        monkeypatch.setenv("RAFTQ_ADDRESSES", home.addresses)
        # The client may choose one group many times in a row, and each of those tasks keeps a slot.
        slots = "--concurrency", "256"
        with courier.worker(tmp_path, "spread", *slots, RAFTQ_ADDRESSES=home.addresses):
            for job in one_per_group(courier.in_any_group.enqueue, {0, 1}).values():
                hanging(job, courier.place("awaits"))
            assert sum(x.text.startswith("group 1") for x in client.findings().notes) == 1
        courier.spread.close()
