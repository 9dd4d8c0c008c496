"""What a dry run of a repair observes: which operations the task calls."""

import asyncio
from typing import Any, Final
from zlib import crc32

from raftq.app.durable.run.operation import DurableOperation


class ObservedCalls:
    """The operations that the task has called in one dry run."""

    def __init__(self) -> None:
        self._last_by_name: Final[dict[str, DurableOperation]] = {}
        self._last_by_asyncio_task: Final[dict[asyncio.Task[Any] | None, DurableOperation]] = {}
        self.names_about_to_begin: set[str] = set()
        """The operations without a record that were about to begin when the dry run ended."""

    def add(self, operation: DurableOperation) -> None:
        """Remember an operation as the latest call of its name and of its asyncio task."""
        self._last_by_name[operation.name] = operation
        self._last_by_asyncio_task[operation.asyncio_task] = operation

    def last_call_of_name(self, name: str) -> DurableOperation:
        return self._last_by_name[name]

    def last_call_of_asyncio_task(self, task: asyncio.Task[Any] | None) -> DurableOperation:
        return self._last_by_asyncio_task[task]

    def name_digests(self) -> list[int]:
        """Return a short digest of each called name, to store for the second dry run."""
        return [crc32(name.encode()) for name in self._last_by_name]

    def release(self) -> None:
        """Drop the references to the operations and asyncio tasks of a run that has ended."""
        self._last_by_name.clear()
        self._last_by_asyncio_task.clear()
