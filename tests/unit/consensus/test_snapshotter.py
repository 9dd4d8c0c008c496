"""When a snapshot counts as written, and what is loaded back."""

import errno
from collections.abc import Callable, Collection
from pathlib import Path

import pytest
from tests.support.fakes.raft_pieces import voter_list
from tests.support.state_machine.machines import LEASE_MS, entry, task_id

from raftq.consensus.raft.entry_versions import ENTRY_COMMAND
from raftq.consensus.raft.member_list import MemberHistory
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.consensus.state_machine.spill_files import SpillFiles
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, Command, Enqueue, Lease
from raftq.protocol.errors import CorruptRecord, SyncFailed
from raftq.protocol.options import NewTask
from raftq.protocol.replies import CommandReply, Leased
from raftq.protocol.versions import STATE_FORMATS
from raftq.protocol.wire.entries import encode_entry
from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.journal import JournalEntry
from raftq.storage.record import read_record
from raftq.storage.snapshots import SnapshotStore

DIRECTORY = Path("/snapshots")
PREVIOUS, LAST = JournalEntry(b"previous", 6, 2), JournalEntry(b"last", 7, 3)


class NoIdentity:
    """A data directory without a cluster id."""

    cluster_id: str | None = None

    def record_cluster_id(self, cluster_id: str) -> None:
        self.cluster_id = cluster_id


class Job:
    """A background runner whose job runs or fails on the test's command."""

    def __init__(self) -> None:
        self.job: Callable[[], None] | None = None
        self.outcome: bool | None = None
        self.damage: CorruptRecord | None = None
        self.rejection: OSError | None = None

    def start(self, job: Callable[[], None], keep: Collection[int]) -> None:
        if self.rejection is not None:
            raise self.rejection
        self.job, self.outcome = job, None

    def poll(self) -> bool | None:
        if self.damage is not None:
            raise self.damage
        return self.outcome

    def stop(self) -> None:
        self.job, self.outcome = None, False

    def finish(self) -> None:
        assert self.job is not None
        self.job()
        self.outcome = True


class Bench:
    """A snapshotter on a disk in memory, of a machine with two tasks."""

    def __init__(self) -> None:
        self.files = MemoryFiles()
        self.job, self.now, self.passed = Job(), 100.0, True
        self.entries: dict[int, bytes] = {}
        self.state = ReplicatedState(
            NoIdentity(), command_at=self.entries.__getitem__, open_log=list
        )
        self.apply(5, Enqueue("q", [NewTask(task_id(number), b"payload") for number in (1, 2)]))
        self.snapshotter = Snapshotter(
            SnapshotStore(self.files, DIRECTORY),
            MemberHistory(voter_list({"n1": "127.0.0.1:7621"})),
            self.state,
            self.job,
            clock=lambda: self.now,
            followers_passed=lambda index: self.passed,
        )

    def apply(self, index: int, *commands: Command) -> list[CommandReply]:
        """Apply an entry of the log, and answer its callers."""
        raw = entry(*commands)
        self.entries[index] = bytes([ENTRY_COMMAND]) + raw
        applied = self.state.apply(index, raw)
        return [self.state.machine.answer(reply) for reply in applied.replies]

    def lease(self, index: int, count: int) -> list[bytes]:
        """Return the payloads of the next tasks."""
        (leased,) = self.apply(index, Lease(["q"], count, LEASE_MS, "w", f"r{index}"))
        assert isinstance(leased, Leased)
        return [each.payload for each in leased.leases]

    def write(self) -> None:
        self.snapshotter.begin(LAST, PREVIOUS)
        self.job.finish()
        assert self.snapshotter.poll() == "written"


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_snapshot_counts_once_and_only_after_its_writer_succeeded(bench: Bench) -> None:
    snapshotter = bench.snapshotter
    assert snapshotter.poll() == "idle" and snapshotter.is_idle
    snapshotter.begin(LAST, PREVIOUS)
    assert snapshotter.poll() == "writing" and not snapshotter.is_idle
    assert snapshotter.identity() == (0, 0)
    bench.job.finish()
    assert snapshotter.poll() == "written"
    assert snapshotter.poll() == "idle" and snapshotter.is_idle
    assert snapshotter.identity() == (7, 3) and snapshotter.written_total == 1


def test_failed_writer_is_reported_once_and_retried_later(bench: Bench) -> None:
    assert bench.snapshotter.may_begin
    bench.snapshotter.begin(LAST, PREVIOUS)
    assert not bench.snapshotter.may_begin
    bench.job.outcome = False
    assert bench.snapshotter.poll() == "failed"
    assert bench.snapshotter.poll() == "idle"
    assert not bench.snapshotter.may_begin, "at once it would fail again"
    bench.now += limits.SNAPSHOT_AGAIN_AFTER_MS / 1_000
    assert bench.snapshotter.may_begin
    assert (bench.snapshotter.failed_total, bench.snapshotter.written_total) == (1, 0)
    bench.write()


def test_failed_fork_fails_the_snapshot(bench: Bench) -> None:
    bench.job.rejection = OSError(errno.EAGAIN, "no process")
    bench.job.outcome = False
    with pytest.raises(OSError, match="no process"):
        bench.snapshotter.begin(LAST, PREVIOUS)
    assert bench.snapshotter.poll() == "failed"
    assert bench.snapshotter.is_idle


def test_the_log_is_kept_for_a_moment_for_a_follower_that_is_a_little_behind(bench: Bench) -> None:
    bench.passed = False
    bench.snapshotter.begin(LAST, PREVIOUS)
    bench.job.finish()
    assert bench.snapshotter.poll() == "writing"
    bench.passed = True
    assert bench.snapshotter.poll() == "written"


def test_no_follower_keeps_the_log_for_long(bench: Bench) -> None:
    bench.passed = False
    bench.snapshotter.begin(LAST, PREVIOUS)
    bench.job.finish()
    assert bench.snapshotter.poll() == "writing"
    bench.now += 2.1
    assert bench.snapshotter.poll() == "written"


@pytest.mark.parametrize("is_durable", [False, True])
def test_received_snapshot_cancels_the_one_being_written(bench: Bench, is_durable: bool) -> None:
    bench.passed = False
    bench.snapshotter.begin(LAST, PREVIOUS)
    if is_durable:
        bench.job.finish()
        assert bench.snapshotter.poll() == "writing"
    bench.snapshotter.cancel()
    assert bench.job.job is None
    assert bench.snapshotter.poll() == "failed"
    assert bench.snapshotter.identity() == (0, 0)
    assert bench.snapshotter.may_begin, "nothing is wrong with the disk"


def test_cancelling_without_a_snapshot_is_not_a_failure(bench: Bench) -> None:
    bench.snapshotter.cancel()
    assert bench.snapshotter.poll() == "idle" and bench.snapshotter.failed_total == 0


def test_what_was_written_is_loaded_with_both_entries(bench: Bench) -> None:
    written = bench.state.machine
    bench.write()
    assert bench.snapshotter.load() == (LAST, PREVIOUS)
    loaded = bench.state.machine
    assert loaded is not written and loaded.content_hash() == written.content_hash()
    assert bench.snapshotter.identity() == (7, 3)


def test_file_records_the_entry_version_of_its_state(bench: Bench) -> None:
    """A member that knows no newer ones may be sent it."""
    for version, format_version in STATE_FORMATS.items():
        bench.state.install(Machine(), bench.state.new_payloads(), 0)
        bench.state.apply(6, encode_entry(version, 0, 0, []))
        bench.write()
        header = read_record(bench.files.read(bench.snapshotter.path), 0, 0)
        assert header is not None and header.term == format_version


def test_loaded_state_machine_reports_its_base_index(bench: Bench) -> None:
    assert bench.state.base_index == 0, "an empty machine has seen everything"
    bench.write()
    assert bench.state.base_index == 0, "writing one changes nothing"
    bench.snapshotter.load()
    assert bench.state.base_index == LAST.index


def test_a_damaged_snapshot_leaves_the_machine_as_it_is(bench: Bench) -> None:
    bench.write()
    machine = bench.state.machine
    bench.files.flip_bit(bench.snapshotter.path, 800)
    with pytest.raises(CorruptRecord):
        bench.snapshotter.load()
    assert bench.state.machine is machine


def test_a_damaged_received_file_leaves_the_current_one(bench: Bench) -> None:
    bench.write()
    content = bytearray(bench.files.read(bench.snapshotter.path))
    content[len(content) // 2] ^= 1
    assert not _receive(bench.snapshotter, bytes(content))
    assert bench.files.names(DIRECTORY) == [bench.snapshotter.path.name]
    assert bench.snapshotter.load() == (LAST, PREVIOUS)


def _receive(snapshotter: Snapshotter, content: bytes) -> bool:
    """Receive a file in two parts and an empty last one, as PySyncObj sends it."""
    half = len(content) // 2
    assert not snapshotter.receive(content[:half], is_first=True, is_last=False)
    assert not snapshotter.receive(content[half:], is_first=False, is_last=False)
    return snapshotter.receive(b"", is_first=False, is_last=True)


def test_received_file_that_does_not_fit_is_discarded_and_can_be_sent_again(bench: Bench) -> None:
    bench.write()
    content = bench.files.read(bench.snapshotter.path)
    bench.files.capacity_bytes = bench.files.used_bytes() + limits.JOURNAL_RESERVE_BYTES
    bench.files.capacity_bytes += len(content) - 1
    assert not _receive(bench.snapshotter, content)
    assert bench.files.names(DIRECTORY) == [bench.snapshotter.path.name]
    assert not bench.snapshotter.may_receive(), "it would be sent the same again and again"
    bench.now += limits.SNAPSHOT_AGAIN_AFTER_MS / 1_000
    assert bench.snapshotter.may_receive(), "the next one may be smaller"
    bench.now -= limits.SNAPSHOT_AGAIN_AFTER_MS / 1_000
    bench.files.capacity_bytes += 1
    assert bench.snapshotter.may_receive()
    assert _receive(bench.snapshotter, content)


def test_partly_received_file_is_deleted_when_its_stream_ends(bench: Bench) -> None:
    bench.snapshotter.receive(b"start", is_first=True, is_last=False)
    assert len(bench.files.names(DIRECTORY)) == 1
    bench.snapshotter.discard_received()
    assert bench.files.names(DIRECTORY) == []
    assert not bench.snapshotter.receive(b"", is_first=False, is_last=True)


def test_a_received_file_that_cannot_be_synced_stops_the_node(bench: Bench) -> None:
    bench.write()
    content = bench.files.read(bench.snapshotter.path)

    def fail(_: Path) -> None:
        raise OSError(errno.EIO, "Input/output error")

    bench.files.before_sync = fail
    with pytest.raises(SyncFailed, match="Input/output error"):
        _receive(bench.snapshotter, content)


@pytest.fixture
def without_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PAYLOAD_CACHE_BYTES", 0)


@pytest.mark.usefixtures("without_cache")
def test_payloads_are_read_from_the_log_until_the_snapshot_is_written(bench: Bench) -> None:
    bench.snapshotter.begin(LAST, PREVIOUS)
    assert bench.lease(8, 1) == [b"payload"]
    bench.job.finish()
    assert bench.snapshotter.poll() == "written"
    bench.entries.clear()
    assert bench.lease(9, 1) == [b"payload"], "the log may be cut now"


@pytest.mark.usefixtures("without_cache")
def test_tasks_enqueued_while_a_snapshot_is_written_stay_in_the_log(bench: Bench) -> None:
    bench.snapshotter.begin(LAST, PREVIOUS)
    bench.apply(8, Enqueue("q", [NewTask(task_id(3), b"later")]))
    bench.job.finish()
    assert bench.snapshotter.poll() == "written"
    del bench.entries[5]
    assert bench.lease(9, 3) == [b"payload", b"payload", b"later"]


@pytest.mark.usefixtures("without_cache")
def test_a_loaded_machine_finds_its_payloads_in_the_snapshot(bench: Bench) -> None:
    bench.lease(6, 1)
    bench.apply(7, Ack([AckItem(1)]))
    bench.write()
    bench.entries.clear()
    bench.snapshotter.load()
    bench.apply(8, Enqueue("q", [NewTask(task_id(3), b"new")]))
    assert bench.lease(9, 3) == [b"payload", b"new"]


@pytest.mark.usefixtures("without_cache")
def test_a_second_snapshot_takes_payloads_from_the_first_and_from_the_log(bench: Bench) -> None:
    bench.write()
    bench.apply(8, Enqueue("q", [NewTask(task_id(3), b"new")]))
    bench.snapshotter.begin(JournalEntry(b"last", 9, 3), LAST)
    bench.job.finish()
    assert bench.snapshotter.poll() == "written"
    bench.entries.clear()
    assert bench.lease(10, 3) == [b"payload", b"payload", b"new"]


@pytest.mark.usefixtures("without_cache")
def test_a_newer_snapshot_in_the_place_of_the_written_one_is_not_used(bench: Bench) -> None:
    """Its payloads are those of another state, which may lack one that this machine has."""
    bench.snapshotter.begin(LAST, PREVIOUS)
    meta = bench.snapshotter.describe(JournalEntry(b"x", 99, 3), LAST)
    SnapshotStore(bench.files, DIRECTORY).write(meta, Machine().dump())
    bench.job.finish()
    assert bench.snapshotter.poll() == "failed"
    assert bench.lease(8, 2) == [b"payload", b"payload"]


def test_a_long_snapshot_is_taken_into_use_in_steps(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PAYLOAD_CHUNK_BYTES", 1)
    bench.apply(6, Enqueue("q", [NewTask(task_id(n), b"many") for n in range(10, 610)]))
    bench.snapshotter.begin(LAST, PREVIOUS)
    bench.job.finish()
    states = [bench.snapshotter.poll() for _ in range(3)]
    assert states == ["writing", "writing", "written"]


@pytest.mark.usefixtures("without_cache")
def test_damaged_payload_is_never_returned(bench: Bench) -> None:
    bench.write()
    content = bench.files.read(bench.snapshotter.path)
    bench.files.flip_bit(bench.snapshotter.path, 8 * content.rindex(b"payload"))
    with pytest.raises(CorruptRecord, match=r"current\.snapshot is damaged"):
        bench.lease(8, 2)


def test_damage_that_the_writer_meets_stops_the_node(bench: Bench) -> None:
    bench.snapshotter.begin(LAST, PREVIOUS)
    bench.job.damage = CorruptRecord("somewhere")
    with pytest.raises(CorruptRecord, match="somewhere"):
        bench.snapshotter.poll()


@pytest.fixture
def synced(bench: Bench) -> list[Callable[[], None]]:
    """Forbid forks, and return the callbacks with which the history reports its sync."""
    callbacks: list[Callable[[], None]] = []
    bench.snapshotter.may_fork = lambda: False
    bench.snapshotter.unforked.precondition = callbacks.append
    return callbacks


def test_an_unforked_snapshot_has_the_state_of_its_start_and_waits_for_the_history(bench, synced):
    state_hash = bench.state.machine.state_hash
    bench.snapshotter.begin(LAST, PREVIOUS)
    assert bench.lease(8, 1) == [b"payload"]
    assert bench.snapshotter.poll() == "writing" and bench.job.job is None
    assert bench.snapshotter.path.name not in bench.files.names(DIRECTORY)
    synced.pop()()
    assert bench.snapshotter.poll() == "written"
    bench.snapshotter.load()
    assert bench.state.machine.state_hash == state_hash


def test_a_cancelled_unforked_snapshot_never_becomes_current(bench, synced):
    bench.snapshotter.begin(LAST, PREVIOUS)
    bench.snapshotter.cancel()
    assert bench.snapshotter.poll() == "failed"
    bench.snapshotter.begin(LAST, PREVIOUS)
    synced[0]()
    assert bench.snapshotter.poll() == "writing"
    assert bench.snapshotter.path.name not in bench.files.names(DIRECTORY)


def test_an_unforked_snapshot_on_a_full_disk_fails_and_the_next_one_may_fork(bench, synced):
    bench.files.capacity_bytes = 1
    with pytest.raises(OSError, match="space"):
        bench.snapshotter.begin(LAST, PREVIOUS)
    assert bench.snapshotter.poll() == "failed" and not synced
    bench.files.capacity_bytes = None
    bench.snapshotter.may_fork = lambda: True
    bench.write()


@pytest.mark.parametrize("becomes_short", [False, True])
def test_a_load_starts_again_and_spills_only_if_memory_becomes_short(
    bench, tmp_path, monkeypatch, becomes_short
):
    monkeypatch.setattr(limits, "WORKING_ROOM_BYTES", limits.KIB)
    bench.lease(6, 1)
    bench.apply(7, Ack([AckItem(1, bytes(5_000))]))
    bench.write()
    before, measurements = bench.state.machine.content_hash(), iter([False, becomes_short])
    bench.state.spill_files = SpillFiles(
        directory=tmp_path / "spill",
        memory_is_short=lambda: next(measurements, False),
        spare_disk_bytes=lambda: limits.MIB,
        on_damage=pytest.fail,
    )
    bench.snapshotter.load()
    assert bench.state.machine.spilled_bytes == (5_000 if becomes_short else 0)
    assert bench.state.machine.content_hash() == before
    assert bench.state.spill(bytes(5_000)) == bytes(5_000)
