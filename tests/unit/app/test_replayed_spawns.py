"""A replay checks the children of every recorded spawn, without drafting them again."""

from ast import literal_eval
from dataclasses import dataclass

import pytest
from msgspec.structs import replace
from tests.support.benchmarks.python_calls import counting_calls
from tests.support.replays import run_out

from raftq import App, PayloadTooLarge, current
from raftq.app.durable.records import notes
from raftq.app.hooks import Hook
from raftq.protocol import limits

app = App(backoff=0)


class Literals:
    name = "literals"

    def encode(self, value):
        return repr(value).encode()

    def decoder(self, annotation):
        return lambda stored: literal_eval(stored.decode())


@dataclass
class Cat:
    name: str


@dataclass
class Dog:
    name: str


@app.task
def echo(value=None, *others, **named):
    return value


@app.task
def adopt(pet: Cat | Dog) -> Cat | Dog:
    return pet


@app.task(serializer=Literals())
def literal(value):
    return value


versions = []
"""The work of the first run, and that of the replays if it differs."""


@app.durable
def parent():
    run, work = current(), versions.pop(0) if len(versions) > 1 else versions[0]
    results = run.join("all", run.spawn("start", work))
    run.sleep("pause", "1m")
    return repr(results)


@pytest.fixture
def testing():
    with app.testing() as testing:
        yield testing


def start(testing, *works):
    versions[:] = works
    job = parent.enqueue()
    testing.run_pending(fail_fast=False)
    return job


SHAPES = {
    "keywords": echo.s(1, b=[2, 1], a={"x": 3}),
    "keys": echo.options(queue="other", unique_key="u{value}", fair_key="f").s(1),
    "union": adopt.s(Dog("Rex")),
    "serializer": literal.s(b"x"),
    "chain": echo.s(1) | echo.s() | echo.s(2).without_results(),
    "chord": app.group([echo.s(1), echo.s(2)]) | echo.s(),
    "empty chord": app.group([]) | echo.s(),
    "callback": echo.s(1).on_success(echo.s()),
}
RELEASED_DIGESTS = {
    "keywords": "bc3986ebf5876bb22e7e8d84bb02236b",
    "keys": "c8bafedee792edbd5f24706ac928d11b",
    "union": "da04b0d01711959788a7681c80ea598c",
    "serializer": "9c616048a612a7d58ca123a3b6973566",
    "chain": "7c1035cbaa858449d3a501c797b44479",
    "chord": "136e67788ed790b0e1112174a07e4030",
    "empty chord": "eca9a7a545a1d38584e8a8c89aae8577",
    "callback": "1cf94e0c2714be759cc94c5f15fa5d21",
}


@pytest.mark.parametrize("shape", SHAPES)
def test_released_digests_are_recorded_and_replayed_without_drafts(testing, monkeypatch, shape):
    encode = notes.encode  # Released workers record only the digest of each job.
    monkeypatch.setattr(notes, "encode", lambda note: encode(replace(note, all_children=b"")))
    job = start(testing, SHAPES[shape])
    (digest,) = notes.decode(job.steps().steps[0].note).children
    assert digest.hex() == RELEASED_DIGESTS[shape]
    hook, drafted = Hook(), []
    hook.enqueuing = drafted.append
    monkeypatch.setattr(app, "hooks", [hook])
    assert run_out(testing, job) == "done"
    assert not drafted


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (echo.s(1), echo.s(True)),
        (echo.s(a=1), echo.s(b=1)),
        (echo.s(1), echo.options(queue="other").s(1)),
        (echo.options(order_key="a").s(1), echo.options(order_key="b").s(1)),
        (adopt.s(Cat("Rex")), adopt.s(Dog("Rex"))),
        (echo.s(1) | echo.s(), echo.s(2) | echo.s()),
        (echo.s().on_failure(echo.s(1)), echo.s().on_failure(echo.s(2))),
    ],
)
def test_a_late_replay_with_another_child_diverges(testing, before, after):
    before, after = (app.group([echo.s(0), work]) for work in (before, after))
    job = start(testing, before, before, after)
    assert job.status().state == "scheduled"
    assert run_out(testing, job) == "dead"
    assert "other child tasks" in job.status().errors[-1]


def test_reordered_children_keep_the_types_of_their_results(testing):
    members = [echo.s(1), adopt.s(Dog("Rex"))]
    job = start(testing, app.group(members), app.group(members[::-1]))
    run_out(testing, job)
    assert job.result() == repr([Dog("Rex"), 1])


def test_work_that_was_rejected_does_not_take_the_record_of_its_substitute():
    app = App()
    child = app.task(echo.function)

    @app.task
    def careful():
        run = current()
        try:
            return run.join("all", run.spawn("start", child.s("x" * limits.PAYLOAD_BYTES_MAX)))
        except PayloadTooLarge:
            return -run.join("all", run.spawn("start", child.s(1)))

    with app.testing() as testing:
        job = careful.enqueue()
        testing.run_pending()
        assert job.result() == -1


@pytest.mark.parametrize(("order", "calls_max"), [(list, 12), (reversed, 15)])
def test_a_replayed_child_is_within_its_budget(testing, order, calls_max):
    def calls_of_replay(count):
        members = [echo.s(number) for number in range(count)]
        job = start(testing, app.group(members), app.group(order(members)))
        testing.advance("1m")
        with counting_calls() as calls_so_far:
            testing.run_one()
        assert job.result() == repr([*order(range(count))])
        return calls_so_far()

    assert 5 < (calls_of_replay(60) - calls_of_replay(10)) / 50 <= calls_max
