"""Monitor a node's disk and memory, so that enqueues are rejected before either runs out.

The remainder is reserved for acks, votes and snapshots.
"""

import asyncio
import logging
import os
import resource
import sys
from collections.abc import Callable, Coroutine, Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, Protocol

from raftq.core.machine import Machine
from raftq.protocol import limits

_log = logging.getLogger(__name__)

_CHECK_SECONDS: Final = 0.05
"""Short enough that clients cannot write more than a small part of a reserve between checks."""
_JOURNAL_MARGIN_BYTES: Final = 16 * limits.MIB
"""What the journal may grow by before a snapshot starts."""
_WORKERS_SHARE_BYTES: Final = 128 * limits.MIB
"""What remains for workers when new tasks are rejected, in addition to the space for a snapshot."""
_HANDOVER_SECONDS: Final = 1.0
_HAND_OVER_AGAIN_SECONDS: Final = 60.0


class TransferableLeadership(Protocol):
    """The part of the replica that `DiskWatch` needs."""

    @property
    def is_leader(self) -> bool: ...
    def transfer_leadership(self, deadline: float) -> Coroutine[Any, Any, bool]: ...


class DiskWatch:
    """Monitors the free space of the data directory's disk, at most once in `every` seconds.

    A leader whose disk is full transfers leadership, because other nodes may have space. It does so
    at most once a minute, so that leadership does not circulate when all disks are full. `clock` is
    the monotonic clock of the replica's deadlines. `state` returns the state machine, whose next
    snapshot must fit on the disk.
    """

    def __init__(
        self,
        free_bytes: Callable[[], int],
        replica: TransferableLeadership,
        clock: Callable[[], float],
        every: float = _CHECK_SECONDS,
        state: Callable[[], Machine] | None = None,
    ) -> None:
        self._free_bytes = free_bytes
        self._replica = replica
        self._clock = clock
        self._every = every
        self._check_at = -1.0
        self._hand_over_at = -1.0
        self._state = state
        self._is_full = False
        self._spare_bytes = 0
        self.free_bytes: int | None = None
        """The most recent measurement."""
        self._handover: asyncio.Task[None] | None = None

    def is_full(self) -> bool:
        """Return whether new tasks must be rejected, and start a handover if so."""
        now = self._measure()
        if self._is_full and self._replica.is_leader and now >= self._hand_over_at:
            self._hand_over_at = now + _HAND_OVER_AGAIN_SECONDS
            self._handover = asyncio.get_running_loop().create_task(self._hand_over())
        return self._is_full

    def spare_bytes(self) -> int:
        """Return the free space beyond what the journal and compaction need; it may be negative."""
        self._measure()
        return self._spare_bytes

    def _measure(self) -> float:
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + self._every
            self.free_bytes = self._free_bytes()
            usable_bytes = self.free_bytes - limits.JOURNAL_RESERVE_BYTES - _JOURNAL_MARGIN_BYTES
            machine = None if self._state is None else self._state()
            snapshot_bytes = 0 if machine is None else machine.snapshot_bytes
            self._is_full = (
                self.free_bytes < limits.DISK_RESERVE_BYTES
                or usable_bytes - snapshot_bytes < _WORKERS_SHARE_BYTES
            )
            # Payloads do not count here: workers remove them from the next snapshot.
            self._spare_bytes = usable_bytes - (0 if machine is None else machine.retained_bytes)
        return now

    async def _hand_over(self) -> None:
        try:
            another = await self._replica.transfer_leadership(self._clock() + _HANDOVER_SECONDS)
        except Exception:  # An error here must not prevent the node from stopping.
            _log.exception("handover_failed")
        else:
            _log.warning("disk_full", extra={"another_leads": another})

    async def stop(self) -> None:
        """Wait for a leadership transfer in progress."""
        if self._handover is not None:
            await self._handover


_SHARE_MAX: Final = 0.85
"""Enqueues are rejected above this share of the limit. The rest is for acks and snapshots."""
_WORKERS_SHARE_MAX: Final = 0.92
"""Above this share, the writes of workers are rejected too; see `raftq.server.reserve`."""
_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_OWN_CGROUPS: Final = Path("/proc/self/cgroup")
_STATM: Final = Path("/proc/self/statm")
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class MemoryWatch:
    """Monitors a node's memory. `used_and_allowed` yields (used, limit) pairs in bytes."""

    def __init__(
        self,
        clock: Callable[[], float],
        used_and_allowed: Callable[[], Iterator[tuple[int, int]]] | None = None,
    ) -> None:
        self._clock = clock
        self._used_and_allowed = used_and_allowed or _process_memory
        self._check_at = -1.0
        self._is_short = False
        self._spare_bytes = sys.maxsize

    def is_short(self) -> bool:
        """Return whether new tasks must be rejected."""
        self._measure()
        return self._is_short

    def spare_bytes(self) -> int:
        """Return the memory that the writes of workers may still use; it may be negative."""
        self._measure()
        return self._spare_bytes

    def _measure(self) -> None:
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + _CHECK_SECONDS
            pairs = list(self._used_and_allowed())
            self._is_short = any(used > _SHARE_MAX * allowed for used, allowed in pairs)
            spare = (int(_WORKERS_SHARE_MAX * allowed) - used for used, allowed in pairs)
            self._spare_bytes = min(spare, default=sys.maxsize)


def _process_memory() -> Iterator[tuple[int, int]]:
    """Yield (used, limit) for each limit on address space, data segment and resident memory."""
    if not _STATM.exists():
        return
    address_space, resident, _, _, _, data, *_ = (
        int(pages) * _PAGE_BYTES for pages in _STATM.read_text().split()
    )
    for used, kind in ((address_space, resource.RLIMIT_AS), (data, resource.RLIMIT_DATA)):
        soft, _ = resource.getrlimit(kind)
        if soft != resource.RLIM_INFINITY:
            yield used, soft
    yield resident, os.sysconf("SC_PHYS_PAGES") * _PAGE_BYTES
    for path in _cgroup_limit_files():
        if (text := path.read_text().strip()).isdecimal():
            yield resident, int(text)


@cache
def _cgroup_limit_files() -> list[Path]:
    """Return the memory limits of this process's cgroup and its ancestors, such as systemd's."""
    paths = [_CGROUP_ROOT / "memory.max", _CGROUP_ROOT / "memory/memory.limit_in_bytes"]
    for line in _OWN_CGROUPS.read_text().splitlines() if _OWN_CGROUPS.exists() else ():
        if line.startswith("0::/"):
            own = Path(line.removeprefix("0::/"))
            paths += [_CGROUP_ROOT / each / "memory.max" for each in (own, *own.parents)]
    return [path for path in dict.fromkeys(paths) if path.exists()]
