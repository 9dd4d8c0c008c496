"""`app.replay` predicts what new code does to a stored task, and has no effects of its own."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftq import App, TaskState, current
from raftq.app.deployment_check import files
from raftq.app.deployment_check.replayer import Replayer
from raftq.app.durable.sql.transactions import transactional_step
from raftq.codecs import Offload

effects = []


def charge() -> int:
    effects.append("charge")
    return 7


def check() -> str:
    effects.append("check")
    return "ok"


def release(body, version=1, **settings):
    """Return an App whose task `order` calls `body`. Version 0 is an ordinary task."""
    app = App(**settings)
    declare = app.durable(name="order", version=version) if version else app.task(name="order")

    async def in_loop():
        await body(current())

    def in_thread():
        body(current())

    declare(in_loop if body.__name__.startswith("async") else in_thread)
    return app


def original(run):
    run.step("charge", charge)
    run.wait_signal("yes", "no")


@pytest.fixture
def asleep():
    with ExitStack() as stack:

        def start(body=original, version=1):
            app = release(body, version)
            testing = stack.enter_context(app.testing())
            job = app.tasks["order"].enqueue()
            testing.run_pending()
            effects.clear()
            return job

        yield start
    assert effects == []


def kinds(app, job, **options):
    return [finding.kind for finding in app.replay(job, notices=True, **options)]


def wait(run):
    run.wait_signal("yes", "no")
    effects.append("after the wait")


def inserted(run):
    run.step("charge", charge)
    run.step("check", check)
    wait(run)


def patched(run):
    run.step("charge", charge)
    if run.patched("check"):
        run.step("check", check)
    wait(run)


CHANGES = {
    "none": (original, 1, []),
    "inserted before the wait": (inserted, 1, ["fails"]),
    "inserted with a version": (inserted, 2, ["late"]),
    "patched": (patched, 1, ["old_branch"]),
    "removed": (wait, 1, ["fails"]),
    "removed with a version": (wait, 2, ["skips"]),
    "renamed": (lambda run: (run.step("pay", charge), wait(run)), 2, ["fails"]),
    "declared": (lambda x: (x.options(formerly="charge").step("pay", charge), wait(x)), 1, []),
    "other type": (lambda run: (run.step("charge", check), wait(run)), 1, ["fails"]),
    "no wait": (lambda run: run.step("charge", charge), 1, ["fails"]),
    "bug": (lambda run: run.step("charge", charge).cents, 1, ["fails"]),
    "fewer signals": (lambda x: (x.step("charge", charge), x.wait_signal("no")), 1, ["needs_code"]),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("source", ["job", "file", "older node"])
def test_a_change_is_checked_without_running_a_step(asleep, tmp_path, monkeypatch, change, source):
    body, version, expected = CHANGES[change]
    job, path = asleep(), tmp_path / "order.json"
    before, records = job.steps(), files.records_of(job)
    job.save_records(path)
    if source == "older node":
        steps = replace(records.steps, open_waits=[], wait_position=0)
        monkeypatch.setattr(files, "records_of", lambda _: replace(records, steps=steps))
    assert kinds(release(body, version), path if source == "file" else job) == expected
    assert job.steps() == before


def test_a_rollback_needs_the_newer_code_until_the_task_is_released(asleep):
    job = asleep(inserted, 2)
    assert kinds(release(original), job) == ["needs_code"]
    job.signal("yes")
    job.signal("raftq.release")
    assert kinds(release(original), job) == ["skips"]


def test_code_that_a_task_needs_is_returned_and_not_logged(asleep, caplog):
    assert kinds(release(original), asleep(inserted, 2)) == ["needs_code"]
    assert caplog.messages == []


def test_a_patch_whose_other_branch_a_worker_would_try_is_replayed_again(asleep):
    job = asleep(inserted)
    assert kinds(release(patched), job) == []
    assert job.steps().failures == []


def test_an_added_signal_is_a_notice(asleep):
    job = asleep()
    new = release(lambda run: (run.step("charge", charge), run.wait_signal("yes", "no", "undo")))
    assert kinds(new, job) == ["added_signal"]
    job.signal("undo")
    assert (kinds(new, job), new.replay(job)) == (["unread_signal"], [])
    job.signal("yes")
    assert kinds(new, job) == []


def test_an_unsent_item_of_the_feed_does_not_hide_the_verdict(asleep, monkeypatch):
    job = asleep(lambda run: (run.step("charge", charge), run.step("check", check), wait(run)))
    job.signal("yes")
    monkeypatch.setattr("raftq.app.testing.call.InlineControl.send_feed", Mock())
    new = release(lambda run: (original(run), run.emit("status", 1)))
    assert kinds(new, job) == ["fails"]


def test_a_record_that_may_follow_the_wait_is_no_certain_death(asleep):
    (finding,) = release(wait).replay(asleep())
    assert finding.text.startswith("may die")


def test_each_open_wait_may_win(asleep):
    def racing(timer):
        async def async_race(run):
            await asyncio.gather(run.await_signal("yes"), timer(run))

        return async_race

    old = racing(lambda run: run.asleep("timer", "1d"))
    job = asleep(old)
    assert kinds(release(old), job) == []
    assert kinds(release(racing(lambda run: run.astep("timer", check))), job) == ["fails"]


def test_an_exception_after_the_last_record_is_a_notice(asleep):
    job = asleep()
    job.signal("no")
    assert kinds(release(lambda run: (original(run), 1 / 0)), job) == ["raises"]


def test_an_ordinary_task_never_passes_its_last_record(asleep):
    job = asleep(version=0)
    job.signal("yes")
    assert kinds(release(lambda run: (run.step("charge", charge), wait(run)), 0), job) == []
    assert kinds(release(inserted, 0), job) == ["diverges"]


def test_nothing_in_the_body_reaches_a_cluster_or_the_store(asleep, tmp_path):
    job = asleep()

    def noisy(run):
        mail.enqueue("x" * 100_000)
        with ThreadPoolExecutor() as pool:
            pool.submit(mail.enqueue, "x" * 100_000).result()
        job.signal("yes")  # This job belongs to another App.
        run.progress(1)
        run.emit("status", 1)
        original(run)

    new = release(noisy, codecs=[Offload(tmp_path)])
    mail = new.task(name="mail")(lambda text: None)
    with new.testing() as testing:
        assert kinds(new, job) == []
        assert (testing.enqueued(), new._codecs.store._objects) == ([], {})
    assert kinds(release(lambda _: job.cancel()), job) == ["unchecked"]
    status = job.status()
    assert (status.shown_state, status.progress, status.feed_position) == ("waiting", None, 0)


def spin(_run):
    while True:
        time.sleep(0.001)


async def async_spin(run):
    spin(run)


async def async_hang(_run):
    await asyncio.Event().wait()


@pytest.mark.parametrize("body", [spin, async_spin, async_hang])
def test_a_replay_has_a_deadline(asleep, body):
    assert kinds(release(body), asleep(), timeout="50ms") == ["unchecked"]


def test_a_plain_function_is_interrupted_at_the_deadline_and_runs_no_step(asleep):
    has_ended, refunds = threading.Event(), []

    def hangs(run):
        with ExitStack() as cleanup:
            cleanup.callback(has_ended.set)
            cleanup.callback(run.step, "refund", refunds.append, 1)
            spin(run)

    assert kinds(release(hangs), asleep(), timeout="2s") == ["unchecked"]
    assert has_ended.wait(30) and refunds == []


def test_a_durable_task_in_a_chain_gets_its_parents_result_and_its_round(tmp_path):
    app = App()
    first = app.task(name="first")(lambda: 1)

    @app.durable
    def count(number: int):
        run = current()
        child = run.spawn("child", first.s())
        run.step(f"check {number + run.join('join', child)}", check)
        run.wait_signal("next")
        return run.again(number + 1)

    with app.testing() as testing:
        job = (first.s() | count.s()).enqueue()
        assert app.replay(job) == []
        for _ in range(2):
            testing.run_pending()
            job.save_records(tmp_path / "count.json")
            assert app.replay(job) == app.replay(tmp_path / "count.json") == []
            job.signal("next")


def test_a_cancelled_transaction_does_not_reach_the_database(asleep):
    database = Mock()

    async def async_impatient(run):
        step = asyncio.create_task(run.astep("book", transactional_step(database, charge)))
        await asyncio.sleep(0)
        step.cancel()
        await asyncio.gather(step, return_exceptions=True)
        await run.await_signal("yes", "no")

    records = files.records_of(asleep(wait))
    running = replace(records, status=replace(records.status, state=TaskState.LEASED))
    files.check(release(async_impatient), running)
    assert database.mock_calls == []


@pytest.mark.parametrize(
    ("method", "before", "after", "expected"),
    [
        ("join", 1, 2, ["fails"]),
        ("join", 2, 1, []),
        ("first", 2, 1, ["fails"]),
        ("first", 1, 2, []),
    ],
)
def test_the_jobs_of_a_pending_wait_are_compared(method, before, after, expected):
    def parent(run):
        jobs = [run.spawn(name, child.s()) for name in "ab"][:count]
        return run.join("end", jobs) if method == "join" else run.first("end", *jobs)

    app, count = release(parent), before
    child = app.task(name="child")(lambda: wait(current()))
    with app.testing() as testing:
        job = app.tasks["order"].enqueue()
        testing.run_pending()
        count = after
        assert kinds(app, job) == expected


@pytest.mark.parametrize("body", [original, wait])
def test_a_rollback_to_an_ordinary_task_does_not_call_it(asleep, body):
    assert kinds(release(lambda _: charge(), 0), asleep(body)) == ["unchecked"]


def check_many(body, job, count, seconds=30):
    async def main():
        with closing(Replayer(release(body), seconds)) as replayer:
            return await asyncio.gather(*[replayer.check(records) for _ in range(count)])

    records = files.records_of(job)
    return [finding.kind for report in asyncio.run(main()) for finding in report.findings]


def test_stalled_replays_overlap(asleep):
    barrier = asyncio.Barrier(40)

    async def async_meeting(run):
        await barrier.wait()
        await run.await_signal("yes", "no")

    assert check_many(async_meeting, asleep(wait), 40) == []


def test_busy_replays_do_not_use_up_each_others_time_limits(asleep):
    active, counts = set(), []

    async def async_busy(run):
        active.add(asyncio.current_task())
        for _ in range(50):
            await asyncio.sleep(0)
        counts.append(len(active))
        active.remove(asyncio.current_task())
        await run.await_signal("yes", "no")

    assert check_many(async_busy, asleep(wait), 60) == []
    assert max(counts) <= 16


def test_a_function_that_always_hangs_is_not_called_for_every_task(asleep):
    calls = []
    found = check_many(lambda run: (calls.append(1), spin(run)), asleep(), 100, 0.05)
    assert found == ["unchecked"] * 100 and len(calls) < 40
