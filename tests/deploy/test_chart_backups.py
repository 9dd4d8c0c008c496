"""The chart's backup Job never deletes a backup unless it has saved a complete one."""

import fcntl
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from raftq.kubernetes import backups


@pytest.fixture
def back_up(tmp_path, monkeypatch):
    """Take a backup with a command that writes `content`, if any, and exits with `status`."""

    def take(content, status, keep=1):
        def run(command, check):
            if content:
                Path(command[-1]).write_text(content)
            return CompletedProcess(command, status)

        monkeypatch.setattr(backups.subprocess, "run", run)
        return backups.take_backup(tmp_path, keep, [])

    return take


def contents(root):
    return {file.parent.name: file.read_text() for file in root.glob("*/raftq.backup")}


def test_groups_that_were_saved_are_kept_apart_until_a_later_run_saves_something(back_up, tmp_path):
    assert back_up("complete", 0) == 0
    complete = contents(tmp_path)
    assert back_up("one group", 4) == 4
    assert back_up("", 1) == 1
    assert contents(tmp_path) == complete | {"incomplete": "one group"}


def test_oldest_backups_are_deleted(back_up, tmp_path):
    for year in ("2002", "2004", "2001", "2003"):
        (directory := tmp_path / f"{year}-01-01T000000Z").mkdir()
        (directory / "raftq.backup").write_text(year)
    assert back_up("new", 0, keep=3) == 0
    assert sorted(contents(tmp_path).values()) == ["2003", "2004", "new"]


def test_new_backup_is_kept_even_if_another_has_a_later_time(back_up, tmp_path):
    (tmp_path / "2999-01-01T000000Z").mkdir()
    assert back_up("new", 0) == 0
    assert list(contents(tmp_path).values()) == ["new"]


def test_backup_that_is_being_written_is_left_alone(back_up, tmp_path):
    (tmp_path / "running").mkdir()
    (tmp_path / "running/raftq.backup").write_text("first")
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert back_up("second", 0) == 1
    assert contents(tmp_path) == {"running": "first"}
