"""The command line passes numbers on with the digits that were written, with or without an App."""

from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pydantic
import pytest
from tests.support.values.value_routes import task_of

from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.value_types import signal_type
from raftq.cli.commands.task import _encode_json_signal
from raftq.cli.inputs.call_arguments import GivenArguments, as_annotated, json_or_text
from raftq.cli.inputs.json_lines import Line
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.wire.edited_calls import Replacement, edited_payload
from raftq.protocol.wire.envelope import call_payload

EXACT = "1.123456789012345678"


@dataclass
class Item:
    price: Decimal
    count: int = 1


@dataclass
class Reading:
    price: float
    sensor: str


class Bill(pydantic.BaseModel, strict=True):
    total: Decimal = pydantic.Field(Decimal(0), alias="Total")
    count: int = 1


def _received(task, payload):
    args, kwargs = task.decode_arguments(payload)
    return args[0] if args else kwargs["value"]


def word_with_app(annotation, text):
    task = task_of(annotation)
    return _received(task, task.payload(*as_annotated(task.arguments, [text], {}), {}))


def line_with_app(annotation, text):
    task = task_of(annotation)
    given = GivenArguments([], {}).with_line(Line(1, f'{{"value": {text}}}'.encode()).parse())
    return _received(task, task.payload(*as_annotated(task.arguments, *given), {}))


def word_without_app(annotation, text):
    return _received(task_of(annotation), call_payload("task", [], {"value": json_or_text(text)}))


def edited_for_a_retry(annotation, text):
    payload = call_payload("task", [json_or_text("7.70")], {})
    return _received(
        task_of(annotation), edited_payload(payload, [Replacement(json_or_text(text))], None)
    )


def signalled(annotation, text):
    return signal_type(MsgpackSerializer(), annotation).decode(
        _encode_json_signal(text), "signal", ""
    )


ARGUMENT_ROUTES = [word_with_app, line_with_app, word_without_app, edited_for_a_retry]


@pytest.mark.parametrize("through", [*ARGUMENT_ROUTES, signalled])
@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (Decimal, EXACT, Decimal(EXACT)),
        (Decimal | None, "19.90", Decimal("19.90")),
        (Decimal, "3.0", Decimal("3.0")),
        (Decimal, "1E+3", Decimal("1E+3")),
        (dict[str, list[Decimal]], '{"a": [0.10]}', {"a": [Decimal("0.10")]}),
        (Item, '{"price": 19.90, "count": 3.0}', Item(Decimal("19.90"), 3)),
        (Reading | Item, f'{{"price": {EXACT}}}', Item(Decimal(EXACT))),
        (Bill, f'{{"Total": {EXACT}, "count": 3.0}}', Bill(Total=Decimal(EXACT), count=3)),
        (Fraction, "0.10", Fraction(1, 10)),
        (int, "3.0", 3),
        (int, "1e3", 1000),
        (list[int | None], "[9007199254740993.0, null]", [9007199254740993, None]),
        (float, "19.90", 19.9),
        (int | float, "3.0", 3.0),
        (Any, '{"a": 19.90}', {"a": 19.9}),
        (Any, '"123e4567"', "123e4567"),
    ],
)
def test_a_number_arrives_with_its_digits(through, annotation, text, expected):
    assert repr(through(annotation, text)) == repr(expected)


@pytest.mark.parametrize("through", ARGUMENT_ROUTES)
@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (int, "3.5"),
        (int, "3.00000000000000000001"),
        (int, "1e-999999999"),
        (Bill, '{"count": 3.00000000000000000001}'),
    ],
)
def test_a_fraction_is_not_rounded_to_an_int(through, annotation, text):
    with pytest.raises(InvalidRequest, match="argument 'value'"):
        through(annotation, text)


def test_a_large_float_from_http_is_no_int_because_it_may_have_been_rounded():
    with pytest.raises(InvalidRequest, match="argument 'value'"):
        _received(task_of(int), call_payload("task", [9007199254740993.0], {}))


def test_a_word_that_looks_like_a_number_stays_a_string_for_a_string_parameter():
    assert [word_with_app(str, text) for text in ("19.90", "123e4567")] == ["19.90", "123e4567"]


def test_a_model_keeps_a_decimal_beyond_64_bits():
    assert word_with_app(Bill, f'{{"Total": {10**30 + 1}}}').total == 10**30 + 1
