"""A worker sends feed items together, before outcomes, and through outages and shutdowns."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager

import pytest
from tests.support.asyncs import asynchronous, until, within
from tests.support.feed_items import all_values

from raftq import App, Hook, InvalidRequest, NoLeader, NotRunning, RateLimited, TaskFailed, current
from raftq.app.durable.feeds import emitting
from raftq.app.execution.run import Run
from raftq.protocol import limits
from raftq.protocol.errors import CommitTimeout, Forbidden
from raftq.protocol.feeds import unpack_entries
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import WorkerSettings, plan_queues

SETTINGS = WorkerSettings(target="unused:app", queues=[("default", None)], lease_seconds=3_600)
SECONDS = 60
app = App()
leftovers = []


@app.task(max_attempts=1)
async def say(*words: str) -> None:
    for word in words:
        current().emit("word", word)


@app.task
async def chatter() -> None:
    while True:
        await current().aemit("word", "again")
        await asyncio.sleep(0.001)


class Requests:
    """Stands between a worker and its cluster. `fault` returns the error of a request, if any."""

    def __init__(self, client):
        self._emit, client.emit = client.emit, self
        self.sent = []
        self.fault = lambda batches: None

    async def __call__(self, batches):
        self.sent.append(batches)
        error = self.fault(batches)
        if error is None or isinstance(error, CommitTimeout):
            replies = await self._emit(batches)
        if error is not None:
            raise error
        return replies


@asynccontextmanager
async def working():
    async with app.testing() as testing, testing.async_client() as client:
        requests = Requests(client)
        runtime = AppWorker(app, client, SETTINGS, plan_queues(app, SETTINGS))
        running = asyncio.create_task(runtime.run())
        try:
            yield requests, runtime.worker
        finally:
            requests.fault = lambda batches: None
            runtime.worker.abandon()
            await within(SECONDS, running)


def is_done(job):
    return job.status().state == "done"


@asynchronous
async def test_the_items_of_many_attempts_share_requests():
    async with working() as (requests, _):
        for _ in range(10):
            await chatter.aenqueue()
        await until(lambda: any(len(batches) == 10 for batches in requests.sent), SECONDS)


@pytest.mark.parametrize("error", [NoLeader("down"), CommitTimeout("the reply is lost")])
@asynchronous
async def test_an_outcome_waits_for_its_items_which_are_written_once(error):
    async with working() as (requests, _):
        requests.fault = lambda batches: error
        job = await say.aenqueue("a", "b")
        await until(lambda: len(requests.sent) > 2, SECONDS)
        other = await say.aenqueue()
        await until(lambda: is_done(other), SECONDS)
        assert not is_done(job)
        requests.fault = lambda batches: None
        await until(lambda: is_done(job), SECONDS)
        assert all_values(job) == ["a", "b"]


@pytest.mark.parametrize("stop", ["stop", "retire"])
@asynchronous
async def test_a_stopping_worker_sends_the_items_and_then_the_outcome(stop):
    async with working() as (requests, worker):
        requests.fault = lambda batches: NoLeader("down")
        job = await say.aenqueue("a")
        await until(lambda: requests.sent, SECONDS)
        getattr(worker, stop)()
        count = len(requests.sent)
        requests.fault = lambda batches: (
            NoLeader("down") if len(requests.sent) < count + 3 else None
        )
        await until(lambda: job.status().state != "leased", SECONDS)
        assert is_done(job) and all_values(job) == ["a"]


@asynchronous
async def test_rejected_items_fail_their_own_attempt_only():
    def reject_bad_words(batches):
        values = [entry.value for batch in batches for entry in unpack_entries(batch.entries)]
        if len(batches) == 1 and not any(len(earlier) == 2 for earlier in requests.sent):
            return NoLeader("wait for the other task")
        return Forbidden("not this one") if b"\xa3bad" in values else None

    async with working() as (requests, _):
        requests.fault = reject_bad_words
        bad, good = await say.aenqueue("bad"), await say.aenqueue("good")
        await until(lambda: is_done(good) and bad.status().state == "dead", SECONDS)
        assert all_values(good) == ["good"]
        with pytest.raises(TaskFailed, match="not this one"):
            bad.result()


@asynchronous
async def test_a_task_that_emits_is_cancelled_without_waiting_for_an_extension():
    async with working() as (requests, worker):
        job = await chatter.aenqueue()
        await until(lambda: requests.sent, SECONDS)
        await job.acancel()
        await until(lambda: worker.cancelled_total, SECONDS)


@app.task
async def flood_async(blocks: int) -> int:
    for _ in range(blocks):
        await current().aemit("block", "x" * 60_000)
    return current()._journal.feed.writer.buffer.size_bytes


@app.task
def flood_in_thread(blocks: int) -> int:
    for _ in range(blocks):
        current().emit("block", "x" * 60_000)
    return current()._journal.feed.writer.buffer.size_bytes


@pytest.mark.parametrize("task", [flood_async, flood_in_thread])
@asynchronous
async def test_a_task_that_outruns_the_worker_sends_its_items_itself(task):
    def fail_until_all_is_emitted(_batches):
        return None if is_emitted.is_set() else NoLeader("down")

    is_emitted = threading.Event()
    async with working() as (requests, worker):
        requests.fault = fail_until_all_is_emitted
        job = await task.aenqueue(40)
        await until(lambda: worker._feeds.flushes, SECONDS)
        is_emitted.set()
        await until(lambda: is_done(job), SECONDS)
        assert job.result() <= emitting.UNCONFIRMED_BYTES_MAX
        assert len(all_values(job)) == 40


@app.task
async def flood_without_awaiting() -> int:
    for number in range(100):
        try:
            current().emit("block", "x" * 60_000)
        except RateLimited:
            return number
    return 0


@asynchronous
async def test_a_blocking_emit_on_the_loop_raises_instead_of_buffering_without_bound():
    async with working() as (requests, worker):
        requests.fault = lambda batches: NoLeader("down")
        job = await flood_without_awaiting.aenqueue()
        await until(lambda: worker._feeds.flushes, SECONDS)
        requests.fault = lambda batches: None
        await until(lambda: is_done(job), SECONDS)
        assert job.result() == len(all_values(job)) == emitting.UNPACED_BYTES_MAX // 60_000 + 1


# ---------------------------------------------------------------- where emit makes no sense


def test_emit_on_old_nodes_requeues_the_task(monkeypatch):
    def on_old_nodes(lease, original=Run._of):
        run = original(lease)
        run._keeps_feeds = False
        return run

    monkeypatch.setattr(Run, "_of", on_old_nodes)
    with app.testing() as testing:
        job = say.enqueue("a")
        testing.run_one()
        assert (job.status().state, job.status().failures) == ("scheduled", 0)


@pytest.mark.parametrize("is_before", [True, False])
def test_a_hook_can_emit_after_the_function_but_not_before_it(is_before):
    class Announce(Hook):
        @contextmanager
        def running(self, context):
            if is_before:
                context.emit("status", "starting")
            yield
            context.emit("status", "finished")

    hooked = App(hooks=[Announce()])
    task = hooked.task(name="work")(lambda: current().emit("status", "working"))
    with hooked.testing() as testing:
        job = task.enqueue()
        assert isinstance(testing.run_one().error, InvalidRequest) is is_before
        assert all_values(job) == ([] if is_before else ["working", "finished"])


@app.task
async def leave_a_coroutine_behind() -> None:
    async def late():
        await may_emit.wait()
        current().emit("status", "late")

    current().emit("status", "in time")
    may_emit = asyncio.Event()
    leftovers.append((may_emit, asyncio.create_task(late())))


@asynchronous
async def test_code_that_outlives_the_function_cannot_emit():
    async with app.testing() as testing:
        job = await leave_a_coroutine_behind.aenqueue()
        await testing.arun_one()
        may_emit, late = leftovers.pop()
        may_emit.set()
        with pytest.raises(NotRunning):
            await late
        assert all_values(job) == ["in time"]


def test_the_check_of_a_prepared_task_cannot_emit():
    prepared = App()
    task = prepared.task(name="ship", confirm_within="1s", check_queue="checks")(lambda: None)
    task.check(lambda: current().emit("status", "checking") is None)
    with prepared.testing() as testing:
        task.enqueue()
        testing.advance("2s")
        assert "cannot emit" in str(testing.run_one().error)


@app.task(max_attempts=1)
def emit_between_steps(steps: int) -> None:
    for number in range(steps):
        current().emit("number", number)
        current().step(f"step {number}", int)


def test_the_notes_of_a_feed_are_bounded(monkeypatch):
    monkeypatch.setattr(limits, "FEED_NOTES_MAX", 3)
    with app.testing() as testing:
        job = emit_between_steps.enqueue(4)
        assert "run.again" in str(testing.run_one().error)
        assert all_values(job) == [0, 1, 2]


@pytest.mark.slow
def test_a_transactional_step_cannot_emit(tmp_path):
    import sqlalchemy

    from raftq.sqlalchemy import transactional

    engine, bank = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/bank.db"), App()

    @bank.durable
    def pay() -> None:
        current().step("debit", transactional(engine, lambda _: current().emit("status", "paid")))

    with bank.testing() as testing:
        job = pay.enqueue()
        assert "emit it after the step" in str(testing.run_one().error)
        assert all_values(job) == []
    engine.dispose()
