"""Simulates the forked child that writes a snapshot.

The fault model is:

- The child sees the state machine **as of the fork**, and runs concurrently with the node.
- It can be **stopped at any step**, by the node or by a fault, leaving a partial write.
- When the node is **killed**, the child may survive as an orphan and finish its file while the next
  node process is running. A power loss always ends it.
"""

import copy
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from raftq.protocol.errors import CorruptRecord
from raftq.protocol.versions import SNAPSHOT_FORMAT_VERSION
from raftq.selftest.simulation.environment.disk import ProcessFiles, SimDisk
from raftq.selftest.simulation.environment.event_loop import ProcessKilled
from raftq.storage.record_chain import Chunk
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore


class _Child:
    is_alive = True
    spent = 0.0
    """Ignored, because the child blocks only itself."""


class ForkingStore(SnapshotStore):
    """A snapshot store that captures the state at the fork instead of writing it."""

    at_fork: tuple[SnapshotMeta, list[Chunk], int] | None = None

    def write(
        self, meta: SnapshotMeta, chunks: Iterable[Chunk], version: int = SNAPSHOT_FORMAT_VERSION
    ) -> None:
        self.at_fork = (meta, list(chunks), version)


class SimBackground:
    """A `Background` that writes snapshots in a simulated child, in `seconds` on average."""

    def __init__(self, disk: SimDisk, store: ForkingStore, seconds: float) -> None:
        self._disk = disk
        self._store = store
        self._seconds = seconds
        self._child: _Child | None = None
        self._outcome: bool | None = False
        self._damage: CorruptRecord | None = None
        self._write: Callable[[], None] = lambda: None
        self.precondition: Callable[[Callable[[], None]], None] = lambda then: then()
        """What must complete before a child writes."""

    def start(self, job: Callable[[], None], keep: Collection[int]) -> None:
        """Fork. The child reads the whole state immediately."""
        self._damage = None
        try:
            job()
        except CorruptRecord as error:
            self._damage = error
            return
        child = self._child = _Child()
        self._outcome, self._write = None, lambda: None
        self.precondition(lambda: self._release(child) if child.is_alive else None)

    def _release(self, child: _Child) -> None:
        assert self._store.at_fork is not None
        written = self._store.at_fork
        files = ProcessFiles(self._disk, child)
        store = copy.copy(self._store)
        vars(store)["_files"] = files
        self._write = lambda: files.in_background(lambda: SnapshotStore.write(store, *written))
        inner = self._disk.files
        duration = self._disk.random.expovariate(1 / self._seconds) * self._disk.slowness
        self._disk.world.after(
            duration, lambda: self._finish(child) if self._disk.files is inner else None
        )

    def poll(self) -> bool | None:
        if self._damage is not None:
            raise self._damage
        return self._outcome

    def stop(self) -> None:
        """Kill the child after a random number of steps."""
        child = self._child
        if child is None or not child.is_alive:
            return
        chunks = self._store.at_fork[1] if self._store.at_fork else []
        size = sum(len(c) if isinstance(c, bytes) else len(c.body) for c in chunks)
        steps = self._disk.random.randint(0, size + 1_500)
        files = self._disk.files
        before, on_power_cut = files.steps_max, self._disk.on_power_cut
        self._disk.on_power_cut = lambda: None
        self._disk.cut_in(steps)
        self._finish(child)
        files.steps_max, self._disk.on_power_cut = before, on_power_cut
        self._outcome = False

    def node_was_killed(self) -> None:
        """Decide randomly whether the child survives as an orphan."""
        if self._disk.random.random() < 0.5:
            self.stop()

    def _finish(self, child: _Child) -> None:
        if not child.is_alive:
            return
        succeeded = False
        with suppress(ProcessKilled, Exception):
            self._write()
            succeeded = True
        child.is_alive = False
        if child is self._child:
            self._outcome = succeeded
