"""The copy of a data directory that a node keeps before its state is replaced."""

import os
from unittest.mock import Mock

import pytest

from raftq.protocol import limits
from raftq.storage import files, preserved_copy
from raftq.storage.files import RealFiles
from raftq.storage.preserved_copy import preserve

SNAPSHOT = "snapshots/current.snapshot"
KEPT = {name: f"content of {name}" for name in ("identity", "diverged", "journal/1", SNAPSHOT)}


def write(directory, names):
    for name in names:
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(f"content of {name}")


def contents(directory):
    paths = filter(os.path.isfile, directory.rglob("*"))
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


@pytest.fixture
def copy(tmp_path, monkeypatch):
    """Fill a data directory, and return the path of the copy of generation 0."""
    monkeypatch.setattr(RealFiles, "free_bytes", lambda *_: 2 * limits.JOURNAL_RESERVE_BYTES)
    write(tmp_path, [*KEPT, "vote", "lock"])
    return tmp_path / "before-resolution-1"


def test_copy_is_private_omits_the_vote_and_shares_the_snapshot(tmp_path, copy):
    preserve(tmp_path, 0)
    assert contents(copy) == KEPT and copy.stat().st_mode & 0o777 == 0o700
    assert [name for name in KEPT if (copy / name).samefile(tmp_path / name)] == [SNAPSHOT]


def test_everything_is_synced_before_the_copy_appears(tmp_path, copy, monkeypatch):
    was_visible = {}

    def sync(descriptor, **_):
        was_visible[os.fstat(descriptor).st_ino] = copy.exists()

    for module in (files, preserved_copy):
        monkeypatch.setattr(module, "sync_descriptor", sync)
    monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    preserve(tmp_path, 0)
    assert contents(copy) == KEPT and was_visible.pop(tmp_path.stat().st_ino)
    assert was_visible == {path.stat().st_ino: False for path in (copy, *copy.rglob("*"))}


def test_retry_discards_a_partial_copy_and_keeps_a_complete_one(tmp_path, copy):
    write(files.temporary_path(copy), ["leftover"])
    preserve(tmp_path, 0)
    (tmp_path / SNAPSHOT).unlink()
    for generation in (0, 1):
        preserve(tmp_path, generation)
    assert contents(copy) == KEPT
    assert set(contents(tmp_path / "before-resolution-2")) == set(KEPT) - {SNAPSHOT}


@pytest.mark.usefixtures("copy")
def test_copy_that_would_use_the_reserve_of_the_journal_leaves_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(RealFiles, "free_bytes", lambda *_: limits.JOURNAL_RESERVE_BYTES)
    with pytest.raises(OSError, match="No space"):
        preserve(tmp_path, 0)
    assert not list(tmp_path.glob("before-*"))
