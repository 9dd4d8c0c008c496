"""What a changed default, a renamed field and a default factory do to a task that is waiting."""

import dataclasses
from uuid import uuid4

import msgspec
import pydantic
import pytest

from raftq import App, InvalidArguments, current
from raftq.app.serialization import envelope


def random_number():
    return uuid4().int % 2**60


@pytest.fixture(params=["dataclass", "struct", "model"])
def plan(request):
    """Return a function that declares a class from defaults or factories. `...` is required."""

    def declare(**defaults):
        field = {"dataclass": dataclasses.field, "struct": msgspec.field, "model": pydantic.Field}
        fields = [("cents", int, field[request.param]())]
        for name, default in defaults.items():
            options = {"default_factory" if callable(default) else "default": default}
            fields.append((name, int, field[request.param](**{} if default is ... else options)))
        if request.param == "model":
            return pydantic.create_model("Plan", **{name: (int, x) for name, _, x in fields})
        make = msgspec.defstruct if request.param == "struct" else dataclasses.make_dataclass
        return make("Plan", fields)

    return declare


def task_of(kind):
    def child(plan): ...

    child.__annotations__ = {"plan": kind}
    return App().task(child, delay="30d")


def across_releases(operation, before, after):
    """Return what an operation gives in two runs of the new code, or else the task's error."""
    app, seen = App(), []

    @app.durable(max_attempts=1)
    def parent():
        seen.append(operation(after if seen else before))
        current().wait_signal("go")
        current().wait_signal("go")

    with app.testing() as testing:
        job = parent.enqueue()
        testing.run_pending()
        for _ in range(2):
            job.signal("go")
            testing.run_pending(fail_fast=False)
        return "".join(job.status().errors) or seen[1:]


def as_argument(value, kind):
    call = envelope.unpack(task_of(type(value))._payload([value], {}, {}))
    return [task_of(kind)._read(call).args[0] for _ in range(2)]


def as_step_value(value, kind):
    def step(annotation):
        def load():
            return value

        load.__annotations__ = {"return": annotation}
        return current().step("load", load)

    return across_releases(step, type(value), kind)


def parent_survives(before, after):
    def spawn(value):
        return current().spawn("start", task_of(type(value)).s(value))

    outcome = across_releases(spawn, before, after)
    assert isinstance(outcome, list) or "other child tasks" in outcome
    return isinstance(outcome, list)


@pytest.mark.parametrize("read", [as_argument, as_step_value])
def test_a_default_applies_only_where_the_field_is_not_stored(plan, read):
    assert read(plan(fee=3)(cents=9), plan(fee=1))[0].fee == 3
    assert read(plan()(cents=9), plan(fee=1))[0].fee == 1


def test_the_default_of_a_parameter_is_not_stored():
    old, new = (App().task(lambda fee=fee: fee, name="bill") for fee in (3, 1))
    call = new._read(envelope.unpack(old._payload([], {}, {})))
    assert new(*call.args, **call.kwargs) == 1


@pytest.mark.parametrize("read", [as_argument, as_step_value])
def test_a_renamed_field_loses_its_value_unless_it_keeps_its_stored_name(plan, read):
    stored = plan(fee=0)(cents=9, fee=3)
    assert read(stored, plan(charge=0))[0].charge == 0
    struct = msgspec.defstruct("Plan", [("charge", int, msgspec.field(name="fee"))])
    model = pydantic.create_model("Plan", charge=(int, pydantic.Field(alias="fee")))
    assert read(stored, struct)[0].charge == read(stored, model)[0].charge == 3


def test_a_renamed_field_without_a_default_cannot_be_read(plan):
    stored = plan(fee=...)(cents=9, fee=3)
    with pytest.raises(InvalidArguments):
        as_argument(stored, plan(charge=...))
    assert "UnreadableResult" in as_step_value(stored, plan(charge=...))


@pytest.mark.parametrize("read", [as_argument, as_step_value])
def test_a_default_factory_runs_in_every_replay_until_its_value_is_stored(plan, read):
    kind = plan(id=random_number)
    first, second = read(plan()(cents=9), kind)
    assert first.id != second.id
    assert read(first, kind) == [first, first]


def test_a_parent_survives_a_changed_default_of_its_child(plan):
    for given in ({}, {"fee": 1}, {"fee": 3}):
        assert parent_survives(plan(fee=3)(cents=9, **given), plan(fee=1)(cents=9, **given))


def test_a_parent_diverges_at_a_renamed_field_that_it_sets(plan):
    assert not parent_survives(plan(fee=0)(cents=9, fee=3), plan(charge=0)(cents=9, charge=3))
    assert parent_survives(plan(fee=0)(cents=9), plan(charge=0)(cents=9))


def test_a_parent_survives_a_rename_that_keeps_the_stored_name():
    old = pydantic.create_model("Plan", fee=(int, ...))
    new = pydantic.create_model("Plan", charge=(int, pydantic.Field(alias="fee")))
    assert parent_survives(old(fee=3), new(fee=3))


def test_a_parent_survives_only_a_default_factory_with_a_constant_value(plan):
    assert parent_survives(plan()(cents=9), plan(id=int)(cents=9))
    assert not parent_survives(plan()(cents=9), plan(id=random_number)(cents=9))
