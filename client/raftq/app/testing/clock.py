"""A clock that moves only when it is advanced."""

from datetime import UTC, datetime, timedelta


class VirtualClock:
    """The time of an in-memory cluster. `Testing.advance` or `MemoryBroker.advance` moves it."""

    def __init__(self, start_at_ms: int) -> None:
        self._start_at_ms = start_at_ms
        self._now_at_ms = start_at_ms

    def __repr__(self) -> str:
        return f"<VirtualClock {self.now.isoformat()}, {self.elapsed} after its start>"

    @property
    def wall_ms(self) -> int:
        """The wall time in milliseconds since the Unix epoch."""
        return self._now_at_ms

    @property
    def now(self) -> datetime:
        """The wall time in UTC."""
        return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=self._now_at_ms)

    @property
    def elapsed(self) -> timedelta:
        """How far the clock has been advanced since its start."""
        return timedelta(milliseconds=self._now_at_ms - self._start_at_ms)

    def move(self, by_ms: int) -> None:
        """Move the clock. Only the broker calls this, because it must process what becomes due."""
        assert by_ms >= 0, "time does not go back"
        self._now_at_ms += by_ms
