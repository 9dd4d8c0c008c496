"""The annotation `object` means the same as `Any`, wherever it occurs."""

from collections import deque
from dataclasses import asdict, dataclass, make_dataclass
from decimal import Decimal
from typing import Annotated, Any

import pytest
from tests.support.replays import run_out

from raftq import App, current
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.typed_values import TypedValues


@dataclass
class Cat:
    toy: object


@dataclass
class Dog:
    bone: object


SHAPES = {
    "alone": (object, {"a": [1, None]}),
    "optional": (object | None, 3),
    "union": (int | object, "a"),
    "annotated": (Annotated[object, "note"], 1.5),
    "list": (list[object], [1, "a", None]),
    "tuple": (tuple[object, ...], (1, "a")),
    "set": (set[object], {1}),
    "deque": (deque[object], deque([1, "a"])),
    "values": (dict[str, object], {"a": [1]}),
    "keys": (dict[object, object], {"a": 1, 2: 3}),
    "field": (Cat, Cat([1])),
    "field in a union": (Cat | Dog, Dog([1])),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_value_passes_as_argument_step_signal_item_and_result(shape):
    app, kind, value = App(), *SHAPES[shape]

    def echo(given: kind) -> kind:
        return given

    child = app.task(echo)

    @app.durable
    def parent() -> kind:
        run = current()
        passed = run.step("step", echo, run.wait_signal("start", type=kind).value)
        run.emit("item", passed)
        return run.join("join", run.spawn("spawn", child.s(passed)))

    with app.testing() as testing:
        job = parent.enqueue()
        job.signal("start", value)
        assert (run_out(testing, job), job.result()) == ("done", value)
        assert [item.value for item in job.feed(type=kind)] == [value]


@pytest.mark.parametrize("tag_results", [False, True])
def test_result_keeps_the_types_that_an_unannotated_one_keeps(tag_results):
    app = App(serializer=MsgpackSerializer(tag_results=tag_results))

    @app.task
    def task() -> dict[str, object]:
        return {"a": {(1, 2): (Decimal("1.5"), b"a")}}

    with app.testing() as testing:
        job = task.enqueue()
        assert (run_out(testing, job), job.result()) == ("done", task())


@pytest.mark.parametrize("kind", [Any, object])
def test_json_is_read_into_fields(kind):
    box = make_dataclass("Box", [("one", kind), ("many", dict[kind, kind])])
    value = {"one": 2**70, "many": {"a": [1.5, None]}}
    assert asdict(TypedValues(MsgpackSerializer(), box).from_json(value)) == value
