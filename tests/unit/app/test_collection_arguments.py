"""Every public parameter that takes a collection treats any iterable like a list, or raises.

The parameters are discovered from the annotations, so a new one fails here until it has a case.
Structs are not included: the client validates their fields when it encodes a call.
"""

import asyncio
import importlib
import inspect
import itertools
import re
import threading
import types
import typing
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from functools import cache, partial, wraps
from pathlib import Path

import dramatiq
import pytest
from freezegun import freeze_time
from tests.generators.public_api import PUBLIC_MODULES

import raftq
from raftq import App, AsyncClient, Client, InvalidRequest, InvalidStep, InvalidTask
from raftq.client.methods import queries
from raftq.client.methods.base import ClientBase
from raftq.client.transport.frames import call_bytes
from raftq.codecs import Encrypt
from raftq.django import DjangoHook
from raftq.dramatiq import RaftqBroker
from raftq.protocol import commands
from raftq.protocol.feeds import FeedBatch
from raftq.protocol.history import AttemptReport
from raftq.protocol.options import NewTask
from raftq.protocol.steps import FailedStep
from raftq.testing import LocalCluster
from raftq.worker import InProcessWorker, Run, Worker
from raftq.worker.loop.slots import BatchQueue

pytestmark = pytest.mark.slow

# ------------------------------------------------------------ discovery


def is_collection(hint):
    if isinstance(hint, str | typing.ForwardRef):
        return bool(re.search(r"\b(Sequence|Iterable|Collection|list|tuple|set)\[", str(hint)))
    kind = typing.get_origin(hint) or hint
    if kind in (typing.Union, types.UnionType, typing.Annotated, typing.NotRequired):
        return any(map(is_collection, typing.get_args(hint)))
    is_standard = inspect.isclass(kind) and kind.__module__ in ("builtins", "collections.abc")
    return (
        is_standard and issubclass(kind, Iterable) and not issubclass(kind, str | bytes | Mapping)
    )


def public_functions():
    for module in map(importlib.import_module, PUBLIC_MODULES):
        for name in module.__all__:
            thing = getattr(module, name)
            if not inspect.isclass(thing):
                yield name, thing
                continue
            yield name, thing.__init__
            for member in dir(thing):
                is_alias = hasattr(inspect.getattr_static(thing, member, None), "target")
                if not member.startswith("_") and not is_alias:
                    yield f"{name}.{member}", getattr(thing, member, None)


@cache
def collection_parameters():
    """Return names such as `App.gather(jobs)`. A shared method has its first class's name."""
    names, parameters = {}, set()
    for name, member in public_functions():
        function = getattr(member, "__func__", member)
        if inspect.isfunction(function) and str(function.__module__).startswith("raftq"):
            names.setdefault(inspect.unwrap(function), name)
    for function, name in names.items():
        for overload in (function, *typing.get_overloads(function)):
            hints = {**overload.__annotations__, "return": None}
            for hint in list(hints.values()):
                if typing.get_origin(hint) is typing.Unpack:
                    hints |= typing.get_args(hint)[0].__annotations__
            parameters |= {f"{name}({key})" for key, hint in hints.items() if is_collection(hint)}
    return parameters


# ------------------------------------------------------------ cases


def echo(*values):
    return list(values)


def echo_batch(values: list[int]) -> None: ...


class World:
    """An App in testing mode. Each method uses an argument, and returns what became of it."""

    def __init__(self, app, testing):
        self.app, self.testing = app, testing
        self.task = app.task(echo)
        self.jobs = [self.task.enqueue(number) for number in range(2)]
        testing.run_pending()
        self.client = testing.async_client()

    def declare(self, decorator, **options):
        task = getattr(App(), decorator)(**options)(echo_batch)
        return task._patterns, task._retrying, task._patches

    def schedule(self, args):
        self.app.schedule(every="1h", args=args)(self.task)
        return self.app.sync_schedules()

    def publish_twice(self, parents):
        topic = self.app.topic("news", depends_on=parents)
        return topic.publish(), topic.publish()

    def in_task(self, use):
        outcomes = []

        async def awaiting():
            outcomes.append(await use(raftq.current()))

        def blocking():
            outcomes.append(use(raftq.current()))

        self.app.durable(awaiting if inspect.iscoroutinefunction(use) else blocking).enqueue()
        with freeze_time(real_asyncio=True):  # Records contain times, which must not differ.
            self.testing.run_pending()
        return outcomes

    def ajoin(self, jobs):
        async def join(run):
            return await run.ajoin("all", jobs)

        return self.in_task(join)

    def worker(self, queues="a", follow=None, **options):
        worker = Worker(self.client, queues, echo, **options)
        if follow is not None:
            worker.follow(follow)
        shares = [share.queues for share in worker._slots.shares]
        return shares, worker._about.queues, worker._batch_queues, len(worker._polls)

    def discover(self, packages):
        self.app.autodiscover(packages)
        return self.app._discovery_rules


def follow_ups(tasks):
    run = Run(IDS[0], "q", 1, 1, b"")
    run.follow_up(tasks)
    return run.follow_ups


def seeds(client):
    with client:
        return client._client._home.seeds


def seeds_of_two_clients(app):
    return seeds(app.new_client()), seeds(app.new_client())


def jobs(world):
    return world.jobs


def drafts(world):
    return [world.task.draft(number) for number in range(2)]


def signatures(world):
    return [world.task.s(number) for number in range(2)]


def client_case(signature, items, *args, **kwargs):
    method, parameter = signature.rstrip(")").split("(")

    def use(world, argument):
        return getattr(world.client, method)(*args, **kwargs, **{parameter: argument})

    return f"AsyncClient.{signature}", (items, use)


def declaration_case(decorator, option, items):
    return f"App.{decorator}({option})", (items, lambda w, x: w.declare(decorator, **{option: x}))


def step_options(option, world, argument):
    return world.in_task(
        lambda run: run.options(max_attempts=2, **{option: argument}).step("s", int)
    )


ADDRESSES = ["127.0.0.1:1", "127.0.0.1:2"]
NAMES, STATES, PAYLOADS = ["mail", "news"], ["done", "ready"], [b"one", b"two"]
IDS, ERRORS = [b"a" * 16, b"b" * 16], [KeyError, OSError]
PARTS, FAILURES, DURATIONS = [("q", (b"one",))], [FailedStep("s", 1, "e", False)], [(1, 2, 3)]
CLIENT_CASES = [
    client_case("ack(follow_ups)", PARTS, 1),
    client_case("ack_many(items)", [commands.AckItem(1)]),
    client_case("bind(depends_on)", IDS, "q", "news"),
    client_case("cancel_many(ids)", IDS),
    client_case("cancel_where(states)", ["ready"]),
    client_case(
        "checkpoint(children)", [commands.EnqueuePart("q", [NewTask(IDS[0], b"")])], 1, "s", b""
    ),
    client_case("checkpoint(durations)", DURATIONS, 1, "s", b""),
    client_case("checkpoint(failures)", FAILURES, 1, "s", b""),
    client_case("confirm_many(ids)", IDS),
    client_case("delete_values(keys)", NAMES),
    client_case("discard(states)", ["dead"], queue="q"),
    client_case("emit(batches)", [FeedBatch(1, 0, b"")]),
    client_case("end_runs(items)", [commands.CancelledItem(1)]),
    client_case("enqueue(depends_on)", jobs, "q", b""),
    client_case("enqueue_many(tasks)", PAYLOADS, "q"),
    client_case("enqueue_parts(parts)", PARTS),
    client_case("enqueue_spread(tasks)", PAYLOADS, "q"),
    client_case("extend_many(items)", [commands.ExtendItem(1, 5_000)]),
    client_case("fail_many(items)", [commands.FailItem(1, "e")]),
    client_case("lease(queues)", NAMES, worker="w"),
    client_case("move(states)", ["ready"], "other", queue="q"),
    client_case("new_task(depends_on)", IDS, b""),
    client_case("prepare(depends_on)", jobs, "q", b"", confirm_within=60),
    client_case("publish(depends_on)", jobs, "news", b""),
    client_case("purge(states)", ["ready"], "q"),
    client_case("record_failures(durations)", DURATIONS, 1, FAILURES),
    client_case("record_failures(failures)", FAILURES, 1),
    client_case("redrive(states)", ["dead"], queue="q"),
    client_case("report_attempts(reports)", [AttemptReport(IDS[0], 1, "q")]),
    client_case("requeue_many(items)", [commands.RequeueItem(1)]),
    client_case("widen_wait(signals)", NAMES, 1, "s"),
    client_case("resumes(ids)", IDS),
    client_case("resumes(states)", STATES),
    client_case("search(ids)", IDS),
    client_case("search(states)", STATES),
    client_case("set_schedule(depends_on)", IDS, "s", "q", b"", every=60),
    client_case("suspend_many(items)", [commands.SuspendItem(1, "s")]),
    client_case("tasks(states)", STATES),
    client_case("tasks_page(states)", STATES),
    client_case("values(keys)", NAMES),
    client_case("watch(queues)", NAMES, worker="w", wait=0),
]


def declared_parameters(decorator, option, _world, names):
    wrapper = wraps(lambda items, c=0, d=0: None)(lambda items, a=0, b=0, *args: None)
    task = getattr(App(), decorator)(name="task", **{option: names})(wrapper)
    return list(getattr(task._arguments, "_of_list", task._arguments).names)


CASES = {
    **{
        f"App.{decorator}({option})": (names, partial(declared_parameters, decorator, option))
        for decorator in ("task", "durable", "batch")
        for option, names in (("injected", ["c", "d"]), ("consumed", ["a", "b"]))
    },
    **dict(CLIENT_CASES),
    **dict(
        declaration_case("durable", option, ["fee", "cards"])
        for option in ("patches", "retired_patches", "dropped_patches")
    ),
    **dict(
        declaration_case(decorator, option, items)
        for decorator in ("task", "durable", "batch")
        for option, items in (("on", NAMES), ("retry_for", ERRORS), ("fail_on", ERRORS))
    ),
    "App(addresses)": (ADDRESSES, lambda w, x: seeds_of_two_clients(App(x))),
    "App(codecs)": ([Encrypt("k" * 32)], lambda w, x: App(codecs=x)._codecs.encrypt),
    "App(hooks)": ([raftq.Hook()], lambda w, x: App(hooks=x).hooks),
    "App(remote_exceptions)": (ERRORS, lambda w, x: App(remote_exceptions=x).remote_exceptions),
    "App(spread)": (NAMES, lambda w, x: sorted(App(spread=x).spread)),
    "App.aenqueue_many(drafts)": (drafts, lambda w, x: w.app.aenqueue_many(x)),
    "App.agather(jobs)": (jobs, lambda w, x: w.app.agather(x)),
    "App.as_completed(jobs)": (jobs, lambda w, x: list(w.app.as_completed(x))),
    "App.autodiscover(packages)": (NAMES, World.discover),
    "App.chain(work)": (signatures, lambda w, x: w.app.chain(x).enqueue()),
    "App.enqueue_many(drafts)": (drafts, lambda w, x: w.app.enqueue_many(x)),
    "App.gather(jobs)": (jobs, lambda w, x: w.app.gather(x)),
    "App.group(members)": (signatures, lambda w, x: w.app.group(x).enqueue()),
    "App.schedule(args)": (NAMES, World.schedule),
    "App.topic(depends_on)": (jobs, World.publish_twice),
    "AsyncClient(addresses)": (ADDRESSES, lambda w, x: AsyncClient(x)._home.seeds),
    "AsyncClient.events(states)": (STATES, lambda w, x: w.client.events(states=x)._wanted),
    "AsyncClient.retry(args)": (NAMES, lambda w, x: w.client.retry(w.task.enqueue(), args=x)),
    "BatchTask.options(depends_on)": (jobs, lambda w, x: w.task.options(depends_on=x).enqueue()),
    "Chain(work)": (signatures, lambda w, x: raftq.Chain(x).enqueue()),
    "Client(addresses)": (ADDRESSES, lambda w, x: seeds(Client(x))),
    "Client.tasks(states)": (STATES, lambda w, x: list(w.testing.client().tasks(states=x))),
    "Context.ajoin(jobs)": (jobs, World.ajoin),
    "Context.join(jobs)": (jobs, lambda w, x: w.in_task(lambda run: run.join("all", x))),
    "Context.options(fail_on)": (ERRORS, partial(step_options, "fail_on")),
    "Context.options(retry_for)": (ERRORS, partial(step_options, "retry_for")),
    "DjangoHook(two_phase)": (NAMES, lambda w, x: DjangoHook(x)._databases),
    "Encrypt(keys)": (["a" * 32, "b" * 32], lambda w, x: len(Encrypt(x)._keys)),
    "Encrypt.verbatim(keys)": (["a" * 32, "b" * 32], lambda w, x: len(Encrypt.verbatim(x))),
    "Group(members)": (signatures, lambda w, x: raftq.Group(x, w.app).enqueue()),
    "InProcessWorker(queues)": (NAMES, lambda w, x: InProcessWorker(w.app, x)._settings.queues),
    "LocalCluster(program)": (NAMES, lambda w, x: LocalCluster(Path(), 1, 1, program=x).program),
    "RaftqBroker(middleware)": (
        [dramatiq.Middleware()],
        lambda w, x: RaftqBroker(middleware=x).middleware,
    ),
    "Run.follow_up(tasks)": ([("q", NewTask(IDS[0], b""))], lambda w, x: follow_ups(x)),
    "TaskFailed(reasons)": (NAMES, lambda w, x: raftq.TaskFailed("", None, None, x).reasons),
    "Worker(batches)": ([BatchQueue("b", 2, 1, 1)], lambda w, x: w.worker(batches=x)),
    "Worker(queues)": (NAMES, World.worker),
    "Worker(spread)": (
        NAMES,
        lambda w, x: sorted(Worker(w.client, "a", echo, spread=x)._spread._queues),
    ),
    "Worker.follow(queues)": (NAMES, lambda w, x: w.worker(follow=x)),
}
"""The items of each parameter, or a function that creates them, and a function that uses them."""
WITHOUT_CASE = {
    "AsyncClient.add_group(addresses)": "only passes it to the parser of AsyncClient(addresses)",
    "run_worker(addresses)": "only passes it to AsyncClient",
    "run_worker(queues)": "only passes it to Worker",
    "transactional(also_writes)": "only silences a warning; see django_site.py",
    "EnqueuedCall(args)": "only raftq creates it",
    "Run(follow_ups)": "only raftq creates it",
    "Run(log)": "only raftq creates it",
    "Signature(args)": "only raftq creates it",
}

# ------------------------------------------------------------ tests

REJECTED = "rejected"


async def awaited(outcome):
    return [item async for item in outcome] if inspect.isasyncgen(outcome) else await outcome


def effect(parameter, shape):
    """Return the calls and the outcome of a case whose argument is `shape(items)`."""
    items, use = CASES[parameter]
    app, sent, send = App(), [], ClientBase._call

    async def record(client, call, kind, timeout):
        sent.append(call_bytes(call))
        return await send(client, call, kind, timeout)

    with (
        app.testing(datetime(2030, 1, 1, tzinfo=UTC)) as testing,
        pytest.MonkeyPatch.context() as patch,
    ):
        world = World(app, testing)
        argument = shape(items(world) if callable(items) else items)
        patch.setattr(ClientBase, "_call", record)
        patch.setattr(queries, "PAGE_TASKS", 1)
        try:
            outcome = use(world, argument)
            if inspect.iscoroutine(outcome) or inspect.isasyncgen(outcome):
                outcome = asyncio.run(awaited(outcome))
        except InvalidTask, InvalidStep:
            return REJECTED
        except raftq.RaftqError as error:
            if isinstance(error, InvalidRequest) and (
                not sent or parameter.endswith("retry(args)")
            ):
                return REJECTED
            outcome = error  # The cluster need not know the sample's tokens and ids.
        return sent, repr(outcome)


def as_set(items):
    try:
        return set(items[:1])  # With more items, the order of the calls would vary.
    except TypeError:  # No set can contain these items.
        return tuple(items[:1])


def test_every_collection_parameter_has_a_case():
    assert collection_parameters() == {*CASES, *WITHOUT_CASE}


@pytest.mark.parametrize("parameter", CASES)
def test_generator_set_and_string_work_like_a_list_or_are_rejected(parameter):
    of = partial(effect, parameter)
    expected = of(tuple)
    assert expected != REJECTED
    assert of(lambda items: (item for item in items)) in (expected, REJECTED)
    assert of(as_set) in (of(lambda items: tuple(items[:1])), REJECTED)
    for single in ("ready", b"ready"):
        outcome = of(lambda _, single=single: single)
        assert outcome == REJECTED or outcome == of(lambda _, single=single: (single,))


@pytest.mark.parametrize(
    "parameter",
    ["App.enqueue_many(drafts)", "App.aenqueue_many(drafts)", "AsyncClient.enqueue_many(tasks)"],
)
def test_enqueue_many_sends_every_task_of_a_generator(parameter):
    assert effect(parameter, iter) == effect(parameter, list)


@pytest.mark.parametrize(
    "parameter", ["App.chain(work)", "App.schedule(args)", "AsyncClient.retry(args)"]
)
def test_set_is_accepted_with_a_warning_where_order_matters(parameter):
    with pytest.warns(UserWarning, match="pass a list"):
        assert effect(parameter, set) != REJECTED


def test_empty_generator_of_ids_does_not_select_every_task():
    sent, _ = effect("AsyncClient.resumes(ids)", lambda _: iter([]))
    assert not sent


def test_blocking_client_reads_a_generator_on_the_callers_thread():
    with App().testing() as testing:
        client = testing.client()
        client.enqueue_many("q", (b"%d" % threading.get_ident() for _ in range(1)))
        assert int(client.lease("q", worker="w")[0].payload) == threading.get_ident()


def test_parts_from_groupby_are_rejected_instead_of_being_empty():
    with App().testing() as testing, pytest.raises(InvalidRequest, match="not an iterator"):
        testing.client().enqueue_parts(itertools.groupby(PAYLOADS, bytes.decode))
