"""Patches that report internal events to the observer, such as expired leases and truncations."""

from pathlib import Path

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.replica.message_router import MessageRouter
from raftq.consensus.syncobj.engine import Engine
from raftq.core.commands import execute as execute_module
from raftq.core.commands import settle as settle_module
from raftq.core.commands.time_steps import set_time_back
from raftq.core.state.table import Table
from raftq.core.tasks.task import TaskRecord
from raftq.protocol.commands import SetTimeBack
from raftq.protocol.errors import CorruptRecord
from raftq.selftest.patching import Inside, Patch, wrapping
from raftq.selftest.simulation.harness.observer import Observer
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore


def _meta_of(store: SnapshotStore) -> SnapshotMeta | None:
    try:
        return store.read_meta()
    except CorruptRecord:
        return None


def patches(observer: Observer) -> list[Patch]:
    def watched_run_out(run_out: Inside, table: Table, task: TaskRecord) -> None:
        observer.on_expired(task)
        run_out(table, task)

    def watched_time_back(table: Table, command: SetTimeBack) -> object:
        observer.time_reset_index = table.index
        return set_time_back(table, command)

    def watched_pause(may_pause: Inside, table: Table) -> None:
        observer.on_work(table)
        may_pause(table)

    def watched_stamp(stamp: Inside, clock: LeaderClock) -> tuple[int, int]:
        stamped: tuple[int, int] = stamp(clock)
        observer.on_stamp(clock, stamped[1])
        return stamped

    def watched_delete(delete: Inside, log: RaftLog, index: int) -> None:
        observer.on_cut(log, index - log.first_index)
        delete(log, index)

    def watched_make_current(make_current: Inside, store: SnapshotStore, path: Path) -> None:
        before = _meta_of(store)
        make_current(store, path)
        observer.on_snapshot_named(before, _meta_of(store))

    def watched_propose(propose: Inside, engine: Engine, *rest: object) -> None:
        observer.on_list_proposed(engine)
        propose(engine, *rest)

    def watched_chunk(
        send: Inside, router: MessageRouter, peer: str, term: int, chunk: tuple[bytes, bool, bool]
    ) -> None:
        _, is_first, _ = chunk
        observer.transfers[peer] += is_first  # A snapshot transfer counts once.
        send(router, peer, term, chunk)

    return [
        *observer.denials.patches(),
        wrapping(settle_module, "run_out", watched_run_out),
        (execute_module, "set_time_back", watched_time_back),
        wrapping(Table, "may_pause", watched_pause),
        wrapping(LeaderClock, "stamp", watched_stamp),
        wrapping(RaftLog, "truncate_from", watched_delete),
        wrapping(Engine, "propose_members", watched_propose),
        wrapping(SnapshotStore, "_make_current", watched_make_current),
        wrapping(MessageRouter, "snapshot_chunk", watched_chunk),
    ]
