"""Arguments that are collections.

A public function reads such an argument once, before anything else: a generator is empty on the
second pass, and a string would be taken for a collection of its characters.
"""

from collections.abc import Iterable
from typing import TypeVar

from raftq.client.arguments.user_warnings import warn_caller
from raftq.protocol.errors import InvalidRequest

T = TypeVar("T")


def listed(name: str, items: Iterable[T]) -> list[T]:
    """Return the items of the argument `name`, or raise InvalidRequest for a single value."""
    is_iterable = hasattr(items, "__iter__") or hasattr(items, "__getitem__")
    if not is_iterable or issubclass(type(items), (str, bytes, bytearray, memoryview)):
        raise InvalidRequest(
            f"{name} must be a list or another iterable, not a single {type(items).__name__}"
        )
    return list(items)


def in_order(name: str, items: Iterable[T]) -> list[T]:
    """Like `listed`, for items whose meaning depends on their position."""
    ordered = listed(name, items)
    if len(ordered) > 1 and type(items) in (set, frozenset):
        warn_caller(f"{name} is a set, whose order varies between runs; pass a list")
    return ordered


def strings(name: str, items: str | Iterable[str]) -> list[str]:
    """Like `listed`, but a single string is one item."""
    return [items] if isinstance(items, str) else listed(name, items)
