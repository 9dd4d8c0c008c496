"""A simulated host that runs one node, with the production stack on simulated I/O."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from raftq.common.uuid7 import Uuid7
from raftq.consensus.guards.elector import ElectionTimes
from raftq.consensus.peers.tcp_links import TcpLinks
from raftq.consensus.replica.config import Disk, Environment, ReplicaConfig
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.core.state.effects import Applied
from raftq.node.listeners import Server
from raftq.node.resource_watch import DiskWatch
from raftq.node.status import cluster_status
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord, StorageError
from raftq.selftest.memory_files import Kept
from raftq.selftest.memory_spill import SimSpillFiles
from raftq.selftest.simulation.environment.disk import DiskUser, ProcessFiles, SimDisk, SimOffload
from raftq.selftest.simulation.environment.event_loop import (
    SimClock,
    SimProcess,
    World,
    new_process,
)
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.environment.history_process import HISTORY_CONFIG, SimHistory
from raftq.selftest.simulation.environment.network import HostNetwork, SimNetwork
from raftq.selftest.simulation.environment.snapshot_child import ForkingStore, SimBackground
from raftq.server.admission.reserve import Reserve
from raftq.storage.data_dir import (
    IDENTITY_NAME,
    JOURNAL_NAME,
    SNAPSHOTS_NAME,
    SPILL_NAME,
    DataDir,
    new_identity,
    no_identity,
    open_identity,
    store_identity,
)
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.files import temporary_path
from raftq.storage.journal import Journal
from raftq.storage.vote import VoteFile

NATIVE_PORT: Final = 7601

PEER_PORT: Final = 7621

_NO_LOCK: Final = -1

_STOP_SECONDS: Final = 2.0
"""After a failed sync, a node must stop within this virtual time."""
CLOCK_DRIFT: Final = 0.02
"""How much faster or slower than real time a node's monotonic clock may run."""


@dataclass(frozen=True, slots=True)
class NodeSettings:
    election_timeout: float = 0.4
    heartbeat: float = 0.08
    snapshot_entries: int = 5_000
    segment_bytes: int = 64 * 1024
    snapshot_seconds: float = 0.05
    drain_seconds: float = 5.0
    has_history: bool = False


class ReplicaWatcher(Protocol):
    """Callbacks around each applied entry and after each tick of a replica."""

    def after_tick(self) -> None: ...
    def notice_snapshot(self) -> None: ...
    def after_entry(self, index: int, entry: bytes, applied: Applied) -> None: ...


class ObservedReplica(RaftReplica):
    watcher: ReplicaWatcher | None = None

    def _follow_leadership(self) -> None:
        super()._follow_leadership()
        if self.watcher is not None:
            self.watcher.after_tick()

    def _commit_and_apply(self) -> None:
        super()._commit_and_apply()
        if self.watcher is not None:
            self.watcher.after_tick()

    def on_entry(self, index: int, entry: bytes) -> Applied:
        watcher = self.watcher
        if watcher is None:
            return super().on_entry(index, entry)
        watcher.notice_snapshot()
        applied = super().on_entry(index, entry)
        watcher.after_entry(index, entry, applied)
        return applied


class SimNode:
    """A host with its disk and, while it is up, its node process.

    `files_of` is the registry through which PySyncObj finds the node's files. `node_id` defaults to
    the host's name.
    """

    def __init__(
        self,
        world: World,
        network: SimNetwork,
        name: str,
        members: tuple[str, ...],
        settings: NodeSettings,
        files_of: dict[str, ProcessFiles],
        node_id: str = "",
    ) -> None:
        self.world = world
        self.network = network
        self.name = name
        self.members = members
        self.settings = settings
        self.files_of = files_of
        self.node_id = node_id or name

        self.disk = SimDisk(world, name)
        self.disk.on_failed_sync = self._on_failed_sync
        self.clock = SimClock(world, name, drift=CLOCK_DRIFT)
        self.process: SimProcess | None = None
        self.replica: ObservedReplica | None = None
        self.server: Server | None = None
        self.is_joining = False
        """Whether the node starts as a non-member that waits to be added."""
        self.memory_percent = 0
        """How much of its memory limit the node appears to use."""
        self.is_memory_short = False
        """Whether it also rejects new tasks and rations other writes."""
        self.may_fork = True
        self.is_wiped = True  # The first start is on an empty disk.
        self.starts = 0
        self.on_started: Callable[[SimNode], None] = lambda _: None
        """Called when a process has built its replica, before the replica starts."""
        self.on_bug: Callable[[str, str], None] = lambda _node, _text: None
        """Called with the node's name and each unhandled error."""
        self.failure: BaseException | None = None
        """The error with which the node stopped itself, if any."""
        self._background: SimBackground | None = None
        self._history: SimHistory | None = None
        self._stop_requested: asyncio.Event | None = None

    @property
    def is_up(self) -> bool:
        """Whether a process exists, even if it is paused."""
        return self.process is not None and self.process.is_alive

    @property
    def is_ready(self) -> bool:
        return self.replica is not None and self.replica.view().not_ready_reason is None

    @property
    def is_leader(self) -> bool:
        """Whether it serves as the leader."""
        return self.replica is not None and self.replica.is_leader

    @property
    def is_elected(self) -> bool:
        """Whether it has won its term, even if it does not serve yet."""
        return self.replica is not None and self.replica.engine.is_leader

    @property
    def peer_address(self) -> str:
        return f"{self.name}:{PEER_PORT}"

    @property
    def path(self) -> Path:
        return Path("/", self.name)

    def files_in(self, directory: str, suffix: str = "") -> list[Path]:
        """Return the files in a directory, which is relative to the data directory."""
        path = self.path / directory
        return [path / name for name in self.disk.files.names(path) if name.endswith(suffix)]

    def start(self) -> None:
        assert not self.is_up, f"{self.name} runs already"
        self.starts += 1
        self.failure = None
        self.network.hosts_up.add(self.name)
        host = HostNetwork(self.network, self.name)
        process = new_process(self.world, f"{self.name}.{self.starts}", self.clock, host)
        process.on_error = lambda text: self.on_bug(self.name, text)
        self.process = process
        self.world.note(f"{self.name} starts")
        process.call_soon(self._launch, process)

    def start_if_down(self) -> None:
        if not self.is_up:
            self.start()

    def _launch(self, process: SimProcess) -> None:
        task = process.create_task(self._main(process), name=process.name)
        task.add_done_callback(lambda done: self._on_exit(process, done))

    def kill(self) -> None:
        """Kill the process as SIGKILL does. The page cache survives."""
        process = self.process
        if process is None or not process.is_alive:
            return
        self.world.note(f"{self.name} killed")
        self.world.reach(Goal.FAULT)
        self._end(process, sends_fin=True)
        if self._background is not None:
            self._background.node_was_killed()

    def restart(self) -> None:
        self.kill()
        self.start()

    async def crash_for(self, seconds: float, keep: Kept | None = None) -> None:
        self.crash(keep)
        await asyncio.sleep(seconds)
        self.start()

    def lose_power(self, keep: Kept) -> None:
        """Cut the power. Unsynced data may be lost."""
        process = self.process
        self.world.note(f"{self.name} loses power")
        self.world.reach(Goal.FAULT)
        if self._background is not None:
            self._background.stop()
        if process is not None and process.is_alive:
            self._end(process, sends_fin=False)
        self.network.hosts_up.discard(self.name)
        self.disk.lose_power(keep)
        if self._history is not None:
            self._history.lose_power()

    def wipe(self) -> None:
        assert not self.is_up
        self.world.note(f"{self.name} gets an empty disk")
        self.disk.wipe()
        self._history = None
        self.is_wiped = True

    def _end(self, process: SimProcess, *, sends_fin: bool) -> None:
        process.kill()
        self.disk.uncut()
        self.network.process_died(process, sends_fin=sends_fin)
        self.replica = self.server = None

    def crash(self, keep: Kept | None) -> None:
        """Cut the power, or only kill the process if `keep` is None."""
        if keep is None:
            self.kill()
        else:
            self.lose_power(keep)

    def _on_failed_sync(self, owner: DiskUser) -> None:
        """Require the node to stop. A failed sync in a snapshot writer does not have to stop it."""
        if isinstance(owner, SimProcess):
            self.world.after(_STOP_SECONDS, lambda: self._check_stopped(owner))

    def _check_stopped(self, process: SimProcess) -> None:
        if not process.is_alive or (self.replica is not None and self.replica.failed.done()):
            return
        if process.is_paused:
            self._on_failed_sync(process)
        else:
            self.on_bug(self.name, "the node keeps running after a failed sync")

    def _on_exit(self, process: SimProcess, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        self.failure = error
        self.world.note(f"{self.name} exits: {type(error).__name__}: {error}")
        is_damage = isinstance(error, CorruptRecord) and not self.disk.has_rotted
        if error is not None and (is_damage or not isinstance(error, StorageError)):
            self.on_bug(self.name, f"the node stopped: {type(error).__name__}: {error}")
        self._end(process, sends_fin=True)

    def request_stop(self) -> None:
        """Send SIGTERM."""
        self.world.note(f"{self.name} receives SIGTERM")
        self.world.reach(Goal.FAULT)
        process = self.process
        if process is not None and self._stop_requested is not None:
            process.call_soon(self._stop_requested.set)

    async def _main(self, process: SimProcess) -> None:
        """Do what `raftqd` does in production."""
        stop_requested = self._stop_requested = asyncio.Event()
        rng = self.world.rng(process.name)
        files = self.files_of[self.name] = ProcessFiles(self.disk, process)
        replica = self._open(process, files)
        replica.snapshotter.may_fork = lambda: self.may_fork
        replica.state.spill_files = SimSpillFiles(
            directory=self.path / SPILL_NAME,
            memory_is_short=lambda: self.is_memory_short,
            spare_disk_bytes=self._free_bytes,
            on_damage=replica.stop_with,
        )
        self.replica = replica
        self.on_started(self)
        self.is_wiped = False
        watch = DiskWatch(replica, free_bytes=self._free_bytes, clock=process.time, every=0.0)
        server = self.server = Server(
            replica,
            lambda: cluster_status(replica),
            Reserve(
                watch.is_full,
                lambda: self.is_memory_short,
                memory_left=lambda percent: (percent - self.memory_percent) * 1_024 * limits.MIB,
            ),
            Uuid7(self.clock.wall_ms, rng.getrandbits),
            rng,
            "simulated",
            history=HISTORY_CONFIG if self.settings.has_history else None,
        )
        if self.settings.has_history:
            self._start_history(server)
        host = HostNetwork(self.network, self.name)
        host.listen(self.name, NATIVE_PORT, lambda s: server.native.handle_stream(s, ("sim", 0)))
        replica.failed.add_done_callback(lambda _: stop_requested.set())
        await replica.start()
        await stop_requested.wait()
        if not replica.failed.done():
            deadline = process.time() + self.settings.drain_seconds
            await replica.transfer_leadership(deadline)
            await asyncio.gather(server.drain(deadline), replica.save(deadline))
        await watch.stop()
        await server.stop()
        await replica.stop()
        if replica.failed.done():
            raise replica.failed.result()

    def _start_history(self, server: Server) -> None:
        """Connect a server to this host's history of tasks, which survives restarts."""
        history = server.service.history
        assert history.link is not None and self._background is not None
        self._history = self._history or self.world.resources.enter_context(closing(SimHistory()))
        self._history.attach(history.link)
        self._background.precondition = history.sync  # It is synced before each snapshot.
        assert self.replica is not None
        self.replica.snapshotter.unforked.precondition = history.sync
        server.start_history()

    def _free_bytes(self) -> int:
        return 0 if self.disk.is_full else limits.DISK_RESERVE_BYTES

    def _open(self, process: SimProcess, files: ProcessFiles) -> ObservedReplica:
        """Open what `raftq.consensus.replica.open_replica` opens, on the simulated disk."""
        marker = DivergenceMarker(files, self.path)
        data_dir = self._open_data_dir(files, self.path)
        store = ForkingStore(files, data_dir.snapshot_directory)
        background = SimBackground(self.disk, store, self.settings.snapshot_seconds)
        self._background = background
        segment_bytes = self.settings.segment_bytes
        disk = Disk(
            Journal.open(
                files,
                data_dir.journal_directory,
                segment_bytes=segment_bytes,
                padding_bytes=segment_bytes // 4,
            ),
            VoteFile.open(files, data_dir.vote_path),
            store,
            data_dir,
            marker,
        )
        rng = self.world.rng(f"{process.name} replica")
        host = HostNetwork(self.network, self.name)
        environment = Environment(
            links=TcpLinks(self.node_id, (self.name, PEER_PORT), rng, host),
            clock=process.time,
            wall_ms=self.clock.wall_ms,
            random=rng,
            offload=SimOffload(self.disk, process, files),
            background=background,
        )
        times = ElectionTimes(self.settings.election_timeout, self.settings.heartbeat)
        replica_config = ReplicaConfig(
            self.node_id,
            self.members,
            times,
            {"native": f"{self.name}:{NATIVE_PORT}", "http": f"{self.name}:7611"},
            self.settings.snapshot_entries,
            addresses=self._addresses(),
        )
        return ObservedReplica(replica_config, disk, environment)

    def _addresses(self) -> dict[str, str]:
        others = {member: f"{member}:{PEER_PORT}" for member in self.members}
        return others | {self.node_id: self.peer_address}

    def _open_data_dir(self, files: ProcessFiles, path: Path) -> DataDir:
        """Do what `DataDir.open` does, except for locking and creating directories."""
        if IDENTITY_NAME not in files.names(path):
            directories = (path, path / JOURNAL_NAME, path / SNAPSHOTS_NAME)
            unfinished = temporary_path(path / IDENTITY_NAME).name
            names = [name for directory in directories for name in files.names(directory)]
            if set(names) - {unfinished}:
                raise no_identity(path, names[0])
            identity = new_identity(self.node_id, self._addresses(), is_joining=self.is_joining)
            store_identity(files, path, identity)
        return DataDir(files, path, _NO_LOCK, open_identity(files, path, self.node_id))
