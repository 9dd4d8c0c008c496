"""Every blocking method and its async version pass the same case.

A case is written once, as a coroutine that makes its calls through `call`. For the blocking method
it never suspends, so it runs without an event loop. A real worker imports this module for its App.
"""

import asyncio
import inspect
from functools import partial
from uuid import uuid4

import pytest
from tests.generators.public_api import PUBLIC_MODULES, ROOT, lookup
from tests.support.real_nodes.clusters import start_raftq

from raftq import App, Context, Draft, Flow, Job, Jobs, Task, TaskState, UnknownTask, current
from raftq import testing as helpers
from raftq.app.application.schedules import ScheduleDecorator
from raftq.app.application.topics import Topic

TIMEOUT = "60s"
app = App()
CASES = {}
StepOptions = inspect.signature(Context.options).return_annotation


@app.task
def add(x: int, y: int) -> int:
    current().progress("adding")
    current().emit("sum", x + y)
    return x + y


@app.task(on="numbers")
def negate(x: int) -> int:
    return -x


@app.task(max_attempts=1)
def blocking_case(name: str) -> None:
    run_without_loop(CASES[name], name)


@app.task(max_attempts=1)
async def async_case(name: str) -> None:
    await CASES[name](partial(call_async, name))


def async_version(cls, name):
    return getattr(cls, f"a{name}", None)


def name_of(method):
    return getattr(method, "fget", method).__qualname__


async def call_blocking(name, owner, /, *args, **kwargs):
    member = getattr(owner, name.partition(".")[2])
    return member(*args, **kwargs) if callable(member) else member


async def call_async(name, owner, /, *args, **kwargs):
    return await async_version(type(owner), name.partition(".")[2])(owner, *args, **kwargs)


def run_without_loop(function, name):
    with pytest.raises(StopIteration):
        function(partial(call_blocking, name)).send(None)


def case(method):
    return lambda function: CASES.setdefault(name_of(method), function)


def later():
    return add.options(delay="1h").enqueue(1, 2)


# ------------------------------------------------------------ producers


@case(Task.enqueue)
async def _(call):
    assert (await call(add, 1, y=2)).result(TIMEOUT) == 3


@case(Draft.enqueue)
async def _(call):
    draft = add.draft(1, 2)
    assert [(await call(draft)).created for _ in range(2)] == [True, False]


@case(Draft.signal)
async def _(call):
    draft = add.options(delay="1h").draft(1, 2)
    first, second = await call(draft, "go"), await call(draft, "stop")
    assert (first.created, second.created) == (True, False)
    assert [signal.name for signal in second.steps().signals] == ["go", "stop"]


@case(Flow.enqueue)
async def _(call):
    assert (await call(add.s(1, 2) | add.s(10))).result(TIMEOUT) == 13


@case(App.enqueue_many)
async def _(call):
    assert app.gather(await call(app, [add.draft(1, 2), add.draft(3, 4)]), TIMEOUT) == [3, 7]


@case(App.gather)
async def _(call):
    assert await call(app, [add.enqueue(1, 2), add.enqueue(3, 4)], TIMEOUT) == [3, 7]


@case(App.publish)
async def _(call):
    assert app.gather(await call(app, "numbers", 7), TIMEOUT) == [-7]


@case(Topic.publish)
async def _(call):
    (job,) = await call(app.topic("numbers", delay="1h"), 7)
    assert job.status().state is TaskState.SCHEDULED


@case(App.sync_schedules)
async def _(call):
    other, name = App(), uuid4().hex
    other.schedule(every="1h", name=name, args=[1])(other.task(negate.function))
    assert [await call(other), await call(other)] == [[name], []]
    other.close()


def saved_name():
    name = uuid4().hex
    app.schedule(every="1h", name=name).save(add, 1, 2)
    return name


@case(ScheduleDecorator.save)
async def _(call):
    schedule = app.schedule(every="1h", name=uuid4().hex)
    assert [await call(schedule, add, 1, y=y) for y in (2, 2, 3)] == [True, False, True]


@case(App.saved_schedule)
async def _(call):
    assert (await call(app, saved_name())).arguments() == {"x": 1, "y": 2}


@case(App.saved_schedules)
async def _(call):
    name, _other = saved_name(), saved_name()
    assert [saved.name for saved in await call(app, name[:-1])] == [name]


@case(App.delete_schedule)
async def _(call):
    name = saved_name()
    assert [await call(app, name), await call(app, name)] == [True, False]


@case(App.close)
async def _(call):
    job = later()
    await call(app)
    assert job.status().state is TaskState.SCHEDULED  # The App connects again.


# ------------------------------------------------------------ jobs


@case(Job.status)
async def _(call):
    assert (await call(later())).state is TaskState.SCHEDULED


@case(Job.why)
async def _(call):
    job = later()
    why = await call(job)
    assert why.uuid == job.id and why.reasons


@case(Job.progress)
async def _(call):
    job = add.enqueue(1, 2)
    job.result(TIMEOUT)
    assert [await call(job), await call(later())] == ["adding", None]


@case(Job.steps)
async def _(call):
    job = later()
    job.signal("go")
    assert [signal.name for signal in (await call(job)).signals] == ["go"]


@case(Job.signal)
async def _(call):
    job = later()
    await call(job, "go", 7)
    assert [signal.name for signal in job.steps().signals] == ["go"]


@case(Job.cancel)
async def _(call):
    job = later()
    assert await call(job) is job.status().state is TaskState.CANCELLED


@case(Job.latest)
async def _(call):
    assert await call(add.enqueue(1, 2), "sum", int, timeout=TIMEOUT) == 3


@case(Job.erase)
async def _(call):
    job = add.enqueue(1, 2)
    job.result(TIMEOUT)
    await call(job)
    with pytest.raises(UnknownTask):
        job.status()


@case(Job.flow)
async def _(call):
    job = (add.s(1, 2) | add.s(10)).enqueue()
    for handle in (job, app.job(job.id)):
        assert (await call(handle)).results(TIMEOUT) == [3, 13]


@case(Job.confirm)
async def _(call):
    job = add.options(confirm_within="1h").enqueue(1, 2)
    assert await call(job) is TaskState.READY
    assert job.result(TIMEOUT) == 3


@case(Job.result)
async def _(call):
    assert await call(add.enqueue(1, 2), TIMEOUT) == 3
    with pytest.raises(TimeoutError):
        await call(later(), "10ms")


@case(Jobs.results)
async def _(call):
    assert await call(Jobs([add.enqueue(1, 2), add.enqueue(3, 4)]), TIMEOUT) == [3, 7]
    assert await call(Jobs()) == []


@case(Jobs.statuses)
async def _(call):
    jobs = Jobs([later(), later()])
    assert [status.uuid for status in await call(jobs)] == [job.id for job in jobs]
    assert await call(Jobs()) == []


@case(Jobs.cancel)
async def _(call):
    jobs = Jobs([later(), later()])
    await call(jobs)
    assert {status.state for status in jobs.statuses()} == {TaskState.CANCELLED}


# ------------------------------------------------------------ inside a task
# Its parent is `add(1, 2)`, and it has been sent the signal "go".


@case(Context.is_last_attempt)
async def _(call):
    assert await call(current()) is True


@case(Context.emit)
async def _(call):
    await call(current(), "token", "word")
    await call.func("Context.step", current(), "flush", int)  # A record sends the items before it.
    assert [item.value for item in app.job(current().task_id).feed(follow=False)] == ["word"]


@case(Context.parents)
async def _(call):
    assert [job.status().state for job in await call(current())] == [TaskState.DONE]


@case(Context.parent_results)
async def _(call):
    assert await call(current()) == [3]


@case(Context.step)
async def _(call):
    assert await call(current(), "parse", int, "7") == 7


@case(StepOptions.step)
async def _(call):
    with pytest.raises(ValueError, match="seven"):
        await call(current().options(max_attempts=2, backoff="1ms"), "parse", int, "seven")


@case(Context.sleep)
async def _(call):
    await call(current(), "nap", "50ms")
    assert "nap" in [step.name for step in app.job(current().task_id).steps().steps]


@case(Context.wait_signal)
async def _(call):
    signal = await call(current(), "stop", "go")
    assert (signal.name, signal.value) == ("go", 7)


@case(Context.first)
async def _(call):
    assert (await call(current(), "race", "stop", "go")).name == "go"


@case(Context.spawn)
async def _(call):
    job = await call(current(), "start", add.options(delay="1h").s(1, 2))
    assert job.status().state is TaskState.SCHEDULED


@case(Context.join)
async def _(call):
    assert await call(current(), "collect", current().parents()) == [3]


# ------------------------------------------------------------ testing mode


@case(helpers.Testing.run_one)
async def _(call):
    with app.testing() as testing:
        add.enqueue(1, 2)
        assert [(await call(testing)).result, await call(testing)] == [3, None]


@case(helpers.Testing.run_pending)
async def _(call):
    with app.testing() as testing:
        (add.s(1, 2) | add.s(10)).enqueue()
        assert [run.result for run in await call(testing)] == [3, 13]


@case(helpers.Testing.kill_worker)
async def _(call):
    with app.testing() as testing:
        job = add.enqueue(1, 2)
        assert (await call(testing)).state is TaskState.READY
        assert job.status().crashes == 1


def pairs():
    """Return the blocking methods that have an async version."""
    modules = [lookup(name) for name in PUBLIC_MODULES]
    exported = [getattr(module, name) for module in modules for name in module.__all__]
    return {
        name_of(getattr(cls, name))
        for cls in [*filter(inspect.isclass, exported), ScheduleDecorator, Topic, StepOptions]
        for name in dir(cls)
        if inspect.iscoroutinefunction(twin := async_version(cls, name))
        and twin.__module__.startswith("raftq")  # Django derives those of its backends.
        and twin.__name__[0] != "_"
    }


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    with helpers.LocalCluster(directory, size=1) as nodes, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTQ_ADDRESSES", nodes.addresses)
        patch.chdir(ROOT)
        app.sync_bindings()
        worker = start_raftq("worker", f"{__name__}:app", RAFTQ_ADDRESSES=nodes.addresses)
        try:
            yield
        finally:
            app.close()
            worker.terminate()
            worker.communicate(timeout=60)


def test_every_pair_has_a_case():
    assert pairs() == set(CASES)


@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "async"])
@pytest.mark.parametrize("name", CASES)
def test_both_methods_of_a_pair_behave_alike(cluster, name, is_async):
    if name.startswith(("Context.", "StepOptions.")):
        task = async_case if is_async else blocking_case
        job = task.options(depends_on=[add.enqueue(1, 2)], confirm_within="1h").enqueue(name)
        job.signal("go", 7)
        job.confirm()
        job.result(TIMEOUT)
    elif is_async:
        asyncio.run(CASES[name](partial(call_async, name)))
    else:
        run_without_loop(CASES[name], name)
