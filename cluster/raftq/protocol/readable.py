"""Descriptors that present a reply's raw ids and millisecond timestamps as Python types."""

from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class UuidOf:
    """Presents the named bytes field as a UUID."""

    def __init__(self, field: str) -> None:
        self._field = field

    def __get__(self, reply: object, kind: object = None) -> UUID:
        return UUID(bytes=getattr(reply, self._field))


class TimeOf:
    """Presents the named timestamp field as a datetime in UTC, or as None if it is not set."""

    def __init__(self, field: str) -> None:
        self._field = field

    def __get__(self, reply: object, kind: object = None) -> datetime | None:
        at_ms: int | None = getattr(reply, self._field)
        return None if at_ms is None else _EPOCH + timedelta(milliseconds=at_ms)
