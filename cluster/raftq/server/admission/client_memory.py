"""Bounds what all clients together can make a node hold, besides the replicated state.

Connections, running calls and buffers each have a budget, so that one cannot crowd out another.
Calls that are cheap or that finish work may overdraw their budget, up to twice its size.
See docs/decisions/admission-control.md.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final

from raftq.protocol import limits
from raftq.protocol.calls import Call, LeaseCall
from raftq.protocol.errors import CommitTimeout, RaftqError, RateLimited
from raftq.protocol.operations import Admission, Work, calls_with

REQUEST_COPIES: Final = 3
"""A request is held as it was received, decoded, and encoded for the log."""
SMALL_BYTES: Final = 16 * limits.KIB
"""A connection may always buffer this much, so that acks, probes and errors get through."""
_MEDIUM_BYTES: Final = 256 * limits.KIB
"""Buffers up to this size have a second budget, so that large ones are rejected first."""
_CALL_BYTES: Final = 5 * limits.KIB
_WATCHED_BYTES: Final = 400
"""The cost of each key or feed for which a call waits."""
_SHORT_DIVISOR: Final = 4
_WORK: Final = calls_with(Work.WAITS, Work.ADDS)
_NEW_TASKS: Final = calls_with(Admission.NEW_TASKS)


class ClientMemory:
    """The budgets of one node, which shrink while `memory_is_short`."""

    def __init__(self, memory_is_short: Callable[[], bool]) -> None:
        self._memory_is_short = memory_is_short
        self.budget_bytes = limits.CLIENT_BYTES_MAX
        self.connections_max = self.budget_bytes // limits.CONNECTION_BYTES
        self.connections = 0
        self.call_bytes = 0
        self.buffered_bytes = 0
        self.large_buffers: dict[Buffer, float] = {}
        """When each buffer above `SMALL_BYTES` last changed, oldest first."""

    def fit_into(self, memory_bytes: int, files_max: int) -> None:
        """Derive the budgets from the limits of the process. The journal needs files too."""
        share = memory_bytes * limits.CLIENT_MEMORY_PERCENT // 100
        self.budget_bytes = min(share, limits.CLIENT_BYTES_MAX)
        self.connections_max = min(self.budget_bytes // limits.CONNECTION_BYTES, files_max * 3 // 4)

    def add_connection(self, host: str, per_host: Counter[str]) -> RateLimited | None:
        """Count a new connection, or return the error if its host or this node is at its limit."""
        if per_host[host] >= limits.CONNECTIONS_PER_ADDRESS_MAX:
            text = f"{limits.CONNECTIONS_PER_ADDRESS_MAX} connections from {host}"
        elif self.connections >= self.connections_max:
            text = f"the {self.connections_max} connections that its memory and open files allow"
        else:
            self.connections += 1
            per_host[host] += 1
            return None
        return RateLimited(
            f"this node already has {text}: close some, or share them (a client needs only one)",
            retry_after_ms=limits.RETRY_AFTER_MS,
        )

    def remove_connection(self, host: str, per_host: Counter[str]) -> None:
        self.connections -= 1
        per_host[host] -= 1
        if not per_host[host]:
            del per_host[host]

    def start_call(self, call: Call, request_bytes: int) -> int:
        """Add a call's estimated size to `call_bytes` and return it, or raise `RateLimited`."""
        size_bytes = _CALL_BYTES + REQUEST_COPIES * request_bytes
        is_poll = getattr(call, "wait_ms", 0) > 0
        if is_poll:
            keys_or_feeds = getattr(call, "keys", getattr(call, "cursors", ()))
            size_bytes += _WATCHED_BYTES * len(keys_or_feeds)
        if self._exceeds(self.call_bytes):  # This applies a smaller budget while memory is short.
            factor = _overdraft_factor(call, request_bytes, is_poll=is_poll)
            if self.call_bytes >= factor * self.budget_bytes:
                raise _exhausted("running and waiting calls")
        # Cap the estimate, so that one huge request does not use up the overdraft of the others.
        size_bytes = min(size_bytes, max(self.budget_bytes // 2, request_bytes))
        self.call_bytes += size_bytes
        return size_bytes

    def make_space(self, size_bytes: int, own_bytes: int = 0) -> None:
        """Disconnect stalled clients until a buffer may grow to a size, or raise `RateLimited`.

        `own_bytes` is the buffer's current share of `buffered_bytes`; only other buffers count. A
        buffer of up to `_MEDIUM_BYTES` gets a second budget, so large ones are rejected first.
        """
        stalled_before = asyncio.get_running_loop().time() - limits.CLIENT_STALL_MS / 1_000
        second_budget_bytes = self.budget_bytes if size_bytes <= _MEDIUM_BYTES else 0
        while self._exceeds(self.buffered_bytes - own_bytes - second_budget_bytes):
            oldest = next(iter(self.large_buffers), None)
            if oldest is None or self.large_buffers[oldest] > stalled_before:
                raise _exhausted("unfinished requests and unread responses")
            oldest.evict()

    def _exceeds(self, used_bytes: int) -> bool:
        return used_bytes >= self.budget_bytes // _SHORT_DIVISOR and (
            used_bytes >= self.budget_bytes or self._memory_is_short()
        )


def _overdraft_factor(call: Call, request_bytes: int, *, is_poll: bool) -> float:
    """Return how far a call may overdraw the budget: 1.5 means up to 150%, and 0 not at all.

    Calls that finish work get the most. Leases, small enqueues and other short calls get less.
    """
    if is_poll:
        return 1.5 if isinstance(call, LeaseCall) else 0
    if type(call) in _NEW_TASKS:
        return 1.5 if request_bytes <= SMALL_BYTES else 0
    return 2 if type(call) in _WORK else 1.5


class Buffer:
    """Counts the bytes of one connection in one direction, beyond `SMALL_BYTES`."""

    __slots__ = ("_disconnect", "_memory", "counted_bytes")

    def __init__(self, memory: ClientMemory, disconnect: Callable[[], None]) -> None:
        self._memory = memory
        self._disconnect: Callable[[], None] | None = disconnect
        self.counted_bytes = 0

    def reserve(self, size_bytes: int) -> None:
        """Hold one message, or raise `RateLimited`. Any size fits unless the budget is used up."""
        if size_bytes > self.counted_bytes + SMALL_BYTES:
            self._memory.make_space(size_bytes, self.counted_bytes)
        self.resize(size_bytes)

    def resize(self, size_bytes: int) -> None:
        """Charge the new size to the budget, without a check. The first `SMALL_BYTES` are free."""
        memory, counted_bytes = self._memory, max(size_bytes - SMALL_BYTES, 0)
        if self._disconnect is not None:  # It is None once the buffer is closed.
            memory.buffered_bytes += counted_bytes - self.counted_bytes
            self.counted_bytes = counted_bytes
            memory.large_buffers.pop(self, None)  # Reinsert it to keep the order of last change.
            if counted_bytes:
                memory.large_buffers[self] = asyncio.get_running_loop().time()

    def evict(self) -> None:
        disconnect = self._disconnect
        self.close()
        if disconnect is not None:
            disconnect()

    def close(self) -> None:
        self.resize(0)
        self._disconnect = None


def truthful(rejection: RateLimited, *, may_have_happened: bool) -> RaftqError:
    """Return a rejection only for a request that has certainly had no effect."""
    if not may_have_happened:
        return rejection
    return CommitTimeout(f"the request may have succeeded; retry with the same ids ({rejection})")


def _exhausted(what: str) -> RateLimited:
    return RateLimited(
        f"{what} fill the memory that this node has for them; retry later, send fewer at a time, "
        "or give the node more memory",
        retry_after_ms=limits.RETRY_AFTER_MS,
    )
