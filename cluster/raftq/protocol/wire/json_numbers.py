"""Parses JSON without losing the digits of a number that a float cannot hold."""

import math
from typing import Final, Self

import msgspec

FLOAT_INTEGER_MAX: Final = 2**53 - 1
"""A larger float may be a rounded integer."""


class JsonNumber(float):
    """A float that keeps its JSON text, because the text may have other digits, as 19.90 has."""

    text: str

    def __new__(cls, text: str) -> Self:
        number = super().__new__(cls, text)
        number.text = text
        return number


def _number(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError("Number out of range")
    is_exact = repr(number) == text and abs(number) <= FLOAT_INTEGER_MAX
    return number if is_exact else JsonNumber(text)


parse_exact: Final = msgspec.json.Decoder(float_hook=_number).decode
"""Parses JSON, with a `JsonNumber` for each number whose digits a float would change."""


def _text_of(number: object) -> msgspec.Raw:
    if not isinstance(number, JsonNumber):
        raise TypeError(f"Encoding objects of type {type(number).__name__} is unsupported")
    return msgspec.Raw(number.text)


encode_exact: Final = msgspec.json.Encoder(enc_hook=_text_of).encode
