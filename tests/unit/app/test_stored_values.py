"""Arguments, results and progress keep their values, or the change is reported."""

import math
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, NamedTuple, TypedDict, cast, get_origin
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from raftq.app.errors import ArgumentChangedWarning, InvalidArguments, UnstorableResult
from raftq.app.serialization import value_channels
from raftq.app.serialization.sent_values import pack_progress
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.value_types import decode_untyped
from raftq.app.tasks.task import Task
from raftq.protocol import limits
from raftq.protocol.limits import PROGRESS_BYTES_MAX
from raftq.protocol.wire.envelope import call_payload
from raftq.worker import App, current

MOMENT = datetime(2026, 1, 2, 3, 4)


class Login(pydantic.BaseModel):
    user: str
    password: pydantic.SecretStr


class Animal(pydantic.BaseModel):
    name: str


class Dog(Animal):
    breed: str


class Hidden(pydantic.BaseModel):
    shown: int
    kept: int = pydantic.Field(default=0, exclude=True)


class Doubled(pydantic.BaseModel):
    number: int

    @pydantic.field_validator("number")
    @classmethod
    def double(cls, number: int) -> int:
        return 2 * number


class Measured(pydantic.BaseModel):
    value: float | None
    _seen: object = pydantic.PrivateAttr(default_factory=object)


class Open(pydantic.BaseModel):
    extras: dict[str, Any]


@dataclass
class Address:
    street: str
    lines: tuple[str, ...] = ()


@dataclass
class Abroad(Address):
    country: str = ""


@dataclass
class Noted:
    note: Any
    own: "Noted | None" = None


class Point(NamedTuple):
    x: int
    y: int


class Row(TypedDict):
    id: int


class Small(msgspec.Struct):
    number: int


class Large(Small):
    more: int = 0


@dataclass(eq=False)
class Plain:
    number: float
    key: UUID = field(default_factory=lambda: UUID(int=1))


def task(annotation: Any = None, tag_results: bool = False) -> Task[..., Any]:
    def function(value: Any) -> Any: ...

    function.__annotations__ = (
        {} if annotation is None else {"value": annotation, "return": annotation}
    )
    declared: Task[..., Any] = App(serializer=MsgpackSerializer(tag_results=tag_results)).task(
        name="task"
    )(function)
    return declared


def argument(annotation: Any, value: object) -> Any:
    declared = task(annotation)
    ((found,), _) = declared.decode_arguments(declared.payload((value,), {}, {}))
    return found


def result(annotation: Any, value: object) -> Any:
    declared = task(annotation)
    return declared.decode_result(declared.encode_result(value))


def progress(_annotation: Any, value: object) -> Any:
    serializer = MsgpackSerializer()
    return decode_untyped(serializer, pack_progress(serializer, value, "", PROGRESS_BYTES_MAX))


@pytest.mark.parametrize(
    ("annotation", "value", "words"),
    [
        (Login, Login(user="a", password=pydantic.SecretStr("s3")), r"another \.password"),
        (Animal, Dog(name="Rex", breed="pug"), r"without \.breed"),
        (list[Animal], [Dog(name="Rex", breed="pug")], r"without \[0\]\.breed"),
        (Hidden, Hidden(shown=1, kept=7), r"another \.kept"),
        (Doubled, Doubled(number=1), r"another \.number"),
        (Address, Abroad("a", (), "b"), r"without \.country"),
        (Small, Large(1, 2), r"without \.more"),
    ],
)
def test_an_argument_that_would_lose_data_is_rejected_with_the_place(
    annotation: Any, value: object, words: str
) -> None:
    with pytest.raises(InvalidArguments, match=f"argument 'value' .*{words}") as rejected:
        argument(annotation, value)
    assert "s3" not in str(rejected.value)
    assert isinstance(rejected.value, TypeError), "as of a plain call with wrong arguments"
    assert isinstance(result(annotation, value), get_origin(annotation) or annotation)


@pytest.mark.parametrize(
    ("annotation", "value", "words"),
    [
        (Open, Open(extras={"a": Decimal(1)}), r"\.extras\['a'\] of type Decimal as str"),
        (Noted, Noted((1, 2)), r"\.note of type tuple as list"),
        (Noted, Noted(1, Noted(MOMENT)), r"\.own\.note of type datetime as str"),
    ],
)
def test_an_argument_that_changes_its_type_causes_one_warning_at_the_caller(
    annotation: Any, value: object, words: str
) -> None:
    declared = task(annotation)
    with pytest.warns(ArgumentChangedWarning, match=words) as caught:
        assert declared.payload((value,), {}, {}) == declared.payload((value,), {}, {})
    assert [each.filename for each in caught] == [__file__]


def test_a_result_that_changes_its_type_is_stored_and_logged_once_without_its_data(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(value_channels, "_logged_changes", set())
    assert result(None, (1, 2)) == (1, 2) and not caplog.records
    for _ in range(2):
        assert result(None, {"ann": Small(1)}) == {"ann": {"number": 1}}
    (logged,) = caplog.records
    assert "[…] of type Small as dict" in vars(logged)["reason"]


def test_type_hints_never_make_a_value_too_large() -> None:
    pairs = [(1, 2)] * (limits.PROGRESS_BYTES_MAX // 6)
    assert progress(None, pairs) == [[1, 2]] * len(pairs)


@pytest.mark.parametrize(
    ("annotation", "stored"),
    [(Path, 1), (IPv4Address, "a"), (ZoneInfo, "No/Where"), (Fraction, "1/0"), (Fraction, "1e99")],
)
def test_an_invalid_value_of_a_standard_type_is_rejected(annotation: Any, stored: object) -> None:
    with pytest.raises(InvalidArguments, match="argument 'value'"):
        argument(annotation, stored)


def test_standard_types_are_converted_from_json() -> None:
    declared = task(defaultdict[int, list[str | Path]] | None)
    ((found,), _) = declared.decode_arguments(call_payload("task", [{"1": ["a"]}], {}))
    assert found == {1: ["a"]} and cast(Any, found)[2] == []


def test_a_key_missing_from_the_annotation_is_not_silently_lost() -> None:
    with pytest.raises(InvalidArguments, match=r"would arrive without \['name'\]"):
        argument(Row, {"id": 1, "name": "a"})


@pytest.mark.parametrize("through", [argument, result])
@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Hidden, Hidden(shown=1), Hidden(shown=1)),
        (Open, Open(extras={"a": [1, None]}), Open(extras={"a": [1, None]})),
        (Noted, Noted({"a": 1}, Noted("b")), Noted({"a": 1}, Noted("b"))),
        (list[int], (1, 2), [1, 2]),
        (UUID, str(UUID(int=3)), UUID(int=3)),
        (str, UUID(int=3), str(UUID(int=3))),
    ],
)
def test_values_arrive_as_annotated(
    through: Callable[[Any, object], Any], annotation: Any, value: object, expected: object
) -> None:
    found = through(annotation, value)
    assert found == expected and type(found) is type(expected)


@pytest.mark.parametrize("through", [argument, result])
def test_a_value_unequal_to_itself_counts_as_unchanged(
    through: Callable[[Any, object], Any],
) -> None:
    assert math.isnan(through(None, math.nan))
    assert math.isnan(through(None, {"a": [math.nan]})["a"][0])
    assert math.isnan(through(Measured, Measured(value=math.nan)).value)
    assert through(Measured, Measured(value=math.inf)).value == math.inf
    assert math.isnan(through(Plain, Plain(math.nan)).number)


@pytest.mark.parametrize("through", [result, progress])
@pytest.mark.parametrize(
    "value",
    [
        Decimal("1.50"),
        (1, (2, "a")),
        MOMENT,
        MOMENT.replace(tzinfo=UTC),
        date(2026, 1, 2),
        time(3, 4),
        timedelta(days=-1, microseconds=1),
        UUID(int=7),
        {"a": [Decimal(1), {"b": (None, b"c")}]},
        {date(2026, 1, 2): 1, (1, 2): Decimal(2)},
    ],
)
def test_an_unannotated_value_keeps_its_type(
    through: Callable[[Any, object], Any], value: object
) -> None:
    found = through(None, value)
    assert found == value and type(found) is type(value)


@pytest.mark.parametrize(
    "value",
    [{1, 2}, frozenset({"a"}), Address("a"), Animal(name="a"), Point(1, 2), {"a": [Address("b")]}],
)
def test_sets_and_objects_keep_their_classes_in_tagged_results(value: object) -> None:
    tagging = MsgpackSerializer(tag_results=True)
    for found in (
        task().decode_result(task(tag_results=True).encode_result(value)),
        decode_untyped(MsgpackSerializer(), pack_progress(tagging, value, "", PROGRESS_BYTES_MAX)),
    ):
        assert found == value and type(found) is type(value)


def test_objects_of_an_unloaded_class_are_read_as_their_fields(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    declared = task(tag_results=True)
    stored = declared.encode_result([Point(1, 2), Address("a")])
    for name in ("Address", "Point"):
        monkeypatch.delattr(sys.modules[__name__], name)
    assert declared.decode_result(stored) == [[1, 2], {"street": "a", "lines": []}]


def test_an_object_of_a_local_class_is_stored_as_its_fields() -> None:
    @dataclass
    class Local:
        name: str

    assert result(None, Local("a")) == progress(None, Local("a")) == {"name": "a"}


class SafeString(str):
    """A subclass of `str`, such as the one that Django's `mark_safe` returns."""


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (SafeString("a"), r"SafeString .*send str\(value\)"),
        ({"a": [SafeString("a")]}, r"SafeString .*send str\(value\)"),
        (range(3), r"range .*send list\(value\)"),
    ],
)
def test_a_nearly_plain_value_is_rejected_with_advice(value: object, words: str) -> None:
    with pytest.raises(InvalidArguments, match=words):
        argument(None, value)
    with pytest.raises(UnstorableResult, match=words):
        result(None, value)


@pytest.mark.parametrize(
    ("annotation", "value", "stored"),
    [
        (None, {"a": [1, 2.5, None, b"b"]}, {"a": [1, 2.5, None, b"b"]}),
        (Decimal, Decimal("1.50"), "1.50"),
        (tuple[int, int], (1, 2), [1, 2]),
        (Address, Address("a", ("b",)), {"street": "a", "lines": ["b"]}),
    ],
)
def test_values_stay_readable_by_older_programs(
    annotation: Any, value: object, stored: object
) -> None:
    declared = task(annotation)
    assert msgspec.msgpack.decode(declared.encode_result(value) or b"") == stored
    payload = declared.payload((value,), {}, {})
    assert msgspec.msgpack.decode(payload) == [1, "task", [stored], {}, {"names": "value"}]


def test_a_chain_passes_on_what_a_task_returned() -> None:
    app = App()

    @app.task
    def give(kind: str):  # type: ignore[no-untyped-def]  # Without an annotation on purpose.
        current().progress((1, 2))
        return {"price": Decimal("1.50"), "pair": (1, 2), "moment": MOMENT}[kind]

    @app.task
    def name(value):  # type: ignore[no-untyped-def]  # As above.
        return type(value).__name__

    @app.task
    def double(price: Decimal) -> Decimal:
        return 2 * price

    @app.task
    def names(values: list[Any]) -> list[str]:
        return [type(each).__name__ for each in values]

    with app.testing() as testing:
        named = [
            app.chain(give.s(kind), name.s()).enqueue() for kind in ("price", "pair", "moment")
        ]
        doubled = app.chain(give.s("price"), double.s()).enqueue()
        joined = app.group([give.s("pair"), give.s("price")]).join(names.s()).enqueue()
        testing.run_pending()
        assert app.gather(named) == ["Decimal", "tuple", "datetime"]
        assert doubled.result() == Decimal(3)
        assert joined.result() == ["tuple", "Decimal"]
