"""A parent survives compatible changes of its children, which never get each other's results."""

from collections import namedtuple
from dataclasses import field, make_dataclass

import msgspec
import pydantic
import pytest

from raftq import App, current
from raftq.app.durable.records import notes, spawn_digests
from raftq.protocol import limits


def child(annotation=object, name="child", **options):
    """Declare one release of a child task. It has its own App, so that names can repeat."""

    def function(value): ...

    function.__annotations__ = {"value": annotation}
    return App().task(function, name=name, **{"delay": "30d"} | options)


def deploy(before, after, *, versions=(1, 1), kind="durable"):
    """Return the index of the old job that each new member gets, or why the parent stopped."""
    app, started = App(), []

    @getattr(app, kind)
    def parent():
        work = after if started else before
        is_group = isinstance(work, list)
        jobs = current().spawn("start", app.group(work) if is_group else work)
        started.append([job.id for job in (jobs if is_group else [jobs])])
        current().sleep("pause", "1m")

    with app.testing() as testing:
        parent.version = parent.version and versions[0]
        job = parent.enqueue()
        testing.run_pending()
        parent.version = parent.version and versions[1]
        testing.advance("1m")
        testing.run_pending(fail_fast=False)
        if job.status().state == "dead":
            return job.status().errors[-1]
        if wait := job.steps().wait:
            return wait.needed_code
    return [started[0].index(id_) for id_ in started[1]]


def dataclass_of(is_new):
    added = [("fee", float, 0), ("tags", list[str], field(default_factory=lambda: ["new"]))]
    return make_dataclass("Address", [("city", str, "Oslo"), *added * is_new])


def struct_of(is_new):
    added = [("floor", int | None, None), ("tags", list[str], [])]
    return msgspec.defstruct("Address", [("city", str), *added * is_new], array_like=True)


def model_of(is_new):
    class Address(pydantic.BaseModel):
        city: str
        site: pydantic.HttpUrl = pydantic.HttpUrl("https://example.org")
        if is_new:
            map: pydantic.HttpUrl = pydantic.HttpUrl("https://example.org/map")
            inner: dataclass_of(True) | None = None
            tags: set[str] = pydantic.Field(default_factory=set, alias="Tags")

    return Address


def attrs_of(is_new):
    import attrs

    @attrs.define
    class Address:
        city: str
        if is_new:
            floor: int = 1
            tags: list[str] = attrs.Factory(list)

    return Address


def tuple_of(is_new):
    return namedtuple("Address", ["city", *["floor"] * is_new], defaults=[1] * is_new)


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.parametrize(
    "class_of",
    [dataclass_of, struct_of, model_of, tuple_of, pytest.param(attrs_of, marks=pytest.mark.slow)],
)
def test_a_nested_argument_may_gain_optional_fields(class_of, is_rollback):
    def members(is_new, *cities):
        address = class_of(is_new)
        order = make_dataclass("Order", [("stops", dict[str, list[address]])])
        return [child(order).s(order({"to": [address(city=city)]})) for city in cities]

    before = members(is_rollback, "Oslo", "Rome")
    assert deploy(before, members(not is_rollback, "Rome", "Oslo")) == [1, 0]
    assert "other child tasks" in deploy(before, members(not is_rollback, "Rome", "Bern"))


OLD, MOVED, OTHER = child(), child(queue="mail", order_key="all"), child(name="other")


@pytest.mark.parametrize(
    "members",
    [
        lambda task: [task.s([1, 2]), task.s([2, 1])],
        lambda task: [task.s(1), OTHER.s(1)],
        lambda task: [task.s(1), task.options(queue="mail").s(1)],
        lambda task: [task.options(fair_key=key).s(1) for key in "ab"],
        lambda task: [task.s(number) | task.s() for number in (1, 2)],
        lambda task: [OTHER.s(0).on_failure(task.s(n).without_results()) for n in (1, 2)],
    ],
)
def test_children_with_another_declared_queue_and_key_keep_their_own_jobs(members):
    assert deploy(members(OLD), members(MOVED)[::-1]) == [1, 0]
    assert deploy(members(MOVED), members(OLD)) == [0, 1]


def test_a_moved_draft_may_have_a_set_in_another_order():
    assert deploy(OLD.draft([1, 2]), MOVED.draft([2, 1])) == [0]


def test_a_child_may_gain_an_optional_parameter():
    extended = App().task(lambda value, floor=1: None, name="child", fair_key="{floor}")
    assert (
        deploy(OLD.s(1), extended.s(1))
        == deploy(extended.options(delay="1d").s(1), OLD.s(1))
        == [0]
    )


@pytest.mark.parametrize("fields", [{"site": None}, {"site": "https://example.org"}, {"extra": 1}])
def test_a_model_with_other_given_fields_is_another_argument(fields):
    class Change(pydantic.BaseModel, extra="allow"):
        site: pydantic.HttpUrl | None = None

    changes, moved = [Change(), Change(**fields)], child(Change, queue="mail")
    assert deploy([*map(child(Change).s, changes)], [*map(moved.s, changes[::-1])]) == [1, 0]


def test_the_stored_digest_of_a_call_does_not_change():
    address = dataclass_of(True)
    draft = child(address).options(queue="mail", fair_key="a").draft(address("Rome"))
    assert spawn_digests.of_calls([[draft._call_outline()]]).hex() == "dcc8c59cd7e3d7a03ba1"


def test_spawns_share_a_digest_if_they_start_the_same_child():
    def started(task, values):
        calls = spawn_digests.of_calls([[task.draft(value)._call_outline()] for value in values])
        return spawn_digests.of_any_job(notes.Note(child_calls=calls))

    assert started(OLD, "ab") & started(MOVED, "bc")
    assert not started(OLD, "ab") & started(MOVED, "cd")


def test_the_largest_group_can_move():
    numbers = range(limits.FOLLOW_UPS_MAX)
    assert deploy([*map(OLD.s, numbers)], [*map(MOVED.s, numbers)]) == [*numbers]


@pytest.mark.parametrize("after", ["xab", "abx", "b", "ax", "xy", ""])
def test_a_higher_version_stops_at_a_changed_group(after):
    assert "other members" in deploy([*map(OLD.s, "ab")], [*map(OLD.s, after)], versions=(1, 2))


def test_a_lower_version_leaves_another_child_to_newer_code():
    assert deploy(OLD.s(1), OLD.s(2), versions=(2, 1)) == "version 2"
    assert deploy(MOVED.s(1), OLD.s(1), versions=(2, 1)) == [0]


def test_a_higher_version_can_move_the_children_of_a_released_worker(monkeypatch):
    encode, replace = notes.encode, msgspec.structs.replace
    monkeypatch.setattr(notes, "encode", lambda note: encode(replace(note, child_calls=b"")))
    before, moved = ([task.s(1), task.s(2), OTHER.s(3)] for task in (OLD, MOVED))
    assert "other child tasks" in deploy(before, moved)
    assert deploy(before, moved, versions=(1, 2)) == [0, 1, 2]
    for changed in (moved[:2], moved[::-1], [OLD.s(9), *before[1:]]):
        assert "other members" in deploy(before, changed, versions=(1, 2))


@pytest.mark.parametrize(
    ("after", "indexes"), [("ac", [0, 2, 1]), ("xabc", [2, 0, 1]), ("abcx", [0, 1, 2])]
)
def test_a_lenient_task_gets_all_recorded_jobs_at_the_places_of_their_members(after, indexes):
    assert deploy([*map(OLD.s, "abc")], [*map(OLD.s, after)], kind="task") == indexes
