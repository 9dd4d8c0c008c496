"""An App with spread queues and a real worker, on an installation that grows and shrinks."""

import sys
import threading
from contextlib import contextmanager, suppress

import pytest
from tests.support.apps import spread_tasks as tasks
from tests.support.documentation.manual import ROOT
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.installations import clusters, installation, one_per_group

from raftq import App, Client, Conflict, TaskFailed
from raftq.app.tasks.placement import Spreading, placed
from raftq.protocol.errors import OutcomeUnknown
from raftq.protocol.placement import spread_group

ALL = {0, 1, 2}


@contextmanager
def working(home, *words):
    """Run a worker, and let the tasks of the support module enqueue on its installation."""
    command = [
        sys.executable,
        "-m",
        "raftq",
        "worker",
        "tests.support.apps.spread_tasks:app",
        *words,
    ]
    environment = ENVIRONMENT | {"RAFTQ_ADDRESSES": home.addresses}
    with (
        App(home.addresses) as app,
        pytest.MonkeyPatch.context() as patch,
        Program(command, cwd=ROOT, env=environment) as process,
    ):
        patch.setattr(tasks.app, "access", app.access)
        patch.setattr(tasks.app._placement, "_directory", None)
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def group_of(job):
    return spread_group(job.id.bytes)


class TestOneSlotForThreeGroups:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def home(tmp_path_factory):
        with (
            installation(tmp_path_factory.mktemp("groups"), 3) as started,
            working(started[0], "--concurrency", "1"),
        ):
            yield started[0]

    def test_tasks_run_in_every_group(self):
        jobs = one_per_group(lambda: tasks.double.enqueue(21), ALL)
        assert tasks.app.gather(jobs.values(), 60) == [42] * 3

    def test_a_workflow_stays_in_one_group(self):
        flow = tasks.app.group(tasks.double.s(each) for each in range(4)) | tasks.total.s()
        for group, job in one_per_group(flow.enqueue, ALL).items():
            assert job.result(60) == 12
            assert {spread_group(each.bytes) for each in job.flow_ids} == {group}

    def test_a_failure_callback_runs_in_the_group_of_its_task(self, home):
        flow = tasks.fail.s("no").on_failure(tasks.report.s())
        jobs = one_per_group(flow.enqueue, ALL)
        with pytest.raises(TaskFailed, match="no"):
            jobs[2].result(60)
        with Client(home.addresses) as client:
            for number in ALL:
                with client.group(number) as group:
                    wait_until(lambda g=group: list(g.tasks(name="report", states="done")))

    def test_a_follow_up_stays_in_the_group_of_its_parent(self):
        for group, job in one_per_group(lambda: tasks.hand_over.enqueue(4), ALL).items():
            follow_up = tasks.app.job(job.result(60))
            assert (group_of(follow_up), follow_up.result(60)) == (group, 5)

    def test_distant_drafts_of_a_running_task_wait_in_the_home_group(self):
        for job in one_per_group(tasks.plan_ahead.enqueue, ALL).values():
            assert [group_of(tasks.app.job(each)) for each in job.result(60)] == [0, 0]

    def test_durable_steps_children_and_signals(self):
        jobs = one_per_group(lambda: tasks.order.enqueue(3), ALL)
        for job in jobs.values():
            job.signal("approved", 100)
        assert tasks.app.gather(jobs.values(), 60) == [106] * 3

    def test_open_waits_and_keyed_signals_outside_the_home_group(self):
        with placed(2):
            draft = tasks.auction.draft()
        for _ in range(2):
            job = draft.signal("bid", 1, idempotency_key="first")
            job.signal("bid", 2, idempotency_key="second")
        wait_until(lambda: job.steps().wait)
        deadline_ms = job.status().not_before_at_ms
        job.signal("open")
        wait_until(lambda: job.steps().wait)
        assert (group_of(job), job.status().not_before_at_ms) == (2, deadline_ms)
        job.signal("bid", 3)
        assert job.result(60) == [1, 2, 3]

    def test_batches(self):
        jobs = one_per_group(lambda: tasks.store.enqueue(1), ALL)
        assert tasks.app.gather(jobs.values(), 60) == [2] * 3

    def test_a_task_of_the_home_group_spreads_what_it_enqueues(self):
        def fan_out():
            ids = tasks.fan_out.enqueue(3).result(60)
            assert len({group_of(tasks.app.job(each)) for each in ids}) == 1
            return tasks.app.job(ids[2])

        assert tasks.app.gather(one_per_group(fan_out, ALL).values(), 60) == [4] * 3


def test_an_installation_grows_and_shrinks_under_load_without_a_failed_call(tmp_path):
    jobs, errors, stop = [], [], threading.Event()

    def produce():
        try:
            while not stop.wait(0.01):
                jobs.append(tasks.double.enqueue(len(jobs)))
        except Exception as error:
            errors.append(error)

    def retire():
        try:
            return client.retire_group(1)
        except Conflict:
            return None

    with (
        clusters(tmp_path, 2) as (home, extra),
        working(home, "--concurrency", "2"),
        Client(home.addresses) as client,
    ):
        producer = threading.Thread(target=produce)
        producer.start()
        try:
            wait_until(lambda: len(jobs) > 10)
            client.add_group(extra.addresses)
            wait_until(lambda: errors or sum(map(group_of, jobs[:])) > 20)
            client.drain_group(1)
            wait_until(retire)
            before = jobs[:]
            assert tasks.app.gather(before, 60) == [2 * x for x in range(len(before))]
            extra.kill_all()
            wait_until(lambda: errors or len(jobs) > len(before) + 30)
        finally:
            stop.set()
            producer.join()
        assert not errors
        assert jobs[-1].result(60) == 2 * (len(jobs) - 1)


def test_an_idle_producer_sends_no_drafts_to_a_group_that_was_retired_meanwhile(
    tmp_path, monkeypatch
):
    with (
        installation(tmp_path, 2, "q") as (home, _),
        App(home.addresses, spread=["q"]) as app,
        Client(home.addresses) as operator,
    ):

        @app.task(queue="q", name="nothing")
        def task() -> None: ...

        one_per_group(lambda: app.enqueue_many([task.draft()])[0], {1})
        directory = app._placement._directory
        monkeypatch.setattr(directory._random, "choice", lambda among: among[-1])
        wait_until(lambda: all(each.probe.done() for each in directory.all))
        operator.purge("q")
        operator.drain_group(1)
        operator.retire_group(1)
        wait_until(lambda: not directory.known(1).holds_tasks)
        assert group_of(app.enqueue_many([task.draft()])[0]) == 0


def test_an_enqueue_on_the_callers_thread_may_learn_of_groups_meanwhile(tmp_path, monkeypatch):
    with clusters(tmp_path, 1) as (home,), App(home.addresses, spread=["q"]) as app:

        @app.task(queue="q", name="nothing")
        def task() -> None: ...

        threads, send = [], Spreading._send

        def announce_and_send(*args, **options):
            threads.append(threading.current_thread())
            endpoints = args[-1].directory.home.endpoints
            endpoints.has_groups = threads[-1] is caller
            return send(*args, **options)

        caller = threading.current_thread()
        monkeypatch.setattr(Spreading, "_send", announce_and_send)
        wait_until(lambda: task.enqueue() and threads[-1] is caller)


@pytest.mark.parametrize("down", [0, 1])
def test_a_group_that_is_down_stops_no_other_group(tmp_path, down):
    with installation(tmp_path, 2) as started, working(started[0], "--concurrency", "1"):
        tasks.app.gather(one_per_group(lambda: tasks.double.enqueue(1), {0, 1}).values(), 60)
        started[down].kill_all()
        with suppress(OutcomeUnknown):  # The client may not have seen its connection close yet.
            tasks.double.enqueue(0)
        jobs = [tasks.double.enqueue(each) for each in range(30)]
        assert set(map(group_of, jobs)) == {1 - down}
        assert tasks.app.gather(jobs, 60) == list(range(0, 60, 2))
        started[down].start()
        assert one_per_group(lambda: tasks.double.enqueue(3), {down})[down].result(60) == 6
