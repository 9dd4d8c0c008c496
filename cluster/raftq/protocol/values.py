"""The messages of the key-value store, which holds replicated bytes and counters with a TTL."""

import re
from typing import Annotated, Final, TypeAlias

from msgspec import DecodeError, Meta, Struct, json

from raftq.protocol import limits
from raftq.protocol.fields import Consistency, DelayMs, Index, Key, WaitMs

BACKUP_DEADLINE_KEY: Final = "raftq:backup-deadline"
"""Holds the milliseconds from its write until the next scheduled backup is overdue."""
BACKUP_SHORTAGE_KEY: Final = "raftq:backup-shortage"
"""Holds a `BackupShortage` in JSON, until a backup to its directory has enough space."""
BACKUP_KEYS: Final = frozenset({BACKUP_DEADLINE_KEY, BACKUP_SHORTAGE_KEY})
"""Every client can change these and so silence an alert. The audit log records such changes."""
NUMBER_MAX: Final = 2**53
Number: TypeAlias = Annotated[int, Meta(ge=-NUMBER_MAX, le=NUMBER_MAX)]
Keys: TypeAlias = Annotated[list[Key], Meta(min_length=1, max_length=limits.VALUES_PER_CALL_MAX)]


def backup_interval_ms(value: bytes) -> int | None:
    """Parse the value of `BACKUP_DEADLINE_KEY`. Any other value turns the alert off."""
    return int(value) if re.fullmatch(rb"\d{1,18}", value) else None


class BackupShortage(Struct, frozen=True):
    """The latest backup to `directory` lacked the space for `--keep` or `--free-percent`."""

    directory: str
    text: str

    @classmethod
    def decode(cls, value: bytes) -> BackupShortage | None:
        """Return None for any other value, because every client can write the key."""
        try:
            return json.decode(value, type=cls)
        except DecodeError, UnicodeError, RecursionError:
            return None


class SetValue(Struct, array_like=True, frozen=True, tag=34, forbid_unknown_fields=True):
    """Set a value that expires after `ttl_ms`. A TTL of 0 means that it never expires."""

    key: Key
    ttl_ms: DelayMs
    value: Annotated[bytes, Meta(max_length=limits.VALUE_BYTES_MAX)]
    if_absent: bool = False


class SetResult(SetValue, tag=49, frozen=True):
    """Set a value that may later move from memory to the nodes' history (entry version 6).

    Reads find it there until it expires. `if_absent` and counters see it for at least two minutes.
    """


class ReleaseResults(Struct, array_like=True, frozen=True, tag=50, forbid_unknown_fields=True):
    """Drop results from memory that were written after one log index and up to another.

    Only the leader proposes it, once a majority has those entries durably in its history.
    """

    after: Index
    through: Index


class AddToValue(Struct, array_like=True, frozen=True, tag=35, forbid_unknown_fields=True):
    """Add to a decimal counter, which starts at 0, unless the sum would be out of bounds."""

    key: Key
    amount: Number
    ttl_ms: DelayMs
    at_least: Number = -NUMBER_MAX
    at_most: Number = NUMBER_MAX


class DeleteValues(Struct, array_like=True, frozen=True, tag=36, forbid_unknown_fields=True):
    keys: Keys


class ValuesCall(Struct, array_like=True, frozen=True, tag=123, forbid_unknown_fields=True):
    """Read the values written after a log index, waiting up to `wait_ms` for one."""

    keys: Keys
    after: Index = 0
    wait_ms: WaitMs = 0
    consistency: Consistency = Consistency.LINEARIZABLE


class Sum(Struct, array_like=True, frozen=True, tag=11):
    """The counter's new value. `number` is null if the sum was out of bounds and nothing
    changed."""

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
    """This is less than the number of requested keys if the reply is full."""
    index: int = 0
