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
from pathlib import Path
from typing import Final, NamedTuple

from raftq.common.cgroups import cgroup_directories
from raftq.common.libc import free_heap_bytes, free_pool_bytes, unused_pool_bytes
from raftq.consensus.background.forked_child import ForkedChild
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
_RESULTS_FLOOR_BYTES: Final = (
    limits.JOURNAL_RESERVE_BYTES + _JOURNAL_MARGIN_BYTES + _WORKERS_SHARE_BYTES // 2
)
"""The history's readable results may take half of the workers' share."""
_HANDOVER_SECONDS: Final = 1.0
_HAND_OVER_AGAIN_SECONDS: Final = 60.0


class DiskWatch:
    """Monitors the free space of the data directory's disk, at most once in `every` seconds.

    A leader whose disk is full transfers leadership, because other nodes may have space. It does so
    at most once a minute, so that leadership does not circulate when all disks are full. `clock` is
    the monotonic clock of the replica's deadlines. `state` returns the state machine, whose next
    snapshot must fit on the disk.
    """

    def __init__(
        self,
        replica: Replica,
        *,
        free_bytes: Callable[[], int],
        clock: Callable[[], float],
        every: float = _CHECK_SECONDS,
        state: Callable[[], Machine] | None = None,
    ) -> None:
        self._free_bytes = free_bytes
        self._replica = replica
        self.clock = clock
        self.every = every
        self.state = state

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

    def spillable_bytes(self) -> int:
        """Return the spare space without what the results of open joins take in a snapshot."""
        return self.spare_bytes() - (0 if self.state is None else self.state().needed_outcome_bytes)

    def results_floor_bytes(self, unwritten_bytes: int) -> int:
        """Return the free space for which the history must remove even readable results.

        It is less than that at which new tasks are rejected, and enough to finish the accepted
        ones. It includes the `unwritten_bytes` of the next snapshot only if they do not fit now:
        the history measures the disk later, when they may already be taking their space.
        """
        self._measure()
        assert self.free_bytes is not None
        fits = self.free_bytes >= _RESULTS_FLOOR_BYTES + unwritten_bytes
        return _RESULTS_FLOOR_BYTES + (0 if fits else unwritten_bytes)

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
"""The part of a limit that counts as used, for requests in flight and for fragmentation. It is
at least a tenth of the limit, and at most a quarter."""
_MAPPED_SHORT_PERCENT: Final = 92
_HISTORY_BYTES: Final = 40 * limits.MIB
_UNTOUCHED_BYTES: Final = 24 * limits.MIB
"""The modules of an idle node that a snapshot does not copy."""
_SLOW_CHECK_SECONDS: Final = 1.0
"""How often the limit and the child processes are read."""
_PRIVATE_KIB: Final = re.compile(rb"^Private_Dirty: +(\d+) kB", re.MULTILINE)
_LINE_BYTES_MAX: Final = 256
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class MemoryWatch:
    """Monitors a node's memory. `used_and_allowed` yields (used, limit) pairs in bytes."""

    def __init__(
        self,
        *,
        clock: Callable[[], float],
        used_and_allowed: Callable[[], Iterator[tuple[int, int]]],
    ) -> None:
        self._clock = clock
        self.used_and_allowed = used_and_allowed
        self._check_at = -1.0
        self._pairs: list[tuple[int, int]] = []
        self._spare_bytes: dict[int, int] = {}

    def is_short(self) -> bool:
        """Return whether new tasks must be rejected."""
        return self.spare_bytes(limits.MEMORY_SHORT_PERCENT) < 0

    def spare_bytes(self, percent: int = limits.MEMORY_FULL_PERCENT) -> int:
        """Return the free memory below a percentage of the nearest limit; it may be negative."""
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + _CHECK_SECONDS
            self._pairs, self._spare_bytes = list(self.used_and_allowed()), {}
        if percent not in self._spare_bytes:
            spare = [allowed * percent // 100 - used for used, allowed in self._pairs]
            self._spare_bytes[percent] = min(spare, default=sys.maxsize)
        return self._spare_bytes[percent]


class _Free(NamedTuple):
    """The bytes that the allocators can reuse."""

    in_heap: int = 0
    in_pools: int = 0
    in_unused_pools: int = 0
    """The part of `in_pools` that a forked child does not touch."""


_NOTHING_FREE: Final = _Free()


class NodeMemory:
    """Measures a node and its children. `system` is the directory with `proc` and `sys`.

    `state` returns the state machine, of which a forked snapshot makes a copy.
    """

    def __init__(
        self,
        *,
        clock: Callable[[], float],
        system: Path = Path("/"),
        state: Callable[[], Machine] | None = None,
    ) -> None:
        self._clock = clock
        self.system = system
        self.state = state

        self._free = _NOTHING_FREE  # This caches `_measure_free` until `_check_heap_at`.
        self._check_heap_at = -1.0
        self._proc = system / "proc"
        self._statm = self._proc / "self/statm"
        self._is_statm_found = False
        self._limit_files = _cgroup_limit_files(system)
        self._allowed = self._children_bytes = 0  # The memory limit and the child processes' use.
        self._slow_check_at = -1.0  # This is when to read those two again; -1 means at once.
        self._resident = self._file_backed = self._data = 0

    def used_and_allowed(self) -> Iterator[tuple[int, int]]:
        """Yield (used, limit) for the address space, the data segment and resident memory.

        The last one includes the copy that the next snapshot will make.
        """
        if self._has_statm():
            yield from self._measure()
            yield self._used_with_copy(), self._allowed

    def used_without_copy(self) -> Iterator[tuple[int, int]]:
        """Yield the same, but count only the copies that are being made now."""
        if self._has_statm():
            yield from self._measure()
            free = self._free_near_limit()
            busy_bytes = self._with_children(len(ForkedChild.running), free.in_unused_pools)
            used_bytes = max(
                busy_bytes + _headroom_bytes(self._allowed) - free.in_unused_pools,
                _use_without_reuse(busy_bytes, self._allowed),
            )
            yield min(used_bytes, self._used_with_copy()), self._allowed

    def may_fork(self) -> bool:
        """Return whether another copy of the state fits. A `ulimit` applies to each process."""
        if not self._has_statm():
            return True
        self._measure()
        unused_bytes = self._free_near_limit().in_unused_pools
        peak_bytes = self._with_children(len(ForkedChild.running) + 1, unused_bytes)
        return peak_bytes + limits.WORKING_ROOM_BYTES <= self._allowed

    def _has_statm(self) -> bool:
        self._is_statm_found = self._is_statm_found or self._statm.exists()
        return self._is_statm_found

    def _measure(self) -> list[tuple[int, int]]:
        """Read the current figures, and return (used, limit) for each `ulimit` that is set."""
        address_space, self._resident, self._file_backed, _, _, data, *_ = [
            int(pages) * _PAGE_BYTES for pages in _read_line(self._statm).split()
        ]
        if (now := self._clock()) >= self._slow_check_at:
            self._slow_check_at = now + _SLOW_CHECK_SECONDS
            texts = [_read_line(path).strip() for path in self._limit_files]
            physical = os.sysconf("SC_PHYS_PAGES") * _PAGE_BYTES
            cgroup_limits = [int(text) for text in texts if text.isdigit()]
            self._allowed = min([physical, *cgroup_limits])
            threshold_bytes = self._allowed * limits.MEMORY_SHORT_PERCENT // 100
            self._children_bytes = self._measure_children(threshold_bytes - self._resident)
        has_grown, self._data = data > self._data, data
        pairs: list[tuple[int, int]] = []
        for used, kind in ((address_space, resource.RLIMIT_AS), (data, resource.RLIMIT_DATA)):
            soft, _ = resource.getrlimit(kind)  # A ulimit is per process, without its children.
            if soft != resource.RLIM_INFINITY:
                pairs.append((self._used_of_ulimit(used, soft, has_grown=has_grown), soft))
        return pairs

    def _used_with_copy(self) -> int:
        free = self._free_near_limit()
        # Unless the unused pools are subtracted, a node that has drained would stay short forever.
        return max(
            self._with_children(1, free.in_pools) - free.in_unused_pools,
            _use_without_reuse(self._with_children(0, 0), self._allowed),
        )

    def _with_children(self, forks: int, untouched_bytes: int) -> int:
        """Return the resident memory with that of the history process and of some forks."""
        if self.state is None:
            return self._resident + self._children_bytes
        if not forks:
            return self._resident + max(self._children_bytes, _HISTORY_BYTES)
        # A forked child changes every reference count, which copies the object's page. Mapped
        # files, idle modules and large buffers (`bulk_bytes`) stay shared.
        shared_bytes = self._file_backed + _UNTOUCHED_BYTES + self.state().bulk_bytes
        copied_bytes = max(self._resident - shared_bytes - untouched_bytes, 0)
        return self._resident + max(self._children_bytes, _HISTORY_BYTES + forks * copied_bytes)

    def _free_near_limit(self) -> _Free:
        """Measuring is slow, so it is skipped unless a copy of every page would not fit."""
        worst_case_bytes = 2 * self._resident + _HISTORY_BYTES
        is_near = 100 * worst_case_bytes > self._allowed * limits.MEMORY_SHORT_PERCENT
        return self._measure_free() if is_near and self.state is not None else _NOTHING_FREE

    def _used_of_ulimit(self, mapped_bytes: int, limit_bytes: int, *, has_grown: bool) -> int:
        """Estimate how much of a limit on mapped memory is used."""
        needed_bytes = mapped_bytes + _headroom_bytes(limit_bytes)
        # Measuring is slow, so it waits for a possible shortage.
        is_near = 100 * needed_bytes > limit_bytes * limits.MEMORY_SHORT_PERCENT
        # A drain frees rows in the heap, but creates objects in the pools. The node must be full
        # while it can still map its working room and a large table.
        full_from_bytes = max(
            limit_bytes * _MAPPED_SHORT_PERCENT // 100, limit_bytes - _HEADROOM_BYTES // 2
        )
        if mapped_bytes > full_from_bytes and has_grown:
            self._check_heap_at = -1.0  # What was free at the last measurement has been used.
        free = self._measure_free() if is_near else _NOTHING_FREE
        # malloc's heap and Python's pools rarely unmap memory. Unless their free memory is
        # subtracted, a node whose queues have drained would reject new tasks forever.
        combined_estimate = needed_bytes - free.in_heap - free.in_pools
        # Neither can use the other's free memory, so only the smaller amount is surely available.
        unavailable_bytes = mapped_bytes - min(free.in_heap, free.in_pools)
        used_bytes = max(combined_estimate, _use_without_reuse(unavailable_bytes, limit_bytes))
        if unavailable_bytes > full_from_bytes:
            return max(used_bytes, limit_bytes * limits.MEMORY_FULL_PERCENT // 100 + 1)
        return used_bytes

    def _measure_free(self) -> _Free:
        """Visit every free block, and cache the result for 50 times as long as that took."""
        if (now := self._clock()) >= self._check_heap_at:
            began_at = time.thread_time()
            self._free = _Free(free_heap_bytes(), free_pool_bytes(), unused_pool_bytes())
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
                    pages = _read_line(f"{self._proc}/{pid}/statm").split()[1]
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


def _read_line(path: Path | str) -> bytes:
    """Read a one-line file of the kernel, with half of the system calls of `Path.read_bytes`."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, _LINE_BYTES_MAX)
    finally:
        os.close(descriptor)


def _headroom_bytes(limit_bytes: int) -> int:
    return max(limit_bytes // 10, min(_HEADROOM_BYTES, limit_bytes // 4))


def _use_without_reuse(unavailable_bytes: int, limit_bytes: int) -> int:
    """Scale an estimate that assumes no reuse of free memory: 92% counts as 85%, and 96% as 93%."""
    excess_bytes = unavailable_bytes - limit_bytes * _MAPPED_SHORT_PERCENT // 100
    scaled_bytes = limit_bytes * limits.MEMORY_SHORT_PERCENT // 100 + 2 * excess_bytes
    return min(scaled_bytes, unavailable_bytes)


def _cgroup_limit_files(system: Path) -> list[Path]:
    """Return the memory limits of this process's cgroup and its ancestors, such as systemd's."""
    root = system / "sys/fs/cgroup"
    paths = [root / "memory.max", root / "memory/memory.limit_in_bytes"]  # In cgroup v2 and v1.
    for directory in cgroup_directories(system, "memory"):
        paths += [directory / "memory.max", directory / "memory.limit_in_bytes"]
    return [path for path in dict.fromkeys(paths) if path.exists()]
