"""Determines the Raft group of a task id or a fencing token, and what needs the home group.

The id of a spread task is a UUIDv8: 48 bits of milliseconds, a marker of 12 bits, the group's
number in 6 bits, and 56 random bits. Every other id belongs to the home group, whose number is 0.
"""

from typing import Final

from raftq.protocol import limits
from raftq.protocol.options import TaskOptions

HOME: Final = 0
_MARKER: Final = b"\x8a\x9d"
"""The UUID version and the marker."""
_VARIANT: Final = 0x80
_TIME_END: Final = 4
"""The first byte of a timestamp stays below this until the year 2109."""
_EXTRA_TOKENS_START: Final = 2**52
_TOKENS_PER_GROUP: Final = 2**46
"""With this many, the last group's tokens stay below 2^53, which JSON represents exactly."""
_HOME_OPTIONS: Final = {
    "unique_key": "unique_key",
    "order_key": "order_key",
    "limit_key": "limit_key",
    "debounce_key": "debounce",
    "confirm_within_ms": "confirm_within",
}


def in_group(task_id: bytes, group: int) -> bytes:
    """Return a spread id for a group, with the time and random bits of a UUIDv7 or a spread id."""
    return b"%b%b%c%b" % (task_id[:6], _MARKER, _VARIANT | group, task_id[9:])


def spread_group(task_id: bytes) -> int | None:
    """Return the group that a spread id names, or None for any other id.

    One in 262,144 other UUIDv8 values has the same form. The home group therefore accepts any id,
    and a client that does not find a task in the named group also asks the home group.
    """
    if task_id[6:8] == _MARKER and task_id[8] >> 6 == _VARIANT >> 6 and task_id[0] < _TIME_END:
        return task_id[8] ^ _VARIANT
    return None


def first_token(group: int) -> int:
    """Return the number after which an extra group counts its fencing tokens."""
    return _EXTRA_TOKENS_START + group * _TOKENS_PER_GROUP


def token_group(token: int) -> int:
    """Return the group that can have granted a fencing token."""
    group = (token - _EXTRA_TOKENS_START) // _TOKENS_PER_GROUP
    return group if 0 < group < limits.GROUPS_MAX else HOME


def home_option(options: TaskOptions | None) -> str | None:
    """Return the name of an option that only the home group can honor, if a task has one."""
    if options is not None:
        for field, name in _HOME_OPTIONS.items():
            if getattr(options, field):
                return name
    return None
