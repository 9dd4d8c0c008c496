"""The type of a step's value comes from its function's return annotation."""

import weakref
from datetime import date
from functools import partial

import pytest

from raftq.app.errors import InvalidStep
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.value_types import step_type

SERIALIZER = MsgpackSerializer()
DAYS = [date(2026, 12, 24)]


class Calendar:
    def __call__(self) -> "list[date]":
        return DAYS


def defined_later() -> "Later":  # noqa: F821
    return DAYS


def closure_over(calendar):
    def days() -> "list[date]":
        return calendar()

    return days


def read_as(function):
    return step_type(SERIALIZER, "s", function).decode(SERIALIZER.encode(DAYS), "step", "s")


@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: x.__call__, partial, closure_over])
def test_objects_behind_a_function_are_not_kept_alive(wrap):
    calendar = Calendar()
    reference = weakref.ref(calendar)
    assert read_as(wrap(calendar)) == read_as(wrap(calendar)) == DAYS
    del calendar
    assert reference() is None


def test_annotation_is_evaluated_until_it_succeeds(monkeypatch):
    with pytest.raises(InvalidStep, match="Later"):
        read_as(defined_later)
    with monkeypatch.context() as patch:
        patch.setitem(globals(), "Later", list[date])
        assert read_as(defined_later) == DAYS
    assert read_as(defined_later) == DAYS
