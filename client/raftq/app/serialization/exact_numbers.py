"""Converts numbers to their annotated type where no digit is lost, such as 3.0 to an `int`.

The scalars and arrays of numerical libraries are recognized without importing any of them.

A `Slot` holds the types that an annotation allows at one place, and is *open* if it allows `Any`. A
`JsonNumber` is a float that also keeps its JSON text.
"""

import math
import sys
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from numbers import Integral, Real
from typing import Any, Final

from raftq.app.serialization.slots import Slot
from raftq.protocol.wire.json_numbers import FLOAT_INTEGER_MAX, JsonNumber

_STORED_INTEGER_MAX: Final = 2**63 - 1
_EXPONENT_MAX: Final = 400
"""Expanding a number such as 1e-999999999 would take minutes."""
_PLAIN_DTYPE_KINDS: Final = tuple("biufUSOT")
"""Booleans, numbers, strings and objects. `tolist` would turn a `datetime64` into an integer."""


def fit_numbers(slot: Slot, value: Any) -> object:
    """Convert nested numbers to their annotated types (3.0 to 3), or return `value` if all fit.

    A number for a Decimal becomes a string, because pydantic would parse it as a float first.

    Raises:
        ValueError: A `JsonNumber` for an int has a fractional part that a float would lose.
    """
    if isinstance(value, bool | str):
        return value
    if not isinstance(value, Real | Decimal):
        return slot.map_parts(array_rows(value), fit_numbers)
    slot = slot.unwrapped()
    # `Any` needs no conversion, and a signaling NaN would raise in the conversions below.
    if slot.is_open or (isinstance(value, Decimal) and value.is_snan()):
        return float(value) if isinstance(value, JsonNumber) else value
    if isinstance(value, Integral):
        is_too_large = abs(int(value)) > _STORED_INTEGER_MAX and int not in slot.classes
        return str(value) if is_too_large and _is_for_decimal(slot) else value
    if isinstance(value, JsonNumber):
        return _fit_json_number(slot, value)
    return _fit_number(slot, value)


def _fit_number(slot: Slot, number: Any) -> object:
    """Convert a number to the float, Decimal string or int that a slot allows, if it is exact."""
    if float in slot.classes:
        return float(number) if type(number) is not float and float(number) == number else number
    if _is_for_decimal(slot):
        return repr(number) if type(number) is float else number
    # A float above 2**53 - 1 may be a rounded integer, whereas a Decimal or Fraction is exact.
    limit = _STORED_INTEGER_MAX if isinstance(number, Decimal | Fraction) else FLOAT_INTEGER_MAX
    is_whole = math.isfinite(number) and abs(number) <= limit and int(number) == number
    return int(number) if is_whole and allows_int(slot) else number


def _fit_json_number(slot: Slot, number: JsonNumber) -> object:
    """Convert a number from its text, so that a Decimal, Fraction or int gets every digit."""
    if Decimal in slot.classes and str not in slot.classes:  # A float would lose digits.
        return number.text
    if float in slot.classes or not (Fraction in slot.classes or allows_int(slot)):
        return float(number)
    digits = Decimal(number.text)  # `adjusted()` is its exponent. Huge ones are slow to expand.
    exact = Fraction(digits) if abs(digits.adjusted()) < _EXPONENT_MAX else None
    if exact is not None and Fraction in slot.classes:
        return str(exact)
    if exact is not None and exact.denominator == 1:
        return exact.numerator
    if number.is_integer():  # 1.00000000000000000001 rounds to 1.0, which pydantic would accept.
        raise ValueError("Expected `int`, got a number with a fractional part")
    return float(number)


def _is_for_decimal(slot: Slot) -> bool:
    return Decimal in slot.classes and float not in slot.classes and str not in slot.classes


def allows_int(slot: Slot) -> bool:
    return any(type(literal) is int for literal in slot.literals) or any(
        kind is int or (isinstance(kind, type) and issubclass(kind, Enum) and int in kind.__mro__)
        for kind in slot.classes
    )


def is_array_type(kind: object) -> bool:
    return isinstance(kind, type) and hasattr(kind, "__array__") and hasattr(kind, "tolist")


def array_rows(value: Any) -> object:
    """Return the rows of an array, a series or a tensor as a list, and any other value as it is."""
    if not is_array_type(value.__class__) or not getattr(value, "ndim", 0):
        return value
    return value.tolist() if _has_plain_items(value) else list(value)


def dump_numeric(value: Any) -> object:
    """Return the built-in value that equals a library's number or a numpy array, or else None."""
    if not _has_plain_items(value):  # For example, a `datetime64` would become an integer.
        return None
    if hasattr(value, "__array_interface__") and is_array_type(value.__class__):
        plain = value.tolist()
        if type(plain) is not type(value):  # A `longdouble` has no built-in counterpart.
            return plain
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real):
        rounded = float(value)
        return rounded if math.isnan(rounded) or value == rounded else None
    return None


def is_scalar_type(kind: object) -> bool:
    """Return whether a class is a number or the boolean of numpy, such as `numpy.float32`."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(kind, type):
        return False
    return issubclass(kind, (numpy.integer, numpy.floating, numpy.bool_))


def load_scalar(kind: Any, stored: object) -> object:
    """Convert a number to a scalar of numpy, or raise ValueError if that would change it."""
    if isinstance(stored, int | float):
        with suppress(OverflowError), sys.modules["numpy"].errstate(all="ignore"):
            scalar = kind(stored)
            if scalar.item() == stored or (math.isnan(stored) and math.isnan(scalar)):
                return scalar
    raise ValueError(f"Expected a number that {kind.__name__} holds exactly")


def _has_plain_items(value: object) -> bool:
    return getattr(getattr(value, "dtype", None), "kind", "O") in _PLAIN_DTYPE_KINDS
