"""Scalars and arrays of numerical libraries, which are recognized without importing any of them."""

import math
import numbers
import sys
from contextlib import suppress
from typing import Any, Final

_PLAIN_DTYPE_KINDS: Final = tuple("biufUSOT")
"""Booleans, numbers, strings and objects. `tolist` would turn a `datetime64` into an integer."""


def is_array_type(kind: object) -> bool:
    return isinstance(kind, type) and hasattr(kind, "__array__") and hasattr(kind, "tolist")


def array_rows(value: Any) -> object:
    """Return the rows of an array, a series or a tensor as a list, and any other value as it is."""
    if not is_array_type(value.__class__) or not getattr(value, "ndim", 0):
        return value
    return value.tolist() if _has_plain_items(value) else list(value)


def dump_numeric(value: Any) -> object:
    """Return the built-in value that equals a foreign number or a numpy array, or else None."""
    if not _has_plain_items(value):
        return None
    if hasattr(value, "__array_interface__") and is_array_type(value.__class__):
        plain = value.tolist()
        if type(plain) is not type(value):  # A `longdouble` has no built-in counterpart.
            return plain
    if isinstance(value, numbers.Integral):
        return int(value)
    if isinstance(value, numbers.Real):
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
