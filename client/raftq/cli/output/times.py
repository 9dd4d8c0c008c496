"""Parse and format timestamps and durations."""

from datetime import datetime, timedelta
from typing import Final

from raftq.client.arguments.times import in_words, seconds
from raftq.client.async_client import now_ms as now_ms
from raftq.protocol.errors import InvalidRequest

_UNITS: Final = ((86_400, "d"), (3_600, "h"), (60, "m"), (1, "s"))


def read_timestamp(text: str) -> datetime:
    """Parse an ISO 8601 timestamp. Without an offset, it is in local time."""
    try:
        parsed = datetime.fromisoformat(text.strip())
        return parsed.astimezone() if parsed.tzinfo is None else parsed
    except ValueError, OverflowError:
        raise InvalidRequest(
            f"invalid timestamp {text!r}: expected ISO 8601, such as '2026-12-24T18:00' "
            "(local time) or '2026-12-24T18:00+01:00'"
        ) from None


def read_past(text: str) -> datetime:
    """Parse a timestamp, or an age such as `1h` for an hour ago."""
    try:
        ago = seconds(text)
    except InvalidRequest:
        try:
            return read_timestamp(text)
        except InvalidRequest as error:
            raise InvalidRequest(f"{error.message}, or an age such as '1h'") from None
    try:
        return datetime.now().astimezone() - timedelta(seconds=ago)
    except OverflowError:
        raise InvalidRequest(f"the age {text!r} is too large: expected one such as '1h'") from None


def span(milliseconds: int) -> str:
    """Format an elapsed time in at most two units: `950ms`, `12s`, `3m 20s`, `2d 1h`."""
    if 0 < milliseconds < 1_000:
        return f"{milliseconds}ms"
    left = max(milliseconds, 0) // 1_000
    parts: list[str] = []
    for size, unit in _UNITS:
        if left >= size or parts:
            count, left = divmod(left, size)
            parts.append(f"{count}{unit}")
    return " ".join(part for part in parts[:2] if part[0] != "0") or "0s"


def duration(milliseconds: int) -> str:
    """Format a duration in the syntax of options: `90s`, `500ms`, `1h`."""
    return in_words(milliseconds) if milliseconds else "0"


def short_timestamp(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1_000).astimezone().isoformat(" ", "seconds")


def timestamp(at_ms: int, now: int) -> str:
    """Format a timestamp in local time, followed by its distance from `now`."""
    when = f"in {span(at_ms - now)}" if at_ms > now else f"{span(now - at_ms)} ago"
    return f"{short_timestamp(at_ms)} ({when})"
