"""An exception that rejects assignments stays itself on every route through raftq."""

import asyncio
from contextlib import ExitStack, contextmanager, suppress

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from tests.support.frozen_errors import KINDS, Frozen, FrozenFinal

from raftq import App, Hook, TaskFailed, current
from raftq.app.durable.drivers.step_calls import step_thread_scope
from raftq.app.tracing import Tracing


class Around(Hook):
    """Surrounds attempts and requests with the context managers that `make` returns."""

    def __init__(self, make):
        self._make = make

    def running(self, context):
        return self._make()

    def sending(self, queue, count):
        return self._make()


@contextmanager
def plain():
    yield


@contextmanager
def nested():
    with ExitStack() as stack, plain():
        stack.enter_context(plain())
        yield


HOOKS = {
    "none": [],
    "base": [Hook()],
    "generators": [Around(plain), Around(nested)],
    "suppressing": [Around(plain), Around(lambda: suppress(Exception)), Around(plain)],
    "tracing": [Tracing(TracerProvider())],
}
every_kind = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture(params=HOOKS)
def app(request):
    return App(hooks=HOOKS[request.param], backoff=0)


def throw(error):
    raise error


def failure_of(task, *args):
    """Run a task until it is dead, and return its last error and its number of failures."""
    with task.app.testing() as testing:
        job = task.enqueue(*args)
        testing.run_pending(fail_fast=False)
        with pytest.raises(TaskFailed) as failed:
            job.result()
        return failed.value, job.status().failures


def type_of(failed):
    return failed.remote_type.rpartition(".")[2]


@every_kind
@pytest.mark.parametrize("form", ["def", "async", "timed", "batch"])
def test_task_raises_its_own_exception(app, kind, form):
    error = kind([7])

    def work() -> None:
        raise error

    async def awork() -> None:
        raise error

    def work_on_all(numbers: list[int]) -> None:
        raise error

    with app.testing() as testing:
        if form == "batch":
            app.batch(size=1)(work_on_all).enqueue(1)
        else:
            timeout = "1m" if form == "timed" else None
            app.task(timeout=timeout)(awork if form == "async" else work).enqueue()
        with pytest.raises(kind) as raised:
            testing.run_pending()
    assert raised.value is error
    assert error.__context__ is None


@pytest.mark.parametrize(
    ("kind", "rules", "failures"),
    [
        (Frozen, {"retry_for": Frozen}, 3),
        (Frozen, {"retry_for": AttributeError}, 1),
        (FrozenFinal, {}, 1),
    ],
)
def test_retry_rules_receive_the_exception(app, kind, rules, failures):
    @app.task(max_attempts=3, **rules)
    def work() -> None:
        raise kind([7])

    failed, count = failure_of(work)
    assert (type_of(failed), count) == (kind.__name__, failures)
    assert failed.remote_traceback.count("  File ") == 1


@every_kind
@pytest.mark.parametrize("timeout", [None, "1m"])
def test_handler_of_a_step_receives_the_exception_also_in_a_replay(app, kind, timeout):
    caught = []

    @app.durable
    def work() -> None:
        try:
            current().options(timeout=timeout).step("charge", lambda: throw(kind([7])))
        except kind as error:
            caught.append(error.codes)
        current().sleep("pause", "1s")

    with app.testing() as testing:
        job = work.enqueue()
        testing.run_pending()
        testing.advance("1s")
        testing.run_pending()
        job.result()
    assert caught == [[7], [7]]


@every_kind
def test_concurrent_step_fails_the_task_with_its_exception(app, kind):
    async def charge() -> None:
        raise kind([7])

    async def branch() -> None:
        await current().astep("charge", charge)

    @app.durable(max_attempts=2)
    async def work() -> None:
        await asyncio.create_task(branch())

    assert type_of(failure_of(work)[0]) == kind.__name__


@every_kind
def test_exception_of_a_handler_gets_the_advice(app, kind):
    @app.durable(max_attempts=2)
    def work() -> None:
        try:
            current().step("charge", lambda: 1 / 0)
        except ZeroDivisionError:
            current().step("refund", lambda: None)
            raise kind([7]) from None

    failed, _ = failure_of(work)
    assert type_of(failed) == kind.__name__
    assert "step 'charge'" in failed.remote_traceback


@every_kind
@pytest.mark.parametrize("route", ["enqueue", "aenqueue", "chain"])
def test_producer_receives_the_exception_of_a_hook(app, kind, route):
    class Rejecting(Hook):
        def enqueuing(self, outgoing):
            raise kind([7])

    own = App(hooks=[*app.hooks, Rejecting()])

    @own.task
    def work(_previous: object = None) -> None: ...

    routes = {
        "enqueue": work.enqueue,
        "aenqueue": lambda: asyncio.run(work.aenqueue()),
        "chain": lambda: own.chain(work.s(), work.s()).enqueue(),
    }
    with own.testing(), pytest.raises(kind):
        routes[route]()


@pytest.mark.parametrize("when", ["enter", "success", "failure"])
@pytest.mark.parametrize(
    ("fail", "expected"),
    [
        (lambda: throw(Frozen([1])), "Frozen"),
        (lambda: throw(OSError()), "OSError"),
        (lambda: setattr(Frozen([1]), "codes", []), "FrozenInstanceError"),
    ],
)
def test_own_exception_of_a_hook_fails_the_attempt(when, fail, expected):
    seen = []

    class Watching(Hook):
        @contextmanager
        def running(self, context):
            try:
                yield
            except Exception as error:
                seen.append(type(error).__name__)
                raise

    class Failing(Hook):
        @contextmanager
        def running(self, context):
            if when == "enter":
                fail()
            try:
                yield
            finally:
                fail()

    @App(hooks=[Watching(), Watching(), Failing()]).task(max_attempts=1)
    def work() -> None:
        if when == "failure":
            raise FrozenFinal([7])

    failed, _ = failure_of(work)
    assert [*seen, type_of(failed)] == [expected] * 3
    assert ("FrozenFinal" in failed.remote_traceback) == (when == "failure")


@pytest.mark.parametrize("timeout", [None, "1m"])
def test_scope_of_a_step_thread_lets_the_exception_pass(timeout):
    class Scoping(Hook):  # Django's hook manages its connections in this way.
        @contextmanager
        def running(self, context):
            token = step_thread_scope.set(plain)
            try:
                yield
            finally:
                step_thread_scope.reset(token)

    @App(hooks=[Scoping()]).durable
    async def work() -> None:
        await current().options(timeout=timeout).astep("charge", lambda: throw(Frozen([7])))

    assert type_of(failure_of(work)[0]) == "Frozen"


def test_span_records_the_exception():
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    @App(hooks=[Tracing(provider), Around(nested)]).task(max_attempts=1)
    def work() -> None:
        raise Frozen([7])

    failure_of(work)
    assert exporter.get_finished_spans()[-1].attributes["error.type"].endswith(".Frozen")


def test_hook_that_returns_no_context_manager_is_reported():
    task = App(hooks=[Around(lambda: None)]).task(name="work")(lambda: None)
    with task.app.testing(), pytest.raises(TypeError, match="context manager"):
        task.enqueue()
