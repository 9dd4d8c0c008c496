"""Parsing and formatting of durations and timestamps.

A duration is `30`, `"500ms"`, `"5 min"`, `"1h30m"`, `"2d 5h"`, `"1:30:00"`, `"PT5M"` or a
timedelta. Ambiguous forms such as `"1M"`, `"1h30"` and `"1:30"` are rejected.
"""

import math
import re
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final, TypeAlias

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest

Duration: TypeAlias = float | str | timedelta
"""A number of seconds, a string with units, or a timedelta."""

_UNITS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_SIZES: Final = (604_800.0, *reversed(_UNITS.values()))
"""The seconds in a week, a day and so on, in the order of the groups of each pattern."""
_NUMBER: Final = r"(\d+(?:\.\d+)?|\.\d+)"
_WORDS: Final = (
    "w|wks?|weeks?",
    "d|days?",
    "h|hrs?|hours?",
    "(?-i:m)|mins?|minutes?",  # A capital M often means a month.
    "s|secs?|seconds?",
    "ms|msecs?|millis|milliseconds?",
)
_FORMS: Final = (
    rf"()()()(){_NUMBER}s?",
    "".join(rf"(?:{_NUMBER}\s*(?:{word})(?:,?\s+(?:and\s+)?)?)?" for word in _WORDS),
    "P(?:#W)?(?:#D)?(?:T(?:#H)?(?:#M)?(?:#S)?)?".replace("#", _NUMBER),
    r"()(?:(\d+) days?, )?(\d+):([0-5]\d):([0-5]\d(?:\.\d+)?)",
)
"""Seconds, numbers with units, ISO 8601, and a timedelta as Python prints it."""


def seconds(duration: Duration) -> float:
    """Convert a duration to seconds; raise InvalidRequest if it is malformed or negative.

    Example:
        >>> seconds("1m30s")
        90.0
    """
    if type(duration) is float:
        value = duration
    elif isinstance(duration, timedelta):
        value = duration.total_seconds()
    elif isinstance(duration, str):
        value = _seconds_of(duration)
    else:
        try:
            value = float(duration)
        except TypeError, ValueError, OverflowError:
            raise InvalidRequest(
                f"invalid duration {duration!r}: expected seconds, a string such as '30s', or a "
                "timedelta"
            ) from None
    if value < 0 or not math.isfinite(value):
        raise InvalidRequest(f"invalid duration {duration!r}: it must be finite and not negative")
    return value


@lru_cache(maxsize=256)
def _seconds_of(text: str) -> float:
    for form in _FORMS:
        match = re.fullmatch(form, " ".join(text.split()), re.IGNORECASE | re.ASCII)
        if match is not None and any(match.groups()):
            parts = zip(match.groups(), _SIZES, strict=False)
            return sum(float(count) * size for count, size in parts if count)
    raise InvalidRequest(
        f"invalid duration {text!r}: expected a number with ms, s, m, h or d, such as '1h30m'"
    )


def milliseconds(duration: Duration) -> int:
    """Return a duration in whole milliseconds, rounded up."""
    if type(duration) is int and duration >= 0:
        return 1_000 * duration
    value = seconds(duration) * 1_000
    if value.is_integer():  # `round` with digits is slow, because it formats the number.
        return int(value)
    # Round first, so that 0.29 s is 290 ms and not 290.00000000000006. Four digits is the limit,
    # because a float holds a year only to a few millionths of a millisecond.
    return math.ceil(round(value, 4))


def in_words(milliseconds: int) -> str:
    """Format a duration in the largest unit that divides it exactly."""
    for unit, size in reversed(_UNITS.items()):
        count, rest = divmod(milliseconds, round(size * 1_000))
        if count and not rest:
            return f"{count}{unit}"
    return f"{milliseconds}ms"


Moment: TypeAlias = datetime | int | str
"""An aware datetime, a string such as "2026-12-24T18:00+01:00", or milliseconds since 1970."""


def timestamp_ms(moment: Moment) -> int:
    """Convert a timestamp to milliseconds since 1970, or raise InvalidRequest."""
    if isinstance(moment, str):
        with suppress(ValueError):
            moment = datetime.fromisoformat(moment.strip())
    value: object = moment
    if isinstance(moment, datetime):
        if moment.tzinfo is None:
            raise InvalidRequest(
                f"{moment} has no time zone; write for example datetime(…, tzinfo=UTC) or "
                "'2026-12-24T18:00+01:00'"
            )
        value = round(moment.timestamp() * 1_000)
    if type(value) is not int or not 0 < value <= limits.INSTANT_MS_MAX:
        raise InvalidRequest(
            f"invalid timestamp {moment!r}: expected a datetime with a time zone, or milliseconds "
            "since 1970"
        )
    return value
