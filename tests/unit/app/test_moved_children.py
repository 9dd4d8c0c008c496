"""A child may move to another module while its argument gains an optional field."""

from dataclasses import make_dataclass

import pytest

from raftq import App, current
from raftq.app.durable.code_changes import moved_children
from raftq.protocol import limits

Old = make_dataclass("Parcel", [("number", int)])
New = make_dataclass("Parcel", [("number", int), ("is_urgent", bool, False)])


def child(module, kind, app=None, name="ship"):
    def function(parcel): ...

    function.__module__, function.__name__, function.__qualname__ = module, name, name
    function.__annotations__ = {"parcel": kind}
    task = (app or App()).task(function, delay="30d")
    return lambda *fields: task.s(kind(*fields))


def deploy(before, after, app=None):
    """Return the index of the old job that each new member gets, or None if the parent diverges."""
    app, started = app or App(), []

    @app.durable
    def parent():
        jobs = current().spawn("start", app.group(after if started else before))
        started.append([job.id for job in jobs])
        current().wait_signal("deployed")

    with app.testing() as testing:
        job = parent.enqueue()
        testing.run_pending()
        job.signal("deployed")
        testing.run_pending(fail_fast=False)
        if errors := job.status().errors:
            assert "other child tasks" in errors[-1]
            return None
    return [*map(started[0].index, started[1])]


@pytest.fixture(params=["current", "released"])
def home(request, monkeypatch):
    """The old module. With the record of a released worker, it must still have a task."""
    if request.param == "current":
        return "deleted.module"
    monkeypatch.setattr(moved_children, "full_names", lambda _: None)
    return __name__


@pytest.mark.parametrize("kinds", [(Old, New), (New, Old)])
def test_moved_children_with_another_optional_field_keep_their_jobs(home, kinds):
    app = App()
    old, new = child(home, kinds[0]), child("shipping", kinds[1], app)
    pack = child("packing", Old, name="pack")(0).without_results()
    assert deploy([old(1), old(2), old(3) | pack], [new(3) | pack, new(2), new(1)], app) == [
        2,
        1,
        0,
    ]


def test_a_moved_child_with_another_value_or_name_diverges(home):
    new = child("shipping", New)
    for changed in (new(2), new(1, True), child("shipping", New, name="recall")(1)):
        assert deploy([child(home, Old)(1)], [changed]) is None


def test_a_task_of_the_same_name_is_another_child_while_the_old_one_exists(home):
    app = App()
    assert deploy([child(home, Old, app)(1)], [child("shipping", New, app)(1)], app) is None


def test_the_largest_group_can_move_to_another_module():
    numbers, old, new = range(limits.FOLLOW_UPS_MAX), child("a" * 990, Old), child("b", New)
    assert deploy([*map(old, numbers)], [*map(new, numbers)]) == [*numbers]
