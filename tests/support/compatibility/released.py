"""Runs a released version of raftq alongside the current one.

It is extracted from the git history and shares the installed dependencies.
"""

import fcntl
import os
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest
from tests.support.fork_server import Program

from raftq.local_cluster import LocalCluster, NodeProcess

COMMIT: Final = "32d3526"
SECOND_COMMIT: Final = "2cbff38"
THIRD_COMMIT: Final = "8a254926"
FOURTH_COMMIT: Final = "1a067a8b"
FIFTH_COMMIT: Final = "5416ceb9"
RELEASES: Final = (COMMIT, SECOND_COMMIT, THIRD_COMMIT, FOURTH_COMMIT, FIFTH_COMMIT)
_REPOSITORY: Final = Path(__file__).parents[3]
_UNPACKED: Final = _REPOSITORY / "build" / "releases"
SOURCES: Final = ("cluster", "storage", "client")
_ALONE: Final = "-S"
"""This disables `site`, which would put the current version on the path."""


@dataclass(frozen=True)
class Release:
    """A version that is unpacked in a directory."""

    directory: Path

    @property
    def version(self) -> str:
        return tomllib.loads((self.directory / "pyproject.toml").read_text())["project"]["version"]

    @property
    def environment(self) -> Mapping[str, str]:
        """The environment in which Python imports only this version."""
        paths = [str(self.directory / each) for each in SOURCES]
        return {
            "PYTHONPATH": os.pathsep.join([*paths, sysconfig.get_path("purelib")]),
            "PYTHONDONTWRITEBYTECODE": "",  # Each process would compile the whole version again.
        }

    def start(self, program: Path, *arguments: str) -> subprocess.Popen[str]:
        """Start a Python program that uses this version; the caller ends it."""
        return Program(
            [sys.executable, _ALONE, str(program), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, **self.environment},
        )


def unpack(commit: str = COMMIT) -> Release:
    """Return a released version; skips the test where the repository has no such history.

    All tests share one copy in `build/releases`, so that its modules are compiled only once.
    """
    _UNPACKED.mkdir(parents=True, exist_ok=True)
    release = Release(_UNPACKED / commit)
    with (_UNPACKED / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not release.directory.exists():
            unfinished = _UNPACKED / f"{commit}.unfinished"
            extract(commit, unfinished, "pyproject.toml", *SOURCES)
            _write_metadata(Release(unfinished))
            unfinished.rename(release.directory)
    return release


def extract(commit: str, directory: Path, *paths: str) -> None:
    """Write some paths of a commit to a directory, or by default all of them."""
    archive = subprocess.run(
        ["git", "-C", str(_REPOSITORY), "archive", commit, *paths],
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        pytest.skip(f"no commit {commit} in the history here: {archive.stderr.decode().strip()}")
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", "-"], input=archive.stdout, cwd=directory, check=True)


def _write_metadata(release: Release) -> None:
    """Make a release report its own version instead of the installed one."""
    info = release.directory / "client" / f"raftq-{release.version}.dist-info"
    info.mkdir(exist_ok=True)
    (info / "METADATA").write_text(f"Name: raftq\nVersion: {release.version}\n")
    entry_points = metadata.distribution("raftq").read_text("entry_points.txt")
    (info / "entry_points.txt").write_text(entry_points or "")


class UpgradableNode(NodeProcess):
    """A node of the released version, until it is upgraded."""

    def __init__(self, cluster: LocalCluster, number: int, release: Release) -> None:
        super().__init__(cluster, number)
        self._release: Release | None = release

    @property
    def is_old(self) -> bool:
        return self._release is not None

    def upgrade(self) -> None:
        """Stop the node, and start the current version on its data directory."""
        assert self.stop() == 0, self.last_words()
        self._release = None
        self.start()

    def command(self) -> list[str]:
        python, *arguments = super().command()
        return [python, _ALONE, *arguments] if self.is_old else [python, *arguments]

    def environment(self) -> dict[str, str]:
        known = super().environment()
        return known if self._release is None else {**known, **self._release.environment}
