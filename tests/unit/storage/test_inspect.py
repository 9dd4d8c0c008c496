"""The reports on intact, torn and damaged data directories."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.storage.data_dir import DataDir
from raftq.storage.files import RealFiles
from raftq.storage.inspect import main
from raftq.storage.journal import Journal
from raftq.storage.segment import HEADER_BYTES, segment_name
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore
from raftq.storage.vote import VoteFile


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A data directory with two segments, a vote and a snapshot."""
    files = RealFiles()
    data_dir = DataDir.open(tmp_path, node_id="n1", members=["n1", "n2"])
    VoteFile.open(files, data_dir.vote_path).store(4, "n2")
    SnapshotStore(files, data_dir.snapshot_directory).write(
        SnapshotMeta(2, 1, 1, 1, b"secret", b"secret", "beef", ["n1", "n2"], None), [b"ab", b"c"]
    )
    journal = Journal.open(files, data_dir.journal_directory, segment_bytes=200)
    for index, term in ((3, 1), (4, 2), (5, 4)):
        journal.append(index, term, b"secret" * 5)
        _sync(journal)
    journal.truncate_after(4)
    _sync(journal)
    journal.close()
    data_dir.close()
    return tmp_path


def _sync(journal: Journal) -> None:
    while (job := journal.begin_sync()) is not None:
        job.run()
        journal.finish_sync(job)


def _segment(directory: Path, sequence: int) -> Path:
    return directory / "journal" / segment_name(sequence)


def _contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def _report(directory: Path, *, code: int = 0) -> list[dict[str, object]]:
    lines: list[str] = []
    assert main([str(directory), "--json"], lines.append) == code
    reports: list[dict[str, object]] = json.loads("\n".join(lines))
    return reports


def _errors(directory: Path) -> dict[object, object]:
    """Return the reports of damage: path to offset."""
    reports = _report(directory, code=1)
    return {r["path"]: r.get("error_offset") for r in reports if "error" in r}


def test_a_whole_data_directory_is_shown_file_by_file(directory: Path) -> None:
    details = {Path(str(r["path"])).name: r["facts"] for r in _report(directory)}
    empty = {"first_index": 0, "last_index": 0, "first_term": 0, "last_term": 0,
             "entries": 0, "truncations": 0, "resets": 0, "marks": 0, "torn_bytes": 0}  # fmt: skip
    assert details == {
        "identity": {
            "node_id": "n1", "members": ["n1", "n2"], "cluster_id": None, "addresses": [],
            "is_joining": False, "is_on_probation": False, "votes_after_term": 0,
            "folder_id": "", "must_have": ["vote", "journal/extent"],
        },
        "extent": {"first_segment": 1, "last_segment": 2},
        "vote": {"term": 4, "voted_for": "n2"},
        segment_name(1): empty
        | {"first_index": 3, "last_index": 4, "first_term": 1, "last_term": 2}
        | {"entries": 2, "marks": 1},
        segment_name(2): empty
        | {"first_index": 5, "last_index": 5, "first_term": 4, "last_term": 4}
        | {"entries": 1, "marks": 2, "truncations": 1},
        "current.snapshot": {
            "last_index": 2, "last_term": 1, "previous_index": 1, "previous_term": 1,
            "generation": 0,
            "chosen_node": "",
            "state_hash": "beef", "members": ["n1", "n2"], "cluster_id": None,
            "chunks": 2, "chunk_bytes": 3,
        },
    }  # fmt: skip


def test_sizes_are_those_of_the_files(directory: Path) -> None:
    for report in _report(directory):
        assert report["bytes"] == Path(str(report["path"])).stat().st_size


def test_the_text_is_for_people_and_shows_no_payload(directory: Path) -> None:
    lines: list[str] = []
    assert main([str(directory)], lines.append) == 0
    text = "\n".join(lines)
    assert f"{directory}/vote: vote, 169 bytes\n    term 4, voted for n2" in text
    assert "first index 3, last index 4" in text
    assert "members n1/n2, cluster id none" in text
    assert "secret" not in text


def test_inspecting_changes_nothing_and_takes_no_lock(directory: Path) -> None:
    data_dir = DataDir.open(directory, node_id="n1", members=["n1", "n2"])
    _segment(directory, 2).write_bytes(_segment(directory, 2).read_bytes() + b"torn")
    before = _contents(directory)
    _report(directory)
    assert _contents(directory) == before
    data_dir.close()


def test_zeros_that_a_running_node_replaces_during_the_read_are_not_damage(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = _segment(directory, 1)
    whole = path.read_bytes()
    reads = [whole, whole[:70] + bytes(20) + whole[90:]]
    monkeypatch.setattr("raftq.storage.inspect.read_file", lambda *_: reads.pop())
    assert "error" not in _report(path)[0]


def test_a_torn_write_is_not_reported_as_damage(directory: Path) -> None:
    _segment(directory, 2).write_bytes(_segment(directory, 2).read_bytes() + b"torn")
    details = _report(_segment(directory, 2))[0]["facts"]
    assert isinstance(details, dict)
    assert details["torn_bytes"] == 4


def test_damage_is_shown_with_its_offset_and_only_where_it_is(directory: Path) -> None:
    damaged = bytearray(_segment(directory, 1).read_bytes())
    damaged[HEADER_BYTES + 40] ^= 1
    _segment(directory, 1).write_bytes(damaged)
    assert _errors(directory) == {str(_segment(directory, 1)): HEADER_BYTES}
    assert _errors(directory / "journal") == {str(_segment(directory, 1)): HEADER_BYTES}
    assert _errors(_segment(directory, 1)) == {str(_segment(directory, 1)): HEADER_BYTES}
    lines: list[str] = []
    assert main([str(directory)], lines.append) == 1
    assert f"DAMAGED at byte {HEADER_BYTES}" in "\n".join(lines)


def test_segments_after_a_damaged_one_are_not_blamed(tmp_path: Path) -> None:
    journal = Journal.open(RealFiles(), tmp_path, segment_bytes=1)
    for index in (1, 2, 3):
        journal.append(index, 1, b"command")
        _sync(journal)
    journal.close()
    damaged = tmp_path / segment_name(2)
    damaged.write_bytes(damaged.read_bytes()[:-1])
    assert _errors(tmp_path) == {str(damaged): HEADER_BYTES}


@pytest.mark.parametrize("name", ["identity", "snapshots/current.snapshot"])
def test_damage_to_any_other_file_is_shown(directory: Path, name: str) -> None:
    (directory / name).write_bytes((directory / name).read_bytes()[:-1])
    assert list(_errors(directory)) == [str(directory / name)]


def test_the_vote_is_damaged_only_if_its_copy_is_too(directory: Path) -> None:
    (directory / "vote").write_bytes(b"torn")
    details = {"term": 4, "voted_for": "n2", "unreadable_copy": "vote"}
    assert _report(directory / "vote")[0]["facts"] == details
    (directory / "vote.new").write_bytes(b"torn")
    assert list(_errors(directory)) == [str(directory / "vote")]


def test_a_missing_segment_is_shown(directory: Path) -> None:
    _segment(directory, 2).rename(_segment(directory, 3))
    assert _errors(directory) == {str(_segment(directory, 2)): 0, str(_segment(directory, 3)): 0}
    sizes = {report["path"]: report["bytes"] for report in _report(directory, code=1)}
    assert sizes[str(_segment(directory, 2))] == 0


@pytest.mark.parametrize("name", ["photo.jpg", "missing", "empty"])
def test_a_path_that_is_not_ours_is_named_on_standard_error(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "photo.jpg").write_bytes(b"x")
    (tmp_path / "empty").mkdir()
    assert main([str(tmp_path / name)]) == 1
    captured = capsys.readouterr()
    assert captured.out == ""
    assert name in captured.err


def test_it_runs_as_a_module(directory: Path) -> None:
    command = [sys.executable, "-m", "raftq.storage.inspect", str(directory / "vote"), "--json"]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert json.loads(output)[0]["facts"] == {"term": 4, "voted_for": "n2"}
