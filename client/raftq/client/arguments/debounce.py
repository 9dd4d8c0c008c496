"""Validation of the debounce options, which a client and an App share."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftq.client.arguments.times import in_words, milliseconds
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest

MAX_FACTOR_DEFAULT: Final = 10
"""`debounce_max` defaults to this multiple of `debounce`, so that steady calls cannot postpone a
task forever."""
_INCOMPATIBLE: Final = {
    **dict.fromkeys(("delay", "not_before", "at"), "`debounce` is its delay"),
    "unique_key": "its debounce key already deduplicates it",
    "order_key": "its debounce key already orders it",
    **dict.fromkeys(("depends_on", "confirm_within"), "a newer call can replace it at any time"),
}


class DebounceTimes(NamedTuple):
    delay_ms: int
    max_ms: int


def debounce_times(keywords: Mapping[str, Any]) -> DebounceTimes:
    """Return the times of a debounced task, or raise InvalidRequest if its options conflict."""
    if keywords.get("debounce") is None:
        raise InvalidRequest("debounce_key and debounce_max need debounce, such as debounce='5s'")
    for name, reason in _INCOMPATIBLE.items():
        if keywords.get(name) not in (None, [], ()):
            raise InvalidRequest(f"a debounced task cannot have {name}, because {reason}")
    delay_ms = _duration_ms("debounce", keywords["debounce"])
    if keywords.get("debounce_max") is None:
        return DebounceTimes(delay_ms, min(MAX_FACTOR_DEFAULT * delay_ms, limits.DELAY_MS_MAX))
    max_ms = _duration_ms("debounce_max", keywords["debounce_max"])
    if max_ms < max(delay_ms, 1):
        raise InvalidRequest(
            f"debounce_max is {keywords['debounce_max']!r}; it must be more than 0 and at least "
            f"debounce, which is {keywords['debounce']!r}"
        )
    return DebounceTimes(delay_ms, max_ms)


def check_expiry(times: DebounceTimes, expires_after_ms: int) -> None:
    if 0 < expires_after_ms <= times.delay_ms:
        raise InvalidRequest("expires must be longer than debounce, or the task would never start")


def _duration_ms(keyword: str, value: Any) -> int:
    try:
        duration_ms = milliseconds(value)
    except (InvalidRequest, ValueError, TypeError) as error:
        raise InvalidRequest(f"{keyword}: {error}") from None
    if duration_ms > limits.DELAY_MS_MAX:
        raise InvalidRequest(f"{keyword} is too long: at most {in_words(limits.DELAY_MS_MAX)}")
    return duration_ms
