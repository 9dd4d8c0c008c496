"""Summarizes any payload for the history and for searches, with secret arguments masked."""

from typing import Any, Final, TypeAlias

import msgspec
from msgspec import Struct

from raftq.protocol import limits
from raftq.protocol.wire.envelope import (
    ARGUMENT_CHARACTERS_MAX,
    MSGPACK,
    UNREADABLE,
    VERSION,
    call_of,
    describe_call,
    truncate,
)

CallSummary: TypeAlias = tuple[str, str | None, str]
"""The text of a call, the id that Celery or Dramatiq gave it, and its `Extras.names`."""
_FAST_BYTES_MAX: Final = 500
"""A larger payload is likely to need the limits that `describe_call` applies while it formats."""


class _Extras(Struct, frozen=True, gc=False):
    serializer: str = MSGPACK
    takes: int | None = None
    secret: tuple[int | str, ...] = ()
    names: str = ""


class PlainCall(Struct, array_like=True, frozen=True, gc=False):
    version: int
    name: str
    args: list[Any]
    kwargs: dict[str, Any]
    extras: _Extras = _Extras()

    def is_plain(self) -> bool:
        """Return whether all arguments are shown, and nothing else is."""
        extras = self.extras
        is_shown = extras.serializer == MSGPACK and extras.takes is None and not extras.secret
        return is_shown and self.version == VERSION and extras.names.isprintable()


def _reject_extension(code: int, _data: memoryview) -> object:
    raise ValueError(f"extension {code} needs `call_text`")


decode_plain: Final = msgspec.msgpack.Decoder(PlainCall, ext_hook=_reject_extension).decode


def summary_of(payload: bytes) -> CallSummary:
    """Describe a payload briefly.

    A payload that is not a call has no way to declare secrets, so only its size is shown.
    """
    if payload[1:2] != b"\x01":
        return size_summary(len(payload))
    if len(payload) <= _FAST_BYTES_MAX and (summary := _plain_summary(payload)) is not None:
        return summary
    if (call := call_of(payload)) is None:
        return size_summary(len(payload))
    text, own_id = describe_call(call)
    if len(text) > limits.CALL_SUMMARY_CHARACTERS_MAX:
        text = f"{text[: limits.CALL_SUMMARY_CHARACTERS_MAX - 2]}…)"
    names = call.extras.names[: limits.CALL_SUMMARY_CHARACTERS_MAX]
    return text, own_id, names if names.isprintable() else ""


def size_summary(payload_bytes: int) -> CallSummary:
    return f"<{payload_bytes:,} bytes>", None, ""


def _plain_summary(payload: bytes) -> CallSummary | None:
    """Format a call of simple values four times as fast as `call_text`, or return None."""
    try:
        call = decode_plain(payload)
    except UNREADABLE:
        return None
    if not call.is_plain():
        return None
    values = [*map(repr, call.args), *map(repr, call.kwargs.values())]
    whole = "".join(values)
    if len(whole) > ARGUMENT_CHARACTERS_MAX:  # Bytes take up to four characters each.
        values = [truncate(value, ARGUMENT_CHARACTERS_MAX) for value in values]
    for position, keyword in enumerate(call.kwargs, len(call.args)):
        values[position] = f"{keyword}={values[position]}"
    text = f"{call.name}({', '.join(values)})"
    is_simple = "".join([call.name, *call.kwargs]).isprintable() and "datetime." not in whole
    is_short = len(text) <= limits.CALL_SUMMARY_CHARACTERS_MAX
    return (text, None, call.extras.names) if is_simple and is_short else None
