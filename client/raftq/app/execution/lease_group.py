"""The leases that one request was granted for a batch, whose handlers run together."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any


class LeaseGroup:
    """Tracks which handlers have yet to join the batch, and which have yet to finish.

    Each item has a handler of its own, which decodes it and may fail or be cancelled before it
    joins. `on_finished` is called when the last handler has finished.
    """

    def __init__(
        self, tokens: Iterable[int], on_finished: Callable[[], None] = lambda: None
    ) -> None:
        self._expected = set(tokens)
        self._unfinished = set(self._expected)
        self._on_finished = on_finished
        self.is_complete = asyncio.Event()
        """Set when no further handler will join."""
        self.members: list[Any] = []
        self.runner: asyncio.Task[None] | None = None
        """Calls the function, and ends when every member has an outcome."""

    def arrive(self, token: int) -> None:
        """Record that a handler has joined, or will not join. This is idempotent."""
        self._expected.discard(token)
        if not self._expected:
            self.is_complete.set()

    def finish(self, token: int) -> None:
        self.arrive(token)
        if token in self._unfinished:
            self._unfinished.remove(token)
            if not self._unfinished:
                self.members = []  # They refer to this group, and hold the payloads.
                self._on_finished()
