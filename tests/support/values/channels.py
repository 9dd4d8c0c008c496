"""The columns of the table of values by channel: small programs that each carry one value.

A program uses only the public API, and returns the value as its receiver got it.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import sqlalchemy

from raftq import Jobs, current
from raftq.sqlalchemy import transactional


class Channel(NamedTuple):
    family: str
    """The kind of stored value, such as "result". The channels of a family must agree."""
    methods: list[str]
    """The public methods through which the value passes."""
    carry: Callable[["Program"], object]


NOTHING = object()
CHANNELS: dict[str, Channel] = {}


def channel(family, methods=""):
    def register(carry):
        CHANNELS[carry.__name__] = Channel(family, methods.split(), carry)
        return carry

    return register


def annotated(function, **annotations):
    """Annotate a function, except with `Any`. The keyword `returns` stands for "return"."""
    function.__annotations__ = {
        "return" if name == "returns" else name: annotation
        for name, annotation in annotations.items()
        if annotation is not Any
    }
    return function


class Program:
    """An App in testing mode, and a value to send through it."""

    def __init__(self, app, testing, kind):
        self.app = app
        self.testing = testing
        self.value = kind.make()
        self.field = kind.field
        self.type = kind.annotation
        self.list_type = Any if self.type is Any else list[self.type]
        self.received = []

    def function(self):
        """Return a function that returns the value."""
        return annotated(lambda *_: self.value, returns=self.type)

    def source(self):
        return self.app.task(name="source", max_attempts=1)(self.function())

    def sink(self, annotation=None, **options):
        keep = annotated(lambda value: self.received.append(value), value=annotation or self.type)
        return self.app.task(name="sink", max_attempts=1, **options)(keep)

    def durable(self, body):
        """Declare a task that receives what `body(current())` returns."""
        declare = self.app.durable(name="durable", max_attempts=1)
        return declare(lambda: self.received.append(body(current())))

    def run(self):
        """Run all tasks, and return the last received value. Raise the first error of a task."""
        for record in self.testing.run_pending(fail_fast=False):
            if record.error is not None:
                raise record.error
        return self.received[-1] if self.received else NOTHING

    def finish(self, job):
        self.run()
        return job


# ------------------------------------------------------------ arguments


@channel("argument", "Enqueueable.enqueue")
def argument(program):
    program.sink().enqueue(program.value)
    return program.run()


@channel("argument", "Enqueueable.draft")
def keyword_of_draft(program):
    program.app.enqueue_many([program.sink().draft(value=program.value)])
    return program.run()


@channel("argument", "Enqueueable.s Context.spawn")
def argument_of_child(program):
    sink = program.sink()
    program.durable(lambda run: run.spawn("start", sink.s(program.value))).enqueue()
    return program.run()


@channel("argument", "Context.follow_up")
def follow_up(program):
    sink = program.sink()
    program.durable(lambda run: run.follow_up(sink.draft(program.value))).enqueue()
    return program.run()


@channel("argument")
def batch_item(program):
    keep = annotated(lambda items: program.received.extend(items), items=program.list_type)
    program.app.batch(name="sink", max_attempts=1)(keep).enqueue(program.value)
    return program.run()


@channel("argument", "App.schedule")
def schedule(program):
    program.app.schedule(every="1m", args=[program.value])(program.sink())
    program.app.sync_schedules()
    program.testing.advance("1m")
    return program.run()


@channel("argument", "ScheduleDecorator.save SavedSchedule.arguments")
def saved_schedule(program):
    program.app.schedule(every="1m", name="saved").save(program.sink(), program.value)
    return program.app.saved_schedule("saved").arguments()["value"]


@channel("argument", "Context.again")
def next_round(program):
    def loop(value=NOTHING):
        if value is NOTHING:
            return current().again(program.value)
        return program.received.append(value)

    program.app.durable(max_attempts=1)(annotated(loop, value=program.type)).enqueue()
    return program.run()


# ------------------------------------------------------------ results


@channel("result", "Job.result")
def result(program):
    return program.finish(program.source().enqueue()).result()


@channel("result", "App.gather Jobs.results")
def batch_result(program):
    function = annotated(lambda items: [program.value], returns=program.list_type)
    task = program.app.batch(name="source", max_attempts=1)(function)
    return Jobs([program.finish(task.enqueue(1))]).results()[0]


@channel("result", "App.chain Flow.enqueue")
def chain(program):
    program.app.chain(program.source().s(), program.sink().s()).enqueue()
    return program.run()


@channel("result", "Single.on_success")
def callback(program):
    program.source().s().on_success(program.sink().s()).enqueue()
    return program.run()


@channel("result", "Group.join")
def group_join(program):
    program.app.group([program.source().s()]).join(program.sink(program.list_type).s()).enqueue()
    return program.run()[0]


@channel("result", "Context.join")
def result_of_child(program):
    source = program.source()
    program.durable(lambda run: run.join("wait", run.spawn("start", source.s()))).enqueue()
    return program.run()


@channel("result by id", "Context.parent_results")
def result_of_parent(program):
    child = program.durable(lambda run: run.parent_results()[0])
    child.options(depends_on=[program.source().enqueue()]).enqueue()
    return program.run()


# ------------------------------------------------------------ steps


@channel("step", "Context.step")
def step(program):
    program.durable(lambda run: run.step("load", program.function())).enqueue()
    return program.run()


@channel("step", "StepOptions.step")
def replayed_async_step(program):
    @program.app.durable(max_attempts=1)
    async def replayed():
        value = await current().options(max_attempts=1).astep("load", program.function())
        await current().asleep("pause", 1)
        program.received.append(value)

    program.finish(replayed.enqueue())
    program.testing.advance(1)
    return program.run()


@channel("step")
def transaction_step(program):
    engine = sqlalchemy.create_engine("sqlite://")
    try:
        load = transactional(engine, program.function())
        program.durable(lambda run: run.step("load", load)).enqueue()
        return program.run()
    finally:
        engine.dispose()


class Declined(Exception):
    pass


@channel("exception")
def exception_of_step(program):
    def decline():
        raise Declined(program.value)

    def body(run):
        try:
            run.step("charge", decline)
        except Declined as error:
            run.sleep("pause", 1)
            (value,) = error.args
            # Reading a part that was not recorded fails the task.
            repr([value, getattr(value, program.field, None)])
            return value

    program.finish(program.durable(body).enqueue())
    program.testing.advance(1)
    return program.run()


# ------------------------------------------------------------ signals, feeds, progress and topics


@channel("signal", "Job.signal Context.wait_signal")
def signal(program):
    task = program.durable(lambda run: run.wait_signal("go", type=program.type).value)
    task.enqueue().signal("go", program.value)
    return program.run()


@channel("signal", "Draft.signal Context.first")
def signal_with_start(program):
    task = program.durable(lambda run: run.first("race", "go", type=program.type).value)
    task.options(unique_key="one", on_conflict="existing").draft().signal("go", program.value)
    return program.run()


@channel("feed item", "Context.emit JobFeed.feed")
def feed_item(program):
    job = program.durable(lambda run: run.emit("item", program.value)).enqueue()
    (item,) = program.finish(job).feed(type=program.type)
    return item.value


@channel("feed item", "JobFeed.latest")
def latest_async_item(program):
    @program.app.task(max_attempts=1)
    async def report():
        await current().aemit("item", program.value)

    return program.finish(report.enqueue()).latest("item", program.type)


@channel("progress", "Context.progress Job.progress")
def progress(program):
    @program.app.task(max_attempts=1)
    def report():
        current().progress(program.value)
        program.received.append(job.progress())

    job = report.enqueue()
    return program.run()


@channel("topic", "App.publish")
def topic(program):
    program.sink(on="news")
    program.app.publish("news", program.value)
    return program.run()


@channel("topic", "Topic.publish")
def keyword_of_topic(program):
    program.sink(on="news")
    program.app.topic("news", priority=1).publish(value=program.value)
    return program.run()
