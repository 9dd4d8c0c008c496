"""Decodes JSON request bodies by the rules of JSON Schema, and explains decoding errors."""

import re
from decimal import Decimal, InvalidOperation
from typing import Any, Final, TypeVar

import msgspec

from raftq.protocol import limits
from raftq.protocol.vocabulary import PATTERN_WORDS, translate_option_name

T = TypeVar("T")

_UNTYPED_BYTES_MAX: Final = limits.MIB
"""A larger body is never decoded without a type, because it could expand to a GiB of objects."""
_ALIASES: Final = ("tz", "catch_up")
"""Alternative spellings that are accepted for the documented fields."""
_WITH_UNITS: Final = {"delay": "delay_ms", "not_before": "not_before_ms", "every": "every_ms"}


def decode_body(decoder: "msgspec.json.Decoder[T]", body: bytes) -> T:
    """Decode a request body. An empty body means `{}`, and `3.0` is a valid integer.

    Source: JSON Schema Validation 2020-12, section 6.1.1.
    """
    try:
        return decoder.decode(body or b"{}")
    except msgspec.ValidationError as error:
        may_be_valid = "got `float`" in str(error) or _unknown_field(error) in _ALIASES
        if not may_be_valid or len(body) > _UNTYPED_BYTES_MAX:
            raise
    read: Any = _untyped.decode(body)
    for alias in _ALIASES if body.lstrip().startswith(b"{") else ():
        if alias in read and translate_option_name(alias) not in read:
            read[translate_option_name(alias)] = read.pop(alias)
    return decoder.decode(msgspec.json.encode(read))


def in_words(error: Exception) -> str:
    """Reword a msgspec error: describe patterns, and suggest our name for another queue's field."""
    text = str(error)
    for pattern, words in PATTERN_WORDS.items():
        text = text.replace(f"`str` matching regex {pattern!r}", words)
    field = _unknown_field(error)
    ours = _WITH_UNITS.get(translate_option_name(field), translate_option_name(field))
    return text if ours == field else f"{text}; did you mean `{ours}`?"


def _unknown_field(error: Exception) -> str:
    match = re.search(r"unknown field `(\w+)`", str(error))
    return match[1] if match else ""


def _number(text: str) -> int | msgspec.Raw:
    """Decode a number without a fraction as an integer, and keep any other as it was written."""
    try:
        number = Decimal(text)
        if -(2**63) <= number < 2**64 and number == number.to_integral_value():
            return int(number)
    except InvalidOperation:  # For example, an exponent of twenty digits.
        pass
    return msgspec.Raw(text)


_untyped: Final = msgspec.json.Decoder(float_hook=_number)
