"""Which paths follow the symlink `current` from the release `1` to the release `2`."""

import os
import shutil
import sys

import pytest

from raftq.worker.supervision.releases import Releases


@pytest.fixture
def root(tmp_path, monkeypatch):
    for release in "12":
        (tmp_path / release / "venv/bin").mkdir(parents=True)
    (tmp_path / "current").symlink_to("1")
    monkeypatch.chdir(tmp_path / "current")
    monkeypatch.setattr(sys, "executable", f"{tmp_path}/1/venv/bin/python")
    monkeypatch.delenv("PWD", raising=False)
    return tmp_path


def next_release(root):
    releases = Releases()
    (root / "current").unlink()
    (root / "current").symlink_to("2")
    shutil.rmtree(root / "1")
    return releases.current()


@pytest.mark.parametrize("source", ["PWD", "PYTHONPATH", "script", "interpreter"])
def test_all_paths_follow_a_symlink_that_one_of_them_names(root, monkeypatch, source):
    monkeypatch.setenv("PATH", f"{root}/1/venv/bin:/bin")
    if source == "script":
        monkeypatch.setattr(sys, "argv", [f"{root}/current/venv/bin/raftq"])
    elif source == "interpreter":
        monkeypatch.setattr(sys, "executable", f"{root}/current/venv/bin/python")
    else:
        monkeypatch.setenv(source, f"{root}/current")
    release = next_release(root)
    assert (release.directory, release.command[0]) == (f"{root}/2", f"{root}/2/venv/bin/python")
    assert release.environment["PATH"] == f"{root}/2/venv/bin:/bin"


@pytest.mark.parametrize("name", ["current/venv", "2", "missing"])
def test_a_stale_pwd_is_ignored(root, monkeypatch, name):
    monkeypatch.setenv("PWD", f"{root}/{name}")
    assert next_release(root).command[0] == f"{root}/1/venv/bin/python"


def test_a_relative_search_path_follows_its_symlink(root, monkeypatch):
    monkeypatch.chdir(root)
    monkeypatch.setenv("PYTHONPATH", "current:other")
    release = next_release(root)
    assert (release.directory, release.environment["PYTHONPATH"]) == (str(root), f"{root}/2:other")


def test_a_symlink_inside_a_release_is_read_from_the_new_one(root, monkeypatch):
    for release in "12":
        os.rename(root / release / "venv", root / f"venv-{release}")
        (root / release / "venv").symlink_to(root / f"venv-{release}")
    monkeypatch.setenv("PWD", f"{root}/current")
    assert next_release(root).command[0] == f"{root}/venv-2/bin/python"
