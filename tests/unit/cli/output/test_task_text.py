"""Displaying a task's call without importing its App."""

from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from raftq.app.serialization import envelope
from raftq.cli.output.task_text import call_fields, call_json


def payload(*args: object, serializer: str = envelope.MSGPACK, **kwargs: object) -> bytes:
    pack = msgspec.msgpack.encode
    extras = envelope.Extras(serializer=serializer)
    return envelope.pack(
        "send", [pack(each) for each in args], {k: pack(v) for k, v in kwargs.items()}, extras
    )


CASES: list[tuple[object, str]] = [
    (datetime(2026, 12, 24, tzinfo=UTC), "send('2026-12-24T00:00:00Z')"),
    (b"\x00\x01", r"send(b'\x00\x01')"),
    ({1: "a"}, "send({1: 'a'})"),
    ("\x1b[31m", "send('\\x1b[31m')"),
    ("x" * 1_000, "send('" + "x" * 498 + "…)"),
    (msgspec.msgpack.Ext(77, b"?"), "send(b'?')"),
]


@pytest.mark.parametrize(("value", "shown"), CASES)
def test_any_value_is_displayed_safely_as_text_and_json(value: Any, shown: str) -> None:
    written = payload(value)
    assert call_fields(written) == {"call": shown}
    msgspec.json.encode(call_json(written))


def test_arguments_of_another_serializer_are_shown_as_bytes() -> None:
    assert call_fields(payload(300, serializer="own")) == {"call": "send(<3 bytes of own>)"}


def test_missing_payload_is_not_shown() -> None:
    assert call_fields(None) == {}
    assert call_json(None) == {"call": None, "payload_base64": None}
