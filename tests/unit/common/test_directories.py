"""A directory that cannot be synced is tolerated, and a failing disk is not."""

import errno
from unittest.mock import Mock

import pytest

from raftq.common.directories import create_directory


@pytest.mark.parametrize(("call", "code"), [("open", errno.EACCES), ("fsync", errno.EINVAL)])
def test_directory_is_created_where_it_cannot_be_synced(tmp_path, monkeypatch, call, code):
    monkeypatch.setattr(f"os.{call}", Mock(side_effect=OSError(code, "")))
    create_directory(tmp_path / "a/b", 0o700)
    assert (tmp_path / "a/b").stat().st_mode & 0o777 == 0o700


def test_failed_sync_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.EIO, "bad disk")))
    with pytest.raises(OSError, match="bad disk"):
        create_directory(tmp_path / "a")
