"""Converts numbers to their annotated type where no digit is lost, such as 3.0 to an `int`."""

import math
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from numbers import Integral, Real
from typing import Any, Final

from raftq.app.serialization.arrays import array_rows
from raftq.app.serialization.slots import Slot
from raftq.protocol.wire.json_numbers import FLOAT_INTEGER_MAX, JsonNumber

_STORED_INTEGER_MAX: Final = 2**63 - 1
_EXPONENT_MAX: Final = 400
"""Expanding a number such as 1e-999999999 would take minutes."""


def fit_numbers(slot: Slot, value: Any) -> object:
    """Convert each number in a value that its slot does not allow. Return `value` if there is none.

    A number for a Decimal becomes a string, because pydantic would parse it as a float first.

    Raises:
        ValueError: A `JsonNumber` for an int has a fractional part that a float would lose.
    """
    if isinstance(value, bool | str):
        return value
    if not isinstance(value, Real | Decimal):
        return slot.map_parts(array_rows(value), fit_numbers)
    slot = slot.unwrapped()
    if slot.is_open or (isinstance(value, Decimal) and value.is_snan()):
        return float(value) if isinstance(value, JsonNumber) else value
    if isinstance(value, Integral):
        is_too_large = abs(int(value)) > _STORED_INTEGER_MAX and int not in slot.classes
        return str(value) if is_too_large and _is_for_decimal(slot) else value
    if isinstance(value, JsonNumber):
        return _fit_text(slot, value)
    return _fit_number(slot, value)


def _fit_number(slot: Slot, number: Any) -> object:
    if float in slot.classes:
        return float(number) if type(number) is not float and float(number) == number else number
    if _is_for_decimal(slot):
        return repr(number) if type(number) is float else number
    limit = _STORED_INTEGER_MAX if isinstance(number, Decimal | Fraction) else FLOAT_INTEGER_MAX
    is_whole = math.isfinite(number) and abs(number) <= limit and int(number) == number
    return int(number) if is_whole and allows_int(slot) else number


def _fit_text(slot: Slot, number: JsonNumber) -> object:
    if Decimal in slot.classes and str not in slot.classes:  # A float would lose digits.
        return number.text
    if float in slot.classes or not (Fraction in slot.classes or allows_int(slot)):
        return float(number)
    digits = Decimal(number.text)
    exact = Fraction(digits) if abs(digits.adjusted()) < _EXPONENT_MAX else None
    if exact is not None and Fraction in slot.classes:
        return str(exact)
    if exact is not None and exact.denominator == 1:
        return exact.numerator
    if number.is_integer():  # pydantic would accept the rounded value.
        raise ValueError("Expected `int`, got a number with a fractional part")
    return float(number)


def _is_for_decimal(slot: Slot) -> bool:
    return Decimal in slot.classes and float not in slot.classes and str not in slot.classes


def allows_int(slot: Slot) -> bool:
    return any(type(literal) is int for literal in slot.literals) or any(
        kind is int or (isinstance(kind, type) and issubclass(kind, Enum) and int in kind.__mro__)
        for kind in slot.classes
    )
