"""A snapshot is either complete and verified, or absent."""

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest
from tests.support.state_machine.snapshots import load_all
from tests.unit.storage.crash_search import (
    Check,
    Killed,
    call_sites,
    kill_at_directory_sync,
    search,
    search_after_failed_syncs,
    until_power_cut,
)

from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord, StorageError, SyncFailed, UnsupportedFormat
from raftq.protocol.versions import SNAPSHOT_FORMAT_VERSION, SNAPSHOT_FORMATS_READABLE
from raftq.selftest.memory_files import Keep, MemoryFiles
from raftq.storage import received_snapshot
from raftq.storage.files import RealFiles
from raftq.storage.record import (
    FILE_HEADER,
    HEAD_BYTES,
    SNAPSHOT_CHUNK,
    SNAPSHOT_END,
    SNAPSHOT_META,
    check_format,
    checksum_of,
    encode_record,
)
from raftq.storage.record_chain import Chunk, KeyedChunk
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore, has_snapshot

DIRECTORY = Path("/data/snapshots")
CURRENT = DIRECTORY / "current.snapshot"
ASIDE = DIRECTORY / "previous.snapshot"
SYNCS = {
    "prepare.sync": "the new content",
    "finish.sync": "a received file",
    "_make_current.sync_directory": "its name",
    "_make_name_durable.sync_directory": "a name that a killed process left behind",
}


def _meta(index: int) -> SnapshotMeta:
    return SnapshotMeta(index, 3, index - 1, 2, b"last", b"previous", "hash", ["n1", "n2"], "c")


def _chunks(index: int) -> list[bytes]:
    return [b"%d" % index, b"", b"chunk"]


def _last_index(disk: MemoryFiles) -> int:
    """Return what the current snapshot covers, every byte of it checked; 0 if there is none."""
    store = SnapshotStore(disk, DIRECTORY)
    loaded = load_all(store)
    meta = store.read_meta()
    if loaded is None:
        assert meta is None
        return 0
    assert loaded == (meta, _chunks(loaded[0].last_index))
    return loaded[0].last_index


def _write_receive_and_be_killed(disk: MemoryFiles) -> Check:
    newest = durable = 0

    def run() -> None:
        nonlocal newest, durable
        store = SnapshotStore(disk, DIRECTORY)
        for newest in (10, 20):
            store.write(_meta(newest), _chunks(newest))
            durable = newest
        newest = 30
        _receive(store, 30)
        assert store.adopt()
        durable = newest
        newest = 40
        with kill_at_directory_sync(disk), suppress(Killed):
            store.write(_meta(40), _chunks(40))
        durable = _last_index(disk)  # The log may be cut to it from now on.

    until_power_cut(run)

    def check(after: MemoryFiles) -> None:
        assert durable <= _last_index(after) <= newest
        SnapshotStore(after, DIRECTORY).write(_meta(50), _chunks(50))
        assert _last_index(after) == 50

    return check


def _receive(store: SnapshotStore, index: int) -> None:
    """Receive a snapshot, as the network brings it."""
    content = _snapshot(index)
    store.received.begin()
    store.received.add(content[:100])
    store.received.add(content[100:])


def _snapshot(index: int) -> bytes:
    disk = MemoryFiles()
    SnapshotStore(disk, DIRECTORY).write(_meta(index), _chunks(index))
    return disk.read(CURRENT)


def test_a_power_cut_at_any_byte_leaves_a_whole_snapshot_not_older_than_the_durable_one() -> None:
    assert search(_write_receive_and_be_killed, outcomes=3) is None


def test_every_sync_of_snapshots_is_listed() -> None:
    assert call_sites(_write_receive_and_be_killed) == SYNCS.keys()


@pytest.mark.parametrize("site", SYNCS)
def test_a_missing_sync_is_caught(site: str) -> None:
    assert search(_write_receive_and_be_killed, outcomes=6, lie=site) is not None


def test_a_snapshot_that_was_used_outlives_a_failed_sync_and_the_next_start() -> None:
    def run(disk: MemoryFiles) -> None:
        store = SnapshotStore(disk, DIRECTORY)
        store.write(_meta(10), _chunks(10))
        store.write(_meta(20), _chunks(20))
        _receive(store, 30)
        store.adopt()

    def start_again(disk: MemoryFiles) -> Check:
        used: list[int] = []
        until_power_cut(lambda: used.append(_last_index(disk)))

        def check(after: MemoryFiles) -> None:
            assert [_last_index(after)] == used or not used

        return check

    assert search_after_failed_syncs(run, start_again) is None


_KEYED: list[Chunk] = [b"state", KeyedChunk(1, b"first"), KeyedChunk(5, b"second")]


def _encoded(chunks: list[Chunk]) -> bytes:
    disk = MemoryFiles()
    SnapshotStore(disk, DIRECTORY).write(_meta(20), chunks)
    return disk.read(CURRENT)


def _adopt(store: SnapshotStore, content: bytes, part_bytes: int) -> None:
    store.received.begin()
    for offset in range(0, len(content), part_bytes):
        store.received.add(content[offset : offset + part_bytes])
    assert store.adopt()


@pytest.mark.parametrize("part_bytes", [7, 1_000])
def test_a_damaged_received_snapshot_does_not_replace_the_current_one(part_bytes: int) -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), _chunks(10))
    whole = _encoded(_KEYED)
    flipped = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
    truncated = [whole[:at] for at in range(len(whole))]
    another_end = encode_record(checksum_of(whole[-HEAD_BYTES:]), SNAPSHOT_END, 4, 0)
    extended = [whole + b"x", whole + whole, whole + another_end]
    disordered = [_encoded([*_KEYED, b"state"]), _encoded([*_KEYED, KeyedChunk(2, b"")])]
    for content in flipped + truncated + extended + disordered:
        with pytest.raises(CorruptRecord):
            _adopt(store, content, part_bytes)
        assert disk.names(DIRECTORY) == [CURRENT.name]
    assert _last_index(disk) == 10


@pytest.mark.parametrize("sync_interval_bytes", [100, limits.MIB])
@pytest.mark.parametrize("damaged", [b"state", b"second"])
def test_a_received_snapshot_that_reads_back_wrong_never_becomes_current(
    monkeypatch: pytest.MonkeyPatch, damaged: bytes, sync_interval_bytes: int
) -> None:
    monkeypatch.setattr(received_snapshot, "SYNC_INTERVAL_BYTES", sync_interval_bytes)
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), _chunks(10))

    def damage(path: Path) -> None:
        if path == store.received.path and damaged in disk.read(path):
            disk.flip_bit(path, 8 * disk.read(path).index(damaged))

    disk.before_sync = damage
    with pytest.raises(CorruptRecord):
        _adopt(store, _encoded(_KEYED), 50)
    assert (disk.names(DIRECTORY), _last_index(disk)) == ([CURRENT.name], 10)


@pytest.mark.parametrize("left_bytes", [100, None])
def test_a_partial_file_that_could_not_be_removed_never_becomes_current(
    monkeypatch: pytest.MonkeyPatch, left_bytes: int | None
) -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), _chunks(10))
    store.received.begin()
    store.received.add(_snapshot(20)[:left_bytes])

    def fail(_path: Path) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch, pytest.raises(CorruptRecord):
        patch.setattr(disk, "remove", fail)
        _adopt(store, _snapshot(20), 50)
    assert store.read_meta() == _meta(10)
    _adopt(store, _snapshot(20), 50)
    assert _last_index(disk) == 20


def test_a_write_that_finds_the_disk_full_abandons_the_transfer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Another process can fill the disk between the check and the write.
    monkeypatch.setattr(received_snapshot, "check_journal_reserve", lambda *_: None)
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), _chunks(10))
    disk.capacity_bytes = disk.used_bytes() + len(_snapshot(20)) - 1
    store.received.begin()
    store.received.add(_snapshot(20))
    assert not store.received.is_arriving
    assert (disk.names(DIRECTORY), _last_index(disk)) == ([CURRENT.name], 10)


def test_the_blocks_of_an_abandoned_transfer_are_freed_on_another_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = SnapshotStore(RealFiles(), tmp_path)
    store.received.begin()
    store.received.add(_snapshot(20)[:100])
    handed_over: list[int] = []

    def hand_over(descriptor: int) -> bool:
        handed_over.append(descriptor)
        return True

    monkeypatch.setattr("raftq.storage.files._close_in_background", hand_over)
    store.received.discard()
    (descriptor,) = handed_over
    status = os.fstat(descriptor)
    os.close(descriptor)
    assert (status.st_nlink, status.st_size) == (0, 100)


@pytest.mark.parametrize("part_bytes", [1, HEAD_BYTES, 50, 1_000])
def test_a_received_snapshot_is_loaded_whatever_the_size_of_its_parts(part_bytes: int) -> None:
    store = SnapshotStore(MemoryFiles(), DIRECTORY)
    _adopt(store, _encoded(_KEYED), part_bytes)
    loaded = store.load()
    assert loaded is not None and list(loaded.chunks) == [b"state"]
    keyed = loaded.keyed
    assert [keyed.read(keyed.position_of(key)) for key in (4, 5)] == [b"first", b"second"]


def test_payloads_of_a_received_snapshot_are_read_only_when_used_or_at_the_next_start() -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    content = _encoded(_KEYED)
    _adopt(store, content, 100)
    disk.flip_bit(CURRENT, 8 * content.index(b"second"))
    loaded = store.load()
    assert loaded is not None and list(loaded.chunks) == [b"state"]
    with pytest.raises(CorruptRecord):
        loaded.keyed.read(1)
    with pytest.raises(CorruptRecord):
        load_all(SnapshotStore(disk, DIRECTORY))


def _receive_parts(store: SnapshotStore, size_bytes: int) -> None:
    """Receive parts until they add up to a size, or the transfer is abandoned."""
    content = _encoded([bytes(size_bytes - len(_encoded([b""])))])
    store.received.begin()
    for offset in range(0, size_bytes, limits.SNAPSHOT_PART_BYTES):
        if store.received.is_arriving:
            store.received.add(content[offset : offset + limits.SNAPSHOT_PART_BYTES])


def test_a_received_snapshot_is_synced_every_8_mib() -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    _receive_parts(store, 3 * limits.MIB)  # An abandoned transfer does not count.
    synced_sizes: list[float] = []
    disk.before_sync = lambda path: synced_sizes.append(len(disk.read(path)) / limits.MIB)
    _receive_parts(store, 20 * limits.MIB)
    assert store.received.finish()
    assert synced_sizes == [8, 16, 20]


def _store_whose_syncs_fail(disk: MemoryFiles, code: int) -> SnapshotStore:
    def fail(_path: Path) -> None:
        raise OSError(code, os.strerror(code))

    store = SnapshotStore(disk, DIRECTORY)
    disk.before_sync = fail
    return store


def test_a_failed_sync_during_a_transfer_stops_the_node() -> None:
    store = _store_whose_syncs_fail(MemoryFiles(), errno.EIO)
    with pytest.raises(SyncFailed):
        _receive_parts(store, 9 * limits.MIB)


def test_a_sync_that_finds_the_disk_full_abandons_the_transfer() -> None:
    disk = MemoryFiles()
    store = _store_whose_syncs_fail(disk, errno.ENOSPC)
    _receive_parts(store, 9 * limits.MIB)
    assert not store.received.is_arriving
    assert disk.names(DIRECTORY) == []


def test_without_a_snapshot_there_is_nothing_to_load() -> None:
    assert _last_index(MemoryFiles()) == 0


def test_only_the_newest_snapshot_is_kept() -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    for index in (10, 20, 30):
        store.write(_meta(index), _chunks(index))
    assert disk.names(DIRECTORY) == [CURRENT.name]
    assert disk.read(CURRENT) == _snapshot(30)


def test_a_snapshot_is_found_under_its_temporary_name() -> None:
    disk = MemoryFiles()
    disk.put(ASIDE, _snapshot(10))
    assert has_snapshot(disk, DIRECTORY)
    assert _last_index(disk) == 10
    assert disk.crash(Keep.NOTHING).names(DIRECTORY) == [CURRENT.name]


def test_chunks_larger_than_the_read_window_come_back_whole() -> None:
    disk = MemoryFiles()
    chunks = [b"a" * 5_000_000, b"", b"b" * 3, b"c" * 4_194_304]
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), iter(chunks))
    assert load_all(store) == (_meta(10), chunks)


def test_leftovers_of_interrupted_writes_are_removed() -> None:
    disk = MemoryFiles()
    for name in ("current.snapshot.new", "current.snapshot.1.tmp"):
        disk.put(DIRECTORY / name, b"half")
    SnapshotStore(disk, DIRECTORY)
    assert disk.crash(Keep.NOTHING).names(DIRECTORY) == []


def test_a_write_that_failed_halfway_does_not_spoil_the_next() -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), _chunks(10))
    disk.capacity_bytes = disk.used_bytes() + 50
    with pytest.raises(OSError, match="No space left"):
        store.write(_meta(20), _chunks(20))
    assert store.read_meta() == _meta(10)
    assert disk.names(DIRECTORY) == [CURRENT.name], (
        "what was written of it fills the disk no longer"
    )
    disk.capacity_bytes = None
    store.write(_meta(20), _chunks(20))
    assert _last_index(disk) == 20


def test_a_snapshot_leaves_room_for_the_journal() -> None:
    disk = MemoryFiles()
    size = len(_snapshot(10))
    disk.capacity_bytes = size + limits.JOURNAL_RESERVE_BYTES
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), _chunks(10))
    with pytest.raises(OSError, match="No space left"):
        store.write(_meta(20), _chunks(20))
    assert (disk.names(DIRECTORY), _last_index(disk)) == ([CURRENT.name], 10)


def test_a_newer_snapshot_that_arrived_meanwhile_is_not_replaced() -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)

    def chunks() -> Iterator[bytes]:
        disk.put(CURRENT, _snapshot(30))
        yield from _chunks(20)

    store.write(_meta(20), chunks())
    assert _last_index(disk) == 30
    assert disk.names(DIRECTORY) == [CURRENT.name]


def test_a_good_snapshot_replaces_a_damaged_one() -> None:
    disk = MemoryFiles()
    disk.put(CURRENT, b"damaged")
    SnapshotStore(disk, DIRECTORY).write(_meta(10), _chunks(10))
    assert _last_index(disk) == 10


def test_a_snapshot_that_reads_back_wrong_never_becomes_current() -> None:
    disk = MemoryFiles()
    store = SnapshotStore(disk, DIRECTORY)
    store.write(_meta(10), _chunks(10))
    # The disk takes the bytes, then returns others.
    disk.before_sync = lambda path: disk.flip_bit(path, 500) if path.suffix == ".new" else None
    with pytest.raises(CorruptRecord):
        store.write(_meta(20), _chunks(20))
    disk.before_sync = lambda _: None
    assert _last_index(disk) == 10


def test_every_flipped_bit_is_detected() -> None:
    disk = MemoryFiles()
    disk.put(CURRENT, _snapshot(10))
    store = SnapshotStore(disk, DIRECTORY)
    for bit in range(8 * len(disk.read(CURRENT))):
        disk.flip_bit(CURRENT, bit)
        with pytest.raises(StorageError):
            load_all(store)
        disk.flip_bit(CURRENT, bit)
    assert _last_index(disk) == 10


def test_every_shortened_or_extended_file_is_reported_with_its_path() -> None:
    disk = MemoryFiles()
    whole = _snapshot(10)
    for damaged in (*(whole[:size] for size in range(len(whole))), whole + b"\0"):
        disk.put(CURRENT, damaged)
        with pytest.raises(CorruptRecord) as caught:
            load_all(SnapshotStore(disk, DIRECTORY))
        assert caught.value.facts["path"] == str(CURRENT)


def test_an_end_record_with_a_wrong_count_is_rejected() -> None:
    header = encode_record(0, FILE_HEADER, 0, SNAPSHOT_FORMAT_VERSION)
    body = msgspec.msgpack.encode(_meta(10))
    meta = encode_record(checksum_of(header), SNAPSHOT_META, 10, 3, body=body)
    chunk = encode_record(checksum_of(meta), SNAPSHOT_CHUNK, 1, 0, body=b"chunk")
    disk = MemoryFiles()
    for count in (1, 2):
        end = encode_record(checksum_of(chunk), SNAPSHOT_END, count, 0)
        disk.put(CURRENT, header + meta + chunk + end)
        if count == 1:
            assert load_all(SnapshotStore(disk, DIRECTORY)) == (_meta(10), [b"chunk"])
            continue
        with pytest.raises(CorruptRecord, match="does not end where it should"):
            load_all(SnapshotStore(disk, DIRECTORY))


def test_missing_duplicated_or_swapped_chunks_are_detected() -> None:
    disk = MemoryFiles()
    whole = _snapshot(10)
    starts = [i for i in range(len(whole)) if whole.startswith(SNAPSHOT_CHUNK, i)]
    end = whole.index(SNAPSHOT_END)
    first, second, third = (whole[a:b] for a, b in zip(starts, [*starts[1:], end], strict=True))
    for chunks in ([first, second], [second, third], [first, first, third], [second, first, third]):
        disk.put(CURRENT, whole[: starts[0]] + b"".join(chunks) + whole[end:])
        with pytest.raises(CorruptRecord):
            load_all(SnapshotStore(disk, DIRECTORY))


def test_a_damaged_beginning_is_reported_when_only_the_meta_is_read() -> None:
    disk = MemoryFiles()
    disk.put(CURRENT, _snapshot(10))
    disk.flip_bit(CURRENT, 400)
    with pytest.raises(CorruptRecord):
        SnapshotStore(disk, DIRECTORY).read_meta()


@pytest.mark.parametrize(
    ("version", "body", "error"),
    [
        (max(SNAPSHOT_FORMATS_READABLE) + 1, b"", UnsupportedFormat),
        (SNAPSHOT_FORMAT_VERSION, b"?", CorruptRecord),
    ],
)
def test_an_unknown_version_or_invalid_metadata_is_rejected(
    version: int, body: bytes, error: type[StorageError]
) -> None:
    disk = MemoryFiles()
    header = encode_record(0, FILE_HEADER, 0, version)
    disk.put(CURRENT, header + encode_record(checksum_of(header), SNAPSHOT_META, 1, 1, 0, body))
    with pytest.raises(error):
        SnapshotStore(disk, DIRECTORY).read_meta()


@pytest.mark.parametrize("tag", [SNAPSHOT_META, FILE_HEADER])
def test_a_file_with_another_header_is_rejected(tag: bytes) -> None:
    disk = MemoryFiles()
    first = encode_record(0, tag, 0, SNAPSHOT_FORMAT_VERSION)
    disk.put(CURRENT, first + encode_record(checksum_of(first), SNAPSHOT_CHUNK, 1, 0))
    with pytest.raises(CorruptRecord, match=r"not a snapshot|no description"):
        load_all(SnapshotStore(disk, DIRECTORY))


def test_unsupported_format_reports_the_newest_readable_one() -> None:
    with pytest.raises(UnsupportedFormat, match="reads up to 5") as raised:
        check_format(Path("snapshot"), 9, readable=(3, 4, 5))
    assert (raised.value.facts["found"], raised.value.facts["expected"]) == (9, 5)
