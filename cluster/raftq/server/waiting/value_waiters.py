"""Reads of the key-value store, and long polls that wait for a key to be written."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec import structs

from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.fields import Consistency
from raftq.protocol.replies import Reply
from raftq.protocol.values import Value, ValueList, ValuesCall
from raftq.server.waiting.keyed_waiters import KeyedWaiters, complete

_READ_AGAIN_SECONDS: Final = 2.0
"""The longest delay in detecting a value that arrived in a snapshot, or a network partition."""


def read_values(machine: Machine, call: ValuesCall, index: int = 0) -> ValueList:
    values: list[Value] = []
    bytes_left = limits.LEASE_REPLY_BYTES_MAX
    after = 0 if _is_from_another_cluster(call, index) else call.after
    for count, key in enumerate(call.keys):
        if bytes_left < 0:
            return ValueList(values, count, index)
        kept = machine.values.get(key, machine.wall_now_ms)
        if kept is not None and kept.index > after:
            values.append(Value(key, bytes(kept.value)))
            bytes_left -= kept.size_bytes
    return ValueList(values, len(call.keys), index)


def _is_from_another_cluster(call: ValuesCall, read_index: int) -> bool:
    """Return whether `after` is an index that this cluster has not reached.

    That happens when a new cluster replaces another one at the same addresses. A stale read cannot
    detect it, because its node may just be lagging.
    """
    return call.after > read_index > 0 and call.consistency is not Consistency.STALE


class ValueWaiters(KeyedWaiters[str, None]):
    """The long polls of one node. A leader change does not affect them."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("calls are already waiting for values")
        self._replica = replica
        self._is_shutting_down = False

    async def wait(
        self, call: ValuesCall, read: Callable[[ValuesCall], Awaitable[Reply]], ends_at: float
    ) -> ValueList:
        """Read at the call's consistency until a value exists or the wait times out.

        Raises:
            RateLimited: Too many calls are waiting.
        """
        while True:
            reply = await read(structs.replace(call, wait_ms=0))
            assert isinstance(reply, ValueList)
            left = ends_at - self._loop.time()
            if reply.values or left <= 0 or self._is_shutting_down:
                return reply
            if _is_from_another_cluster(call, reply.index):
                call = structs.replace(call, after=0)
            if newer := await self._read_locally(call, reply.index):
                return newer
            await self._until_written(call.keys, min(left, _READ_AGAIN_SECONDS))
            if newer := await self._read_locally(call, reply.index):
                return newer

    async def _read_locally(self, call: ValuesCall, read_index: int) -> ValueList | None:
        """Return the local values, if there are any and this node is ahead of the last read."""
        await self._replica.between_entries()
        local = read_values(self._replica.machine, call, self._replica.applied_index)
        return local if local.values and local.index > read_index else None

    async def _until_written(self, keys: list[str], seconds: float) -> None:
        written: asyncio.Future[None] = self._loop.create_future()
        self._register(written, keys, None)
        try:
            await asyncio.wait([written], timeout=seconds)
        finally:
            self._unregister(written, keys, timer=None)

    def wake(self, keys: Iterable[str]) -> None:
        for key in keys:
            for written in self.by_key.get(key, ()):
                complete(written, None)

    def end_all(self) -> None:
        """Make all waiting and future long polls return immediately."""
        self._is_shutting_down = True
        self.wake(self.by_key)
