"""Monitor a node's disk and memory, so that enqueues are rejected before either runs out.

The remainder is reserved for acks, votes and snapshots.
"""

import asyncio
import logging
import os
import re
import resource
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftq.common.cgroups import cgroup_directories
from raftq.common.libc import free_heap_bytes, free_pool_bytes
from raftq.consensus.contract import Replica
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


@dataclass(eq=False, repr=False)
class DiskWatch:
    """Monitors the free space of the data directory's disk, at most once in `every` seconds.

    A leader whose disk is full transfers leadership, because other nodes may have space. It does so
    at most once a minute, so that leadership does not circulate when all disks are full. `clock` is
    the monotonic clock of the replica's deadlines. `state` returns the state machine, whose next
    snapshot must fit on the disk.
    """

    _free_bytes: Callable[[], int]
    _replica: Replica
    clock: Callable[[], float]
    every: float = _CHECK_SECONDS
    state: Callable[[], Machine] | None = None

    def __post_init__(self) -> None:
        self._check_at = -1.0  # This is when to measure the disk next; -1 means at once.
        self._hand_over_at = -1.0  # A leader with a full disk may transfer leadership from then on.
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
        now = self.clock()
        if now >= self._check_at:
            self._check_at = now + self.every
            self.free_bytes = self._free_bytes()
            usable_bytes = self.free_bytes - limits.JOURNAL_RESERVE_BYTES - _JOURNAL_MARGIN_BYTES
            machine = None if self.state is None else self.state()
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
            another = await self._replica.transfer_leadership(self.clock() + _HANDOVER_SECONDS)
        except Exception:  # An error here must not prevent the node from stopping.
            _log.exception("handover_failed")
        else:
            _log.warning("disk_full", extra={"another_leads": another})

    async def stop(self) -> None:
        """Wait for a leadership transfer in progress."""
        if self._handover is not None:
            await self._handover


_HEADROOM_BYTES: Final = 64 * limits.MIB
"""The part of a `ulimit` that counts as used, for requests in flight and for fragmentation. It is
at least a tenth of the limit, and at most a quarter."""
_MAPPED_SHORT_PERCENT: Final = 92
_HISTORY_BYTES: Final = 40 * limits.MIB
_UNTOUCHED_BYTES: Final = 24 * limits.MIB
"""The modules of an idle node that a snapshot does not copy."""
_SLOW_CHECK_SECONDS: Final = 1.0
"""How often the limit and the child processes are read."""
_PRIVATE_KIB: Final = re.compile(rb"^Private_Dirty: +(\d+) kB", re.MULTILINE)
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


@dataclass(eq=False, repr=False)
class MemoryWatch:
    """Monitors a node's memory. `used_and_allowed` yields (used, limit) pairs in bytes."""

    _clock: Callable[[], float]
    used_and_allowed: Callable[[], Iterator[tuple[int, int]]]

    def __post_init__(self) -> None:
        self._check_at = -1.0
        self._pairs: list[tuple[int, int]] = []
        self._spare_bytes: dict[int, int] = {}

    def is_short(self) -> bool:
        """Return whether new tasks must be rejected."""
        return self.spare_bytes(limits.MEMORY_SHORT_PERCENT) < 0

    def spare_bytes(self, percent: int = limits.MEMORY_FLOOR_PERCENT) -> int:
        """Return the free memory below a percentage of the nearest limit; it may be negative."""
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + _CHECK_SECONDS
            self._pairs, self._spare_bytes = list(self.used_and_allowed()), {}
        if percent not in self._spare_bytes:
            spare = [allowed * percent // 100 - used for used, allowed in self._pairs]
            self._spare_bytes[percent] = min(spare, default=sys.maxsize)
        return self._spare_bytes[percent]


@dataclass(eq=False, repr=False)
class NodeMemory:
    """Measures a node and its children. `system` is the directory with `proc` and `sys`.

    `state` returns the state machine, whose next snapshot must fit into memory.
    """

    _clock: Callable[[], float]
    system: Path = Path("/")
    state: Callable[[], Machine] | None = None

    def __post_init__(self) -> None:
        self._free = (0, 0)  # This caches `_free_heap_and_pools` until `_check_heap_at`.
        self._check_heap_at = -1.0
        self._proc = self.system / "proc"
        self._statm = self._proc / "self/statm"
        self._limit_files = _cgroup_limit_files(self.system)
        self._allowed = self._children_bytes = 0  # The memory limit and the child processes' use.
        self._slow_check_at = -1.0  # This is when to read those two again; -1 means at once.

    def used_and_allowed(self) -> Iterator[tuple[int, int]]:
        """Yield (used, limit) for the address space, the data segment and resident memory."""
        if not self._statm.exists():
            return
        address_space, resident, file_backed, _, _, data, *_ = (
            int(pages) * _PAGE_BYTES for pages in self._statm.read_bytes().split()
        )
        for used, kind in ((address_space, resource.RLIMIT_AS), (data, resource.RLIMIT_DATA)):
            soft, _ = resource.getrlimit(kind)  # A ulimit is per process, without its children.
            if soft != resource.RLIM_INFINITY:
                yield self._used_of_ulimit(used, soft), soft
        if (now := self._clock()) >= self._slow_check_at:
            self._slow_check_at = now + _SLOW_CHECK_SECONDS
            texts = [path.read_text().strip() for path in self._limit_files]
            physical = os.sysconf("SC_PHYS_PAGES") * _PAGE_BYTES
            cgroup_limits = [int(text) for text in texts if text.isdecimal()]
            self._allowed = min([physical, *cgroup_limits])
            threshold_bytes = self._allowed * limits.MEMORY_SHORT_PERCENT // 100
            self._children_bytes = self._measure_children(threshold_bytes - resident)
        expected_bytes = self._expected_children_bytes(resident, file_backed)
        yield resident + max(self._children_bytes, expected_bytes), self._allowed

    def _expected_children_bytes(self, resident: int, file_backed: int) -> int:
        """Estimate the memory that the processes for the history and a snapshot will need."""
        if self.state is None:
            return 0
        # The forked snapshot process touches every reference count, which copies the object's page.
        # Mapped files, idle modules and large buffers (`bulk_bytes`) stay shared.
        copied_bytes = resident - file_backed - _UNTOUCHED_BYTES - self.state().bulk_bytes
        worst_case_bytes = 2 * resident + _HISTORY_BYTES  # The child copies every page.
        if worst_case_bytes > self._allowed * limits.MEMORY_SHORT_PERCENT // 100:
            _, free_in_pools = self._free_heap_and_pools()  # Slow, so only near the limit.
            copied_bytes -= free_in_pools
        return _HISTORY_BYTES + max(copied_bytes, 0)

    def _used_of_ulimit(self, mapped_bytes: int, limit_bytes: int) -> int:
        """Return how much of a limit on mapped memory is used: the larger of two estimates."""
        shortage_bytes = limit_bytes * limits.MEMORY_SHORT_PERCENT // 100
        headroom_bytes = max(limit_bytes // 10, min(_HEADROOM_BYTES, limit_bytes // 4))
        needed_bytes = mapped_bytes + headroom_bytes
        free_in_heap = free_in_pools = 0
        if needed_bytes > shortage_bytes:  # Measuring is slow, so it waits for a possible shortage.
            free_in_heap, free_in_pools = self._free_heap_and_pools()

        # malloc's heap and Python's pools rarely unmap memory. Unless their free memory is
        # subtracted, a node whose queues have drained would reject new tasks forever.
        combined_estimate = needed_bytes - free_in_heap - free_in_pools

        # Neither can use the other's free memory, so only the smaller amount is surely available.
        unavailable_bytes = mapped_bytes - min(free_in_heap, free_in_pools)
        # This estimate should signal a shortage at 92%, not 85%: map 92% to 85%, and 96% to 93%.
        excess_bytes = unavailable_bytes - limit_bytes * _MAPPED_SHORT_PERCENT // 100
        single_allocator_estimate = shortage_bytes + 2 * excess_bytes
        return max(combined_estimate, single_allocator_estimate)

    def _free_heap_and_pools(self) -> tuple[int, int]:
        """Return the free bytes in malloc's heap and in Python's object pools.

        Measuring visits every free block, so the result is cached for 50 times as long as it took.
        """
        if (now := self._clock()) >= self._check_heap_at:
            began_at = time.thread_time()
            self._free = free_heap_bytes(), free_pool_bytes()
            self._check_heap_at = now + 50 * (time.thread_time() - began_at)
        return self._free

    def _measure_children(self, spare_bytes: float) -> int:
        """Return the child processes' RSS if it fits easily, or else their exact private memory.

        RSS also counts shared pages, but walking the page tables instead takes 20 ms per GiB.
        """
        resident_bytes: dict[str, int] = {}
        with suppress(OSError):  # The event loop's thread starts all children.
            for pid in (self._proc / "thread-self/children").read_text().split():
                with suppress(OSError):  # The child has exited.
                    pages = (self._proc / pid / "statm").read_text().split()[1]
                    resident_bytes[pid] = int(pages) * _PAGE_BYTES
        if (upper_bound := sum(resident_bytes.values())) <= spare_bytes / 2:
            return upper_bound
        return sum(map(self._private_bytes, resident_bytes))

    def _private_bytes(self, pid: str) -> int:
        """Return what a child adds to the node's memory. A forked one shares most of its pages."""
        for name in ("smaps_rollup", "smaps"):
            with suppress(OSError):  # The child has exited, or the kernel lacks the summary.
                sizes = _PRIVATE_KIB.findall((self._proc / pid / name).read_bytes())
                return sum(map(int, sizes)) * limits.KIB
        return 0


def _cgroup_limit_files(system: Path) -> list[Path]:
    """Return the memory limits of this process's cgroup and its ancestors, such as systemd's."""
    root = system / "sys/fs/cgroup"
    paths = [root / "memory.max", root / "memory/memory.limit_in_bytes"]  # In cgroup v2 and v1.
    for directory in cgroup_directories(system, "memory"):
        paths += [directory / "memory.max", directory / "memory.limit_in_bytes"]
    return [path for path in dict.fromkeys(paths) if path.exists()]
