"""Reads of values, and calls that wait on this node until one is written."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec import structs

from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.errors import RateLimited
from raftq.protocol.replies import Reply
from raftq.protocol.values import Value, ValueList, ValuesCall

_READ_AGAIN_SECONDS: Final = 2.0
"""How late it is noticed that a value came with a snapshot, or that this node lost touch."""


def read_values(machine: Machine, call: ValuesCall, index: int = 0) -> ValueList:
    """Return as many values as fit in a reply."""
    values: list[Value] = []
    room = limits.LEASE_REPLY_BYTES_MAX
    for count, key in enumerate(call.keys):
        if room < 0:
            return ValueList(values, count, index)
        kept = machine.values.get(key, machine.wall_now_ms)
        if kept is not None and kept.index > call.after:
            values.append(Value(key, kept.value))
            room -= kept.size_bytes
    return ValueList(values, len(call.keys), index)


class ValueWaiters:
    """The waits of one node; a change of leader changes nothing for them."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._waits: dict[str, dict[asyncio.Future[None], None]] = {}
        self._waiting = 0
        self._is_over = False

    async def wait(
        self, call: ValuesCall, read: Callable[[ValuesCall], Awaitable[Reply]], ends_at: float
    ) -> ValueList:
        """Read, as fresh as the call asks, until there is a value or the wait has ended.

        Raises:
            RateLimited: Too many calls wait.
        """
        while True:
            found = await read(structs.replace(call, wait_ms=0))
            assert isinstance(found, ValueList)
            left = ends_at - self._loop.time()
            if found.values or left <= 0 or self._is_over:
                return found
            if newer := await self._here(call, found.index):
                return newer
            await self._until_written(call.keys, min(left, _READ_AGAIN_SECONDS))
            if newer := await self._here(call, found.index):
                return newer

    async def _here(self, call: ValuesCall, read_index: int) -> ValueList | None:
        """Return this node's values, if it has some and is further than the last read."""
        await self._replica.between_entries()
        found = read_values(self._replica.machine, call, self._replica.applied_index)
        return found if found.values and found.index > read_index else None

    async def _until_written(self, keys: list[str], seconds: float) -> None:
        if self._waiting >= limits.WAITERS_MAX:
            text = f"{limits.WAITERS_MAX} calls are waiting on this node for values already"
            raise RateLimited(text, retry_after_ms=limits.RETRY_AFTER_MS)
        written: asyncio.Future[None] = self._loop.create_future()
        for key in keys:
            self._waits.setdefault(key, {})[written] = None
        self._waiting += 1
        try:
            await asyncio.wait([written], timeout=seconds)
        finally:
            self._waiting -= 1
            for key in set(keys):
                del self._waits[key][written]
                if not self._waits[key]:
                    del self._waits[key]

    def wake(self, keys: Iterable[str]) -> None:
        """Wake who waits for one of these."""
        for key in keys:
            for written in self._waits.get(key, ()):
                if not written.done():
                    written.set_result(None)

    def end_all(self) -> None:
        """Let no call wait any longer."""
        self._is_over = True
        self.wake(self._waits)
