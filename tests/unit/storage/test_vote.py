"""The vote survives everything, or the node does not start."""

import errno
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec import msgpack
from tests.support.compatibility.released import COMMIT, SECOND_COMMIT, THIRD_COMMIT, unpack
from tests.unit.storage.crash_search import (
    Check,
    Killed,
    call_sites,
    search,
    search_after_failed_syncs,
    until_power_cut,
)

from raftq.protocol.errors import CorruptRecord, SyncFailed, UnsupportedFormat
from raftq.protocol.versions import DATA_FORMAT_VERSION
from raftq.selftest.memory_files import Keep, MemoryFiles
from raftq.storage.files import RealFiles
from raftq.storage.record import VOTE, encode_record
from raftq.storage.vote import VoteFile

PATH = Path("/data/vote")
COPY = Path("/data/vote.new")
SYNCS = {
    "store.overwrite": "a vote, in each of the two files",
    "open.sync": "a new file",
    "ensure_copy.sync": "a new copy",
    "ensure_copy.sync_directory": "the names of both",
    "_renew.sync": "what a restarted node found in the page cache",
}
BACKED_UP_SYNCS = {"open.sync_directory", "_renew.sync_directory"}
"""The scenario survives the loss of these, because the other file holds the vote."""


def _released_vote(term: int, voted_for: str | None) -> bytes:
    return encode_record(0, VOTE, DATA_FORMAT_VERSION, term, body=msgpack.encode([voted_for]))


def _stored(disk: MemoryFiles) -> tuple[int, str | None]:
    vote = VoteFile.open(disk, PATH)
    return vote.term, vote.voted_for


def _vote_and_be_killed(disk: MemoryFiles, is_full: bool = False) -> Check:
    states: list[tuple[int, str | None]] = [(0, None)]
    durable = 0

    def kill(_: Path) -> None:
        raise Killed

    def run() -> None:
        nonlocal durable
        vote = VoteFile.open(disk, PATH)
        disk.capacity_bytes = 0 if is_full else None
        for state in ((1, None), (1, "n2")):
            states.append(state)
            vote.store(*state)
            durable = len(states) - 1
        states.append((10, "n3"))
        disk.before_sync = kill
        with suppress(Killed):
            vote.store(10, "n3")
        disk.before_sync = lambda _: None
        durable = states.index(_stored(disk))  # Peers may rely on it from now on.

    until_power_cut(run)

    def check(after: MemoryFiles) -> None:
        assert _stored(after) in states[durable:]
        VoteFile.open(after, PATH).store(11, "n1")
        assert _stored(after) == (11, "n1")

    return check


@pytest.mark.parametrize("is_full", [False, True])
def test_a_power_cut_at_any_byte_leaves_the_old_vote_or_the_new_one(is_full: bool) -> None:
    assert search(lambda disk: _vote_and_be_killed(disk, is_full), outcomes=2) is None


def test_a_published_vote_survives_a_failed_sync_and_the_next_start() -> None:
    def run(disk: MemoryFiles) -> None:
        vote = VoteFile.open(disk, PATH)
        vote.store(1, "n2")
        vote.store(2, "n1")

    def start_again(disk: MemoryFiles) -> Check:
        published: list[tuple[int, str | None]] = []
        until_power_cut(lambda: published.append(_stored(disk)))

        def check(after: MemoryFiles) -> None:
            assert [_stored(after)] == published or not published

        return check

    assert search_after_failed_syncs(run, start_again) is None


def test_every_sync_of_the_vote_is_listed() -> None:
    assert call_sites(_vote_and_be_killed) == SYNCS.keys() | BACKED_UP_SYNCS


@pytest.mark.parametrize("site", SYNCS)
def test_a_missing_sync_is_caught(site: str) -> None:
    assert search(_vote_and_be_killed, outcomes=20, lie=site) is not None


def test_a_missing_file_is_term_zero_without_a_vote() -> None:
    assert _stored(MemoryFiles()) == (0, None)


@pytest.mark.parametrize(("damaged", "other"), [(PATH, COPY), (COPY, PATH)])
def test_a_flipped_bit_is_repaired_from_the_other_file_or_detected(damaged, other) -> None:
    disk = MemoryFiles()
    vote = VoteFile.open(disk, PATH)
    vote.store(5, None)
    vote.store(5, "n2")
    disk.capacity_bytes = 0
    for bit in range(8 * len(disk.read(PATH))):
        disk.flip_bit(damaged, bit)
        both = disk.crash(Keep.NOTHING)
        assert _stored(disk) == (5, "n2")
        assert disk.read(damaged) == disk.read(other)
        both.flip_bit(other, bit)
        with pytest.raises(CorruptRecord):
            VoteFile.open(both, PATH)


def test_the_size_of_the_file_does_not_depend_on_the_vote() -> None:
    disk, sizes = MemoryFiles(), set()
    vote = VoteFile.open(disk, PATH)
    for term, voted_for in enumerate((None, "n", "n" * 32, "n" * 128)):
        vote.store(term, voted_for)
        sizes.add(len(disk.read(PATH)))
    assert len(sizes) == 1


@pytest.mark.parametrize("leftover", [None, b""])
def test_a_released_vote_opens_on_a_full_disk_and_gets_its_copy_later(leftover) -> None:
    disk = MemoryFiles()
    disk.put(PATH, _released_vote(5, "n2"))
    if leftover is not None:
        disk.put(COPY, leftover)
    disk.capacity_bytes = 0
    vote = VoteFile.open(disk, PATH)
    assert (vote.term, vote.voted_for, vote.has_copy) == (5, "n2", False)
    with pytest.raises(SyncFailed, match="No space left"):
        vote.store(6, None)
    disk.capacity_bytes = None
    vote.ensure_copy()
    disk.capacity_bytes = 0
    vote.store(6, "n3")
    assert _stored(disk.crash(Keep.NOTHING)) == (6, "n3")


def test_a_removed_copy_is_created_again() -> None:
    disk = MemoryFiles()
    vote = VoteFile.open(disk, PATH)
    disk.lose(COPY)
    vote.store(1, "n1")
    assert disk.read(COPY) == disk.read(PATH)


@pytest.mark.slow
@pytest.mark.parametrize("commit", [COMMIT, SECOND_COMMIT, THIRD_COMMIT])
def test_a_release_reads_the_vote_and_leaves_no_older_copy(tmp_path: Path, commit: str) -> None:
    path, program = tmp_path / "vote", tmp_path / "program.py"
    VoteFile.open(RealFiles(), path).store(5, "n2")
    program.write_text(
        "import pathlib, sys\n"
        "from raftq.storage import files, vote\n"
        "stored = vote.VoteFile.open(files.RealFiles(), pathlib.Path(sys.argv[1]))\n"
        "print(stored.term, stored.voted_for)\n"
        "stored.store(6, 'n3')\n"
    )
    with unpack(commit).start(program, str(path)) as process:
        assert process.communicate(timeout=60)[0] == "5 n2\n"
    assert not (tmp_path / COPY.name).exists()
    vote = VoteFile.open(RealFiles(), path)
    assert (vote.term, vote.voted_for) == (6, "n3")


def test_every_shortened_or_extended_file_is_rejected() -> None:
    disk = MemoryFiles()
    VoteFile.open(disk, PATH).store(5, "n2")
    whole = disk.read(PATH)
    for damaged in (*(whole[:size] for size in range(len(whole))), whole + b"\0"):
        disk.put(PATH, damaged)
        disk.put(COPY, damaged)
        with pytest.raises(CorruptRecord, match="the stored vote is unreadable"):
            VoteFile.open(disk, PATH)


def test_a_file_of_another_version_is_rejected() -> None:
    disk = MemoryFiles()
    disk.put(PATH, encode_record(0, VOTE, DATA_FORMAT_VERSION + 1, 5))
    with pytest.raises(UnsupportedFormat, match=f"has format {DATA_FORMAT_VERSION + 1}"):
        VoteFile.open(disk, PATH)


def test_a_failed_sync_stops_the_node() -> None:
    disk = MemoryFiles()
    vote = VoteFile.open(disk, PATH)
    vote.store(1, "n1")

    def fail(_: Path) -> None:
        raise OSError(errno.EIO, "Input/output error")

    disk.before_sync = fail
    with pytest.raises(SyncFailed, match="Input/output error"):
        vote.store(2, "n2")
    assert (vote.term, vote.voted_for) == (1, "n1")


def test_a_term_never_goes_back() -> None:
    vote = VoteFile.open(MemoryFiles(), PATH)
    vote.store(4, None)
    with pytest.raises(AssertionError, match="term 3 is older than the stored 4"):
        vote.store(3, None)


def test_a_vote_never_changes_within_its_term() -> None:
    vote = VoteFile.open(MemoryFiles(), PATH)
    vote.store(4, "n1")
    vote.store(4, "n1")
    with pytest.raises(AssertionError, match="the vote of term 4 was given to n1, not to n2"):
        vote.store(4, "n2")
