"""The messages of values: bytes and counters by key, replicated like tasks, kept for a time."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.fields import Consistency, DelayMs, Index, Key, WaitMs

NUMBER_MAX: Final = 2**53
Number: TypeAlias = Annotated[int, Meta(ge=-NUMBER_MAX, le=NUMBER_MAX)]
Keys: TypeAlias = Annotated[list[Key], Meta(min_length=1, max_length=limits.VALUES_PER_CALL_MAX)]


class SetValue(Struct, array_like=True, frozen=True, tag=34, forbid_unknown_fields=True):
    """Keep a value for `ttl_ms`; 0 means until it is deleted."""

    key: Key
    ttl_ms: DelayMs
    value: Annotated[bytes, Meta(max_length=limits.VALUE_BYTES_MAX)]
    if_absent: bool = False


class AddToValue(Struct, array_like=True, frozen=True, tag=35, forbid_unknown_fields=True):
    """Add to a value that is a decimal number, or to 0, unless the sum is out of the bounds."""

    key: Key
    amount: Number
    ttl_ms: DelayMs
    at_least: Number = -NUMBER_MAX
    at_most: Number = NUMBER_MAX


class DeleteValues(Struct, array_like=True, frozen=True, tag=36, forbid_unknown_fields=True):
    """Delete the values that these keys have."""

    keys: Keys


class ValuesCall(Struct, array_like=True, frozen=True, tag=123, forbid_unknown_fields=True):
    """Read the values that were written behind a log index; wait up to `wait_ms` for one."""

    keys: Keys
    after: Index = 0
    wait_ms: WaitMs = 0
    consistency: Consistency = Consistency.LINEARIZABLE


class Sum(Struct, array_like=True, frozen=True, tag=11):
    """The new value; `number` is null if it would be out of the bounds, and nothing changed."""

    number: int | None
    index: int = 0


class Value(Struct, array_like=True, frozen=True, gc=False):
    """One value; `value` is null if it is not UTF-8 text."""

    key: str
    value: bytes


class ValueList(Struct, array_like=True, frozen=True, tag=123):
    """The values of the first `keys_read` keys, as of the log entry `index`."""

    values: list[Value]
    keys_read: int
    """Fewer than were asked for if the reply is full."""
    index: int = 0
