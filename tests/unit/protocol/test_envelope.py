"""An App's calls and results are shown without the App, whatever their bytes are."""

import json
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest
from google_crc32c import value as crc32c
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw
from msgspec.msgpack import Ext, encode

from raftq.app.serialization.sent_values import pack_progress
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.limits import PROGRESS_BYTES_MAX
from raftq.protocol.wire.envelope import (
    PADDING,
    Envelope,
    Extras,
    call_of,
    call_payload,
    call_text,
    json_value,
    packed,
)


@dataclass
class Point:
    x: int


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (call_payload("invoice", [43], {"month": "feb"}), "invoice(43, month='feb')"),
        (call_payload("f", ["a", "b"], {"k": "c"}, [1, "k"]), "f('a', ***, k=***)"),
        (call_payload("f\n", ["\x1b"], {"\r": 1}), r"'f\n'('\x1b', '\r'=1)"),
        (call_payload("f", ["x" * 20_000, 1], {}), "f(<20,003 bytes>, 1)"),
        (encode([1, "f", [datetime(2026, 1, 2, tzinfo=UTC)], {}]), "f('2026-01-02T00:00:00Z')"),
        (encode([1, "f", [2], {}, {"takes": 0}]), "f(<result of its parent>, 2)"),
        (encode([1, "f", [b"abc"], {}, {"serializer": "pickle"}]), "f(<3 bytes of pickle>)"),
        (encode([2, "f", [], {}]), None),
        (b"hello", None),
    ],
    ids=range(9),
)
def test_a_call_is_shown_as_it_was_written(payload, text):
    assert call_text(payload) == text


def test_a_long_call_is_truncated():
    text = call_text(call_payload("f", ["x" * 1_000] * 500, {}))
    assert len(text) < 2_100 and text.endswith("…)")


@pytest.mark.parametrize(("args", "secret"), [([1], [1]), ([1], ["token"]), ([2**70], [])])
def test_a_call_that_cannot_be_encoded_is_rejected(args, secret):
    with pytest.raises(InvalidRequest):
        call_payload("f", args, {}, secret)


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("sent", "sent"),
        ((Decimal("1.5"), {date(2026, 1, 2)}, Point(3)), ["1.5", ["2026-01-02"], {"x": 3}]),
        ({(1, 2): b"ab", None: float("inf")}, {"[1,2]": "YWI=", "null": "inf"}),
        ({1: 2}, {"1": 2}),
    ],
)
def test_a_result_is_shown_as_json(value, shown):
    assert json_value(pack_progress(MsgpackSerializer(), value, "", PROGRESS_BYTES_MAX)) == shown


@given(st.binary(max_size=20), st.integers(-1, 12))
def test_formatting_never_raises_for_any_bytes(stored, code):
    for each in (stored, encode(Ext(code, stored)), b"\x91" * 2_000 + stored):
        json.dumps(json_value(each), allow_nan=False)
        assert (call_text(b"\x94\x01\xa1f\x91" + each + b"\x80") or "").isprintable()


@given(st.binary(), st.text(min_size=1))
def test_parameter_names_do_not_change_the_checksum(argument: bytes, names: str) -> None:
    def payload(extras: Extras) -> bytes:
        return packed(Envelope(1, "f", [Raw(encode(argument))], {"k": Raw(encode(1))}, extras))

    named = payload(Extras(module="m", names=names, padding=PADDING))
    assert crc32c(named) == crc32c(payload(Extras(module="m")))
    assert (call := call_of(named)) is not None and call.extras.names == names
