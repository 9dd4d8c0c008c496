"""The timeout of a wait names the task's queue, and explains why the task has not finished."""

import asyncio
import pickle
from contextlib import suppress

import pytest
from tests.support.fakes.fake_access import FakeAccess

from raftq import App, ResultTimeout, Secret, current
from raftq.app.jobs import timeout_reasons
from raftq.codecs import Encrypt
from raftq.protocol.calls import WhyCall
from raftq.protocol.errors import Forbidden, NoLeader, OutcomeUnknown, UnknownMethod, UnknownTask
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Reason, Why


async def _first(items):
    async for item in items:
        return item


ROUTES = {
    "result": lambda app, job: job.result(0),
    "aresult": lambda app, job: asyncio.run(job.aresult(0)),
    "gather": lambda app, job: app.gather([job], 0),
    "agather": lambda app, job: asyncio.run(app.agather([job], 0)),
    "as_completed": lambda app, job: list(app.as_completed([job], 0)),
    "async as_completed": lambda app, job: asyncio.run(_first(app.as_completed([job], 0))),
    "flow": lambda app, job: job.flow().results(0),
    "feed": lambda app, job: list(job.feed(timeout=0)),
    "latest": lambda app, job: job.latest("total", timeout=0),
}


def message_of(job):
    with pytest.raises(ResultTimeout) as late:
        job.result(0)
    return str(late.value)


@pytest.mark.parametrize("route", ROUTES)
def test_every_route_names_the_queue_and_the_reason(route):
    app = App()
    task = app.task(name="send", queue="mail")(lambda: None)
    with app.testing() as testing, testing.client() as client:
        job = task.enqueue()
        client.pause("mail")
        with pytest.raises(ResultTimeout, match=r"queue 'mail': queue mail is paused") as late:
            ROUTES[route](app, job)
    assert (late.value.task_id, late.value.state) == (job.id, TaskState.READY)


def test_replaced_call_is_explained_by_its_replacement():
    app = App()
    task = app.task(name="index", debounce="1m")(lambda: None)
    with app.testing():
        first, _ = task.enqueue(), task.enqueue()
        assert "for a later time" in message_of(first)


@pytest.mark.parametrize("codecs", [[], [Encrypt("k" * 43)]], ids=["secret", "encrypted"])
@pytest.mark.parametrize("is_step", [False, True])
def test_earlier_error_reveals_no_hidden_value(codecs, is_step):
    app = App(codecs=codecs, backoff="1m")

    def reject(card):
        raise ValueError(f"the card {card} or {'4242-0000' if codecs else 'another'}")

    @app.task
    def charge(card: Secret[str]) -> None:
        if is_step:
            current().options(max_attempts=2, backoff="1m").step("charge", reject, card)
        reject(card)

    with app.testing(realistic=True) as testing:
        job = charge.enqueue("4242-4242")
        testing.run_one()
        message = message_of(job)
    assert "ValueError" in message
    assert "4242-" not in message
    assert "\n" not in message


class Explaining(FakeAccess):
    """A cluster that counts the requests for reasons, and has a clock that only they advance."""

    def __init__(self):
        super().__init__()
        self.now, self.seconds, self.whys = 1_000.0, 0.0, 0
        self.state, self.problem = TaskState.READY, None

    async def execute(self, call):
        if not isinstance(call, WhyCall):
            return await super().execute(call)
        self.whys += 1
        await asyncio.sleep(0)
        self.now += self.seconds
        if self.problem is not None:
            raise self.problem
        return Why(call.task_id, self.state, [Reason("paused", "it is paused", {})])


@pytest.fixture
def cluster(monkeypatch):
    cluster = Explaining()
    monkeypatch.setattr(timeout_reasons, "monotonic", lambda: cluster.now)
    return cluster


@pytest.fixture
def task(cluster):
    app = App()
    app.access = cluster
    return app.task(name="send", queue="mail")(lambda: None)


@pytest.mark.parametrize("kind", [Forbidden, NoLeader, OutcomeUnknown, UnknownMethod, UnknownTask])
def test_failed_explanation_leaves_the_timeout_with_its_queue(cluster, task, kind):
    cluster.problem = kind("no")
    message = message_of(task.enqueue())
    assert "'mail'" in message
    assert "job.why()" in message


def test_reasons_for_another_state_are_omitted(cluster, task):
    cluster.state = TaskState.DONE
    assert "paused" not in message_of(task.enqueue())


@pytest.mark.parametrize("seconds", [0.0, 0.1, 0.25])
def test_polling_loop_rarely_asks_but_always_has_the_reason(cluster, task, seconds):
    cluster.seconds, job, began_at = seconds, task.enqueue(), cluster.now
    for _ in range(600):
        cluster.now += 0.1
        assert "paused" in message_of(job)
    assert 10 <= cluster.whys <= 160
    assert cluster.whys * seconds < 0.06 * (cluster.now - began_at)


def test_simultaneous_timeouts_ask_only_a_few_times(cluster, task):
    async def wait(job):
        with suppress(ResultTimeout):
            await job.aresult(0)

    async def wait_for_all(jobs):
        await asyncio.gather(*map(wait, jobs))

    jobs = [task.enqueue() for _ in range(100)]
    asyncio.run(wait_for_all(jobs))
    assert cluster.whys <= 6
    assert "paused" not in message_of(jobs[-1]), "it must not get another task's reason"
    cluster.now += 1
    assert "paused" in message_of(jobs[-1])


def test_wait_that_succeeds_does_not_ask(cluster, task):
    job = task.enqueue()
    cluster.end(job.id, TaskState.DONE)
    job.result(0)
    assert cluster.whys == 0


def test_timeout_can_be_pickled(task):
    with pytest.raises(ResultTimeout) as late:
        task.enqueue().result(0)
    late.value.add_note("a note")
    copied = pickle.loads(pickle.dumps(late.value))
    assert (str(copied), vars(copied)) == (str(late.value), vars(late.value))
