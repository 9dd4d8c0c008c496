"""A full disk and memory that is nearly used up are noticed in time."""

import platform
import resource
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from tests.support.asyncs import asynchronous

from raftq.common.libc import free_heap_bytes, free_pool_bytes
from raftq.consensus.background.forked_child import ForkedChild
from raftq.node import resource_watch
from raftq.node.resource_watch import DiskWatch, MemoryWatch, NodeMemory
from raftq.protocol import limits


class Node:
    """A node with a clock, a disk and a role."""

    def __init__(self, *, is_leader: bool = True) -> None:
        self.now = 100.0
        self.free = 0
        self.checks = 0
        self.fails = False
        self.is_leader = is_leader
        self.handovers: list[float] = []
        self.watch = DiskWatch(self, free_bytes=self.free_bytes, clock=lambda: self.now)

    def free_bytes(self) -> int:
        self.checks += 1
        return self.free

    async def transfer_leadership(self, deadline: float) -> bool:
        self.handovers.append(deadline)
        if self.fails:
            raise RuntimeError("cannot hand over")
        self.is_leader = False
        return True

    async def is_full(self) -> bool:
        """Check the disk and wait for any leadership transfer."""
        is_full = self.watch.is_full()
        await self.watch.stop()
        return is_full


@asynchronous
async def test_below_the_reserve_the_disk_is_full_and_the_leader_hands_over() -> None:
    node = Node()
    assert await node.is_full()
    assert node.handovers == [node.now + 1.0]


@asynchronous
async def test_disk_with_the_reserve_is_not_full() -> None:
    node = Node()
    node.free = limits.DISK_RESERVE_BYTES
    assert not await node.is_full() and not node.handovers


@asynchronous
async def test_a_follower_has_nothing_to_hand_over() -> None:
    node = Node(is_leader=False)
    assert await node.is_full() and not node.handovers


@asynchronous
async def test_disk_checks_are_rate_limited() -> None:
    node = Node()
    for _ in range(3):
        await node.is_full()
    assert node.checks == 1
    node.now += 2.0
    node.free = limits.DISK_RESERVE_BYTES
    assert not await node.is_full()


@asynchronous
async def test_reelected_leader_does_not_transfer_again_for_a_minute() -> None:
    node = Node()
    await node.is_full()
    for _ in range(29):
        node.now, node.is_leader = node.now + 2.0, True
        assert await node.is_full()
    assert len(node.handovers) == 1
    node.now += 2.0
    await node.is_full()
    assert len(node.handovers) == 2


@asynchronous
async def test_failed_transfer_is_not_propagated() -> None:
    node = Node()
    node.fails = True
    assert await node.is_full() and len(node.handovers) == 1


def watching(used_and_allowed):
    return MemoryWatch(clock=float, used_and_allowed=used_and_allowed)


def test_enqueues_are_rejected_above_85_percent_of_any_memory_limit() -> None:
    now, used = [0.0], [86]
    watch = MemoryWatch(
        clock=lambda: now[0], used_and_allowed=lambda: iter([(1, 1_000), (used[0], 100)])
    )
    assert watch.is_short()
    used[0] = 84
    assert watch.is_short(), "checks are rate limited"
    now[0] = 1.0
    assert not watch.is_short()


@pytest.mark.parametrize(
    ("membership", "limit_file"),
    [("0::/a/b", "a/memory.max"), ("4:memory:/a/b", "memory/a/b/memory.limit_in_bytes")],
)
def test_children_count_against_the_limit_of_a_cgroup(tmp_path, membership, limit_file) -> None:
    for name, text in {
        "proc/self/cgroup": membership,
        "proc/self/statm": "1 1 0 0 0 1 0",
        "proc/thread-self/children": "7 8 9 ",  # The last one has exited.
        "proc/7/statm": "1 50000 0 0 0 1 0",
        "proc/8/statm": "1 50000 0 0 0 1 0",
        "proc/7/smaps_rollup": "Rss: 900000 kB\nPrivate_Dirty:   51200 kB\n",
        "proc/8/smaps": "Private_Dirty: 20480 kB\nPrivate_Dirty: 20480 kB\n",
        f"sys/fs/cgroup/{limit_file}": str(100 * limits.MIB),
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    now = [0.0]
    watch = MemoryWatch(
        clock=lambda: now[0],
        used_and_allowed=NodeMemory(clock=lambda: now[0], system=tmp_path).used_and_allowed,
    )
    assert watch.is_short() and watch.spare_bytes() > 0
    (tmp_path / "proc/8/smaps").unlink()
    now[0] += 1
    assert not watch.is_short()


@pytest.mark.only_if(Path("/proc/thread-self/children").exists(), reason="it needs Linux")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_real_child_counts_without_the_memory_that_it_shares(tmp_path) -> None:
    (tmp_path / "proc").symlink_to("/proc")
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/memory.max").write_text("1")

    def used_mib() -> float:
        return [*NodeMemory(clock=float, system=tmp_path).used_and_allowed()][-1][0] / limits.MIB

    shared = b"x" * (64 * limits.MIB)
    before, forked = used_mib(), ForkedChild()
    program = f"data = b'x' * {len(shared)}; print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as child:
        child.stdout.readline()
        forked.start(signal.pause)
        try:
            assert 50 < used_mib() - before < 120
        finally:
            forked.stop()
            child.kill()


def test_a_process_without_a_limit_is_never_short() -> None:
    assert not MemoryWatch(clock=lambda: 0.0, used_and_allowed=lambda: iter(())).is_short()


def test_this_process_is_measured() -> None:
    assert not watching(NodeMemory(clock=float).used_and_allowed).is_short()


@asynchronous
async def test_the_disk_keeps_free_space_for_a_snapshot_of_the_state() -> None:
    node, gib = Node(), 1_024 * limits.MIB
    state = MagicMock(snapshot_bytes=2 * gib, retained_bytes=gib)
    watch = DiskWatch(
        node, free_bytes=node.free_bytes, clock=lambda: node.now, every=0, state=lambda: state
    )
    node.free = 3 * gib
    assert not watch.is_full()
    node.free = 2 * gib
    assert watch.spare_bytes() > 0 and not node.handovers
    assert watch.is_full()
    node.free = gib
    assert watch.spare_bytes() < 0
    await watch.stop()


def test_workers_have_memory_left_when_new_tasks_are_rejected() -> None:
    short, used_up = (watching(lambda n=n: iter([(n, 100)])) for n in (86, 97))
    assert short.is_short() and short.spare_bytes() > 0
    assert used_up.spare_bytes() < 0


def is_short(system, used_mib, state=None):
    return memory_watch(system, used_mib, state).is_short()


def memory_watch(system, used_mib, state=None):
    """Measure a process that has mapped and touched some memory."""
    pages = used_mib * limits.MIB // resource.getpagesize()
    (system / "proc/self").mkdir(parents=True, exist_ok=True)
    (system / "proc/self/statm").write_text(f"{pages} {pages} 0 0 0 {pages} 0")
    return watching(NodeMemory(clock=float, system=system, state=state).used_and_allowed)


@pytest.mark.parametrize(
    ("mapped", "heap", "pools", "expected"),
    [
        (59, 0, 0, False),
        (61, 0, 0, True),
        (85, 50, 0, False),
        (85, 0, 50, False),
        (95, 50, 0, True),
    ],
)
def test_reusable_memory_does_not_count_unless_little_can_be_mapped(
    tmp_path, monkeypatch, mapped, heap, pools, expected
):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (100 * limits.MIB,) * 2)
    monkeypatch.setattr(resource_watch, "free_heap_bytes", lambda: heap * limits.MIB)
    monkeypatch.setattr(resource_watch, "free_pool_bytes", lambda: pools * limits.MIB)
    assert is_short(tmp_path, mapped) is expected


@pytest.mark.parametrize(
    ("limit", "mapped", "pools", "is_full"),
    [(256, 230, 0, False), (256, 238, 0, True), (256, 238, 30, False), (1_024, 960, 0, False)],
)
def test_a_node_with_only_free_heap_is_full_while_it_can_still_map_its_room(
    tmp_path, monkeypatch, limit, mapped, pools, is_full
):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit * limits.MIB,) * 2)
    monkeypatch.setattr(resource_watch, "free_heap_bytes", lambda: limit * limits.MIB // 2)
    monkeypatch.setattr(resource_watch, "free_pool_bytes", lambda: pools * limits.MIB)
    assert (memory_watch(tmp_path, mapped).spare_bytes() < 0) is is_full


def test_free_memory_is_measured_again_when_a_node_maps_more_near_its_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256 * limits.MIB,) * 2)
    monkeypatch.setattr(resource_watch, "free_heap_bytes", lambda: 100 * limits.MIB)
    monkeypatch.setattr(resource_watch, "free_pool_bytes", lambda: 20 * limits.MIB)
    watch = memory_watch(tmp_path, 238)
    assert watch.spare_bytes() > 0
    monkeypatch.setattr(resource_watch, "free_pool_bytes", int)
    memory_watch(tmp_path, 239)
    assert watching(watch.used_and_allowed).spare_bytes() < 0


@pytest.mark.parametrize(("bulk_mib", "expected"), [(0, True), (200, False)])
def test_a_cgroup_must_fit_what_a_snapshot_copies(tmp_path, monkeypatch, bulk_mib, expected):
    monkeypatch.setattr(resource_watch, "free_pool_bytes", int)
    monkeypatch.setattr(resource_watch, "unused_pool_bytes", int)
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/memory.max").write_text(str(512 * limits.MIB))
    assert is_short(tmp_path, 280, lambda: MagicMock(bulk_bytes=bulk_mib * limits.MIB)) is expected


def container(system, monkeypatch, resident_mib, unused_mib=0):
    """Return the measurements of a node with a limit of 512 MiB, whose state is all objects."""
    for name in ("free_pool_bytes", "unused_pool_bytes"):
        monkeypatch.setattr(resource_watch, name, lambda: unused_mib * limits.MIB)
    monkeypatch.setattr(ForkedChild, "running", set())
    pages = resident_mib * limits.MIB // resource.getpagesize()
    for name, text in {
        "proc/self/statm": f"{pages} {pages} 0 0 0 {pages} 0",
        "sys/fs/cgroup/memory.max": str(512 * limits.MIB),
    }.items():
        (system / name).parent.mkdir(parents=True)
        (system / name).write_text(text)
    return NodeMemory(clock=float, system=system, state=lambda: MagicMock(bulk_bytes=0))


@pytest.mark.parametrize(
    ("resident_mib", "unused_mib", "is_short", "may_fork", "has_memory_for_work"),
    [
        (200, 0, False, True, True),
        (230, 0, True, True, True),
        (340, 0, True, False, True),
        (400, 0, True, False, False),
        (380, 300, False, True, True),  # It has drained, and Python has kept the memory.
        (470, 390, True, False, False),
    ],
)
def test_the_copy_of_a_snapshot_stops_new_tasks_but_not_accepted_ones(
    tmp_path, monkeypatch, resident_mib, unused_mib, is_short, may_fork, has_memory_for_work
):
    usage = container(tmp_path, monkeypatch, resident_mib, unused_mib)
    assert watching(usage.used_and_allowed).is_short() is is_short
    assert usage.may_fork() is may_fork
    assert (watching(usage.used_without_copy).spare_bytes() > 0) is has_memory_for_work


def test_a_running_fork_takes_its_memory_from_accepted_work_and_from_a_second_fork(
    tmp_path, monkeypatch
):
    usage = container(tmp_path, monkeypatch, 240)
    assert usage.may_fork() and watching(usage.used_without_copy).spare_bytes() > 0
    ForkedChild.running.add(1)
    assert not usage.may_fork() and watching(usage.used_without_copy).spare_bytes() < 0


@pytest.mark.only_if(platform.libc_ver() >= ("glibc", "2.33"), reason="it needs mallinfo2")
@pytest.mark.parametrize(
    ("size_bytes", "measure"), [(300, free_pool_bytes), (3_000, free_heap_bytes)]
)
def test_the_allocators_report_the_gaps_between_objects(size_bytes, measure):
    objects = [bytes(size_bytes) for _ in range(10_000)]
    before = measure()
    del objects[::2]
    assert measure() - before > 4_000 * size_bytes


def test_limit_of_another_cgroup_named_memory_is_ignored(tmp_path) -> None:
    """In cgroup v2, the directory of v1's controller is an ordinary group."""
    for name, text in {
        "proc/self/cgroup": "0::/node",
        "proc/self/statm": "1 1 0 0 0 1 0",
        "sys/fs/cgroup/node/memory.max": str(100 * limits.MIB),
        "sys/fs/cgroup/memory/memory.max": str(limits.MIB),
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    *_, (_, allowed_bytes) = NodeMemory(clock=lambda: 0.0, system=tmp_path).used_and_allowed()
    assert allowed_bytes == 100 * limits.MIB


@pytest.mark.parametrize("snapshot_mib", [0, 40, 2_000])
def test_results_are_removed_after_tasks_are_rejected_and_before_a_drain_stalls(snapshot_mib):
    node, size_bytes = Node(is_leader=False), snapshot_mib * limits.MIB
    state = SimpleNamespace(snapshot_bytes=size_bytes, retained_bytes=size_bytes)
    watch = DiskWatch(
        node, free_bytes=node.free_bytes, clock=lambda: node.now, every=0, state=lambda: state
    )

    node.free = floor = watch.results_floor_bytes(size_bytes)
    assert watch.spare_bytes() > 32 * limits.RESULT_BYTES_MAX
    node.free = floor + 32 * limits.MIB
    assert watch.is_full()
    before_snapshot = watch.results_floor_bytes(size_bytes)
    node.free -= size_bytes
    assert max(before_snapshot, watch.results_floor_bytes(0)) < node.free
