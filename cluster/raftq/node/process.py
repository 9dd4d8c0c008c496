"""The life cycle of one node.

To start, it loads the data directory, listens and connects to its peers. To stop, it transfers
leadership, redirects clients and lets running requests finish. If the replica fails, the node stops
immediately with an error.
"""

import asyncio
import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version
from random import SystemRandom
from types import FrameType
from typing import Final

from msgspec import structs

from raftq.common.addresses import Address, address_text
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.common.uuid7 import Uuid7
from raftq.consensus.guards.elector import ElectionTimes
from raftq.consensus.peers.network import TornadoNetwork
from raftq.consensus.peers.tls import proven_node
from raftq.consensus.replica.config import ReplicaConfig
from raftq.consensus.replica.open_replica import open_replica
from raftq.consensus.state_machine.spill_files import SpillFiles
from raftq.node.config import cross_site_policy, exposures, sends_tokens_in_the_clear
from raftq.node.credentials import Certificates, NodeCredentials
from raftq.node.listeners import Server
from raftq.node.resource_watch import DiskWatch, MemoryWatch, NodeMemory
from raftq.node.restart_file import RestartFile
from raftq.node.runtime import LoopMonitor, MemoryTrimmer, open_files_max
from raftq.node.settings import NodeConfig
from raftq.node.status import cluster_status, memory_finding, own_findings
from raftq.protocol import limits
from raftq.protocol.replies import ClusterStatus
from raftq.server.access.authentication import Access
from raftq.server.admission.reserve import Reserve
from raftq.server.admission.working_room import WorkingRoom
from raftq.server.history.link import HistoryConfig
from raftq.server.monitoring.findings import history_findings
from raftq.storage.data_dir import HISTORY_NAME, SPILL_NAME, DataDir
from raftq.storage.files import RealFiles, temporary_path

_log = logging.getLogger(__name__)

STOPPING: Final = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGQUIT})
RELOADING: Final = frozenset({signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2})
"""These signals are blocked until their handlers are installed, because they would kill a node that
is still starting. A signal that arrives in the meantime is handled afterwards."""
_HEARTBEATS_PER_TIMEOUT = 5
_MEMORY_POLL_SECONDS: Final = 0.02
_FOUNDING_SECONDS: Final = 10.0


class CannotListen(Exception):
    """An address cannot be bound. The message names the setting."""


@contextmanager
def _listening(key: str, address: Address) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise CannotListen(
            f"{key} is {address_text(address)}, where this node cannot listen: {error}; is another "
            "node running?"
        ) from None


def _history_config(
    config: NodeConfig, memory: MemoryWatch, disk_floor_bytes: Callable[[], int]
) -> HistoryConfig | None:
    if not config.history_days:
        return None
    kept_ms, bytes_max = config.history_days * limits.DAY_MS, config.history_mib * limits.MIB
    return HistoryConfig(
        config.data_dir / HISTORY_NAME,
        kept_ms,
        bytes_max,
        lambda: memory.spare_bytes(100),
        disk_floor_bytes,
    )


class Node:
    """A running node: a replica and its listeners, on a locked data directory."""

    def __init__(
        self,
        config: NodeConfig,
        data_dir: DataDir,
        credentials: NodeCredentials,
        loop_monitor: LoopMonitor,
    ) -> None:
        self._config = config
        self._restart_file = RestartFile(config.restart_file) if config.restart_file else None
        self._credentials = credentials
        credentials.on_renewal = self._renew
        self._data_dir = data_dir
        timeout = config.election_timeout_ms / 1_000
        replica_config = ReplicaConfig(
            config.node_id,
            tuple(config.cluster),
            ElectionTimes(timeout, timeout / _HEARTBEATS_PER_TIMEOUT),
            {
                **config.advertised_addresses,
                "peer": address_text(config.cluster[config.node_id]),
                "version": version("raftq"),
            },
            config.snapshot_entries,
            addresses={node: address_text(address) for node, address in config.cluster.items()},
            founding_seconds=_FOUNDING_SECONDS,
        )
        peer_tls = credentials.certificates.peer
        self._network = TornadoNetwork()
        if peer_tls is not None:
            self._network.renew(peer_tls.accepting, peer_tls.dialling)
        self.replica, self._close_helpers = open_replica(
            replica_config,
            data_dir,
            RealFiles(),
            config.peer,
            self._network,
            None if peer_tls is None else proven_node,
            lambda then: self.server.service.history.sync(then),
        )
        self._disk = DiskWatch(
            self.replica,
            free_bytes=data_dir.free_bytes,
            clock=time.monotonic,
            state=lambda: self.replica.machine,
        )
        usage = NodeMemory(clock=time.monotonic, state=lambda: self.replica.machine)
        random = SystemRandom()
        memory = MemoryWatch(clock=time.monotonic, used_and_allowed=usage.used_and_allowed)
        without_copy = MemoryWatch(clock=time.monotonic, used_and_allowed=usage.used_without_copy)
        self._spill_files = self.replica.state.spill_files = SpillFiles(
            directory=config.data_dir / SPILL_NAME,
            memory_is_short=without_copy.is_short,
            spare_disk_bytes=self._disk.spillable_bytes,
            on_damage=self.replica.stop_with,
        )
        self._spill_files.remove_all()
        self.server: Server = Server(
            self.replica,
            lambda: self._status(memory),
            Reserve(
                self._disk.is_full,
                memory_is_short=memory.is_short,
                spare_disk_bytes=self._disk.spare_bytes,
                memory_left=memory.spare_bytes,
                room=WorkingRoom(memory_left=without_copy.spare_bytes),
            ),
            Uuid7(lambda: time.time_ns() // 1_000_000, random.getrandbits),
            random,
            version("raftq"),
            access=Access(
                credentials.tokens,
                config.metrics_open,
                credentials.certificates.client,
                cross_site_policy(config),
                config.peer_tls_ca,
            ),
            history=_history_config(config, without_copy, self._results_floor_bytes),
        )
        self.server.metrics.add_gauge(
            "raftq_time_ahead_seconds",
            "How far the cluster's time is ahead of its members' clocks. Reported by the leader.",
            lambda: self.replica.time.ahead_ms / 1_000,
        )
        self.server.metrics.add_gauge(
            "raftq_memory_short",
            "Whether enqueues are rejected because this node's memory is nearly used up.",
            memory.is_short,
        )
        self.server.metrics.add_gauge(
            "raftq_spilled_bytes",
            "Results, values and ids that this node keeps on its disk because memory was short.",
            lambda: self.replica.machine.spilled_bytes,
        )
        self.server.metrics.add_gauge(
            "raftq_event_loop_turn_seconds",
            "The longest event-loop iteration since the last scrape.",
            loop_monitor.longest_seconds,
        )
        divergence = self.replica.divergence
        self.server.metrics.add_gauge(
            "raftq_state_mismatched_members",
            "Members whose state hash differs from this node's at an equal log index.",
            lambda: len(divergence.diverged_peers) + len(divergence.disputing_peers),
        )
        self.server.metrics.add_gauge(
            "raftq_state_verified_index",
            "The highest log index at which a majority of the voters had this node's state hash.",
            lambda: divergence.verified_index,
        )
        for which in credentials.certificates.expire_at:
            self.server.metrics.add_certificate(which, partial(credentials.expiry_seconds, which))
        self._stop_requested = asyncio.Event()
        allowed = [limit for _, limit in NodeMemory(clock=time.monotonic).used_and_allowed()]
        self.server.service.client_memory.fit_into(
            min(allowed, default=sys.maxsize), open_files_max()
        )
        self._trimmer = MemoryTrimmer()
        self._background: list[asyncio.Task[None]] = []
        self._is_restarting = False
        self._is_halted = False
        self.replica.snapshotter.on_load = partial(self._watch_replacement, memory)
        self.replica.snapshotter.may_fork = usage.may_fork
        self.server.backups.spool_directory = lambda: None if usage.may_fork() else config.data_dir

    def _results_floor_bytes(self) -> int:
        return self._disk.results_floor_bytes(self._unwritten_snapshot_bytes())

    def _unwritten_snapshot_bytes(self) -> int:
        """Return how much more disk space the current or the next compaction will take."""
        replica, size_bytes = self.replica, self.replica.machine.snapshot_bytes
        if replica.snapshotter.is_idle and not replica.log.journal.has_dropped_segments:
            return size_bytes
        try:
            return max(size_bytes - temporary_path(replica.snapshotter.path).stat().st_size, 0)
        except OSError:  # The snapshot is complete, and the log that it replaces is being removed.
            return 0

    def _status(self, memory: MemoryWatch) -> ClusterStatus:
        expiring = self._credentials.expiring()
        own = [*own_findings(self._config.node_id, self._disk.is_full(), expiring)]
        if memory.is_short():
            is_stalled = self.server.service.waiters.gate.is_stalled()
            machine = self.replica.machine
            own.append(memory_finding(self._config.node_id, machine, is_stalled=is_stalled))
        history = self.server.service.history
        of_history = history_findings(history, self._config.node_id, self.replica.wall_ms)
        status = cluster_status(self.replica, [*own, *of_history])
        return structs.replace(
            status,
            disk_free_bytes=self._disk.free_bytes,
            certificates=self._credentials.fingerprints,
        )

    async def run(self) -> None:
        """Serve until a signal arrives. Raises StorageError or CannotListen on failure."""
        loop = asyncio.get_running_loop()

        def on(signal_number: signal.Signals, act: Callable[[], None]) -> None:
            def handle(_number: int, _frame: FrameType | None) -> None:
                if not loop.is_closed():
                    loop.call_soon_threadsafe(act)

            # The loop's own handlers are removed with the loop, after which a signal would kill.
            signal.signal(signal_number, handle)

        for number in STOPPING:
            on(number, self._request_stop)
        self._warn_of_exposure()
        try:
            self._background = [asyncio.create_task(self._spill_files.run())]
            await self._start()
            jobs = (self._credentials.watch(), self._trimmer.run(), self._restart_on_request())
            self._background += [asyncio.create_task(job) for job in jobs]
            for number in RELOADING:
                on(number, self._credentials.reload)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, RELOADING)
            _log.info(
                "node_started", extra={**self._config.advertised_addresses, "pid": os.getpid()}
            )
            await self._until_stopped()
            if self._is_restarting:
                for number in STOPPING:  # A request to stop must not be lost in the restart.
                    signal.signal(number, signal.SIG_DFL)
                await asyncio.sleep(0)  # Handle one that has just arrived.
        finally:
            await self._stop()
        if self.replica.failed.done():
            raise self.replica.failed.result()
        if self._is_restarting:
            signal.pthread_sigmask(signal.SIG_BLOCK, RELOADING)
            logging.shutdown()
            # The program keeps its process id, so this needs no supervisor.
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])

    def _request_stop(self) -> None:
        self._is_restarting = False
        self._stop_requested.set()

    async def _restart_on_request(self) -> None:
        if self._restart_file is not None:
            await self._restart_file.wait_for_request()
            self._begin_restart(f"{self._config.restart_file} has changed")

    def _watch_replacement(self, memory: MemoryWatch) -> None:
        """Watch the load of a snapshot that has just begun, and free the old state after it.

        The node serves its old state until the new one is loaded, so it holds both. If they do not
        fit, it restarts and loads only the snapshot, which is already durable. For its peers, that
        is a crash during an installation. See docs/decisions/admission-control.md.
        """
        loop = asyncio.get_running_loop()

        def check() -> None:
            if not self.replica.router.is_installing:
                gc.collect()  # A state has reference cycles, and full collections are rare.
            elif memory.is_short():
                self._restart()
            else:
                loop.call_later(_MEMORY_POLL_SECONDS, check)

        if self.replica.machine.cluster_id is not None:  # Otherwise there is no old state.
            loop.call_soon(check)

    def _restart(self) -> None:
        self.replica.halt()
        self._is_halted = True
        self._begin_restart("the old state and the new snapshot do not fit into memory together")

    def _begin_restart(self, reason: str) -> None:
        if not self._stop_requested.is_set():
            _log.warning("node_restarting", extra={"reason": reason})
            self._is_restarting = True
            self._stop_requested.set()

    def _warn_of_exposure(self) -> None:
        for what, advice in exposures(self._config):
            _log.warning("insecure", extra={"what": f"{what}, and {advice}"})
        if sends_tokens_in_the_clear(self._config):
            advice = "set client_tls_cert and client_tls_key, or use a private network"
            _log.warning("tokens_in_the_clear", extra={"advice": advice})

    def _renew(self, certificates: Certificates) -> None:
        """Use reloaded certificates for new connections."""
        if certificates.peer is not None:
            self._network.renew(certificates.peer.accepting, certificates.peer.dialling)
        self.server.use_tls(certificates.client)

    async def _start(self) -> None:
        config = self._config
        with _listening("native", config.native):
            self.server.start_native(config.native)
        with _listening("http", config.http):
            self.server.start_http(config.http)
        self.server.start_history()
        with _listening("peer", config.peer):
            await self.replica.start()

    async def _until_stopped(self) -> None:
        """Wait for a stop signal and drain, or return immediately if the replica fails."""
        self.replica.failed.add_done_callback(lambda _: self._stop_requested.set())
        await self._stop_requested.wait()
        if not (self.replica.failed.done() or self._is_halted):
            await self._hand_over_and_drain()

    async def _hand_over_and_drain(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._config.drain_timeout_ms / 1_000
        _log.info("node_stopping", extra={"led": self.replica.is_leader})
        handed_over = await self.replica.transfer_leadership(deadline)
        await asyncio.gather(self.server.drain(deadline), self.replica.save(deadline))
        _log.info("node_drained", extra={"another_leads": handed_over})

    async def _stop(self) -> None:
        await cancel_and_wait(*self._background)
        await self._disk.stop()
        await self.server.stop()
        await self.replica.stop()
        self._close_helpers()
        self._data_dir.close()
