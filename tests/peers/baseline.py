"""Installs another git revision of raftq, and runs a cluster of either version."""

import sys
from pathlib import Path

from tests.peers.processes import output_of

from raftq.local_cluster import LocalCluster, NodeProcess


def install(revision: str, directory: Path) -> str:
    """Install a revision with this Python and the same pins, and return its interpreter."""
    archive, source, environment = directory / "tar", directory / "source", directory / "venv"
    python, uv = environment / "bin" / "python", (sys.executable, "-m", "uv", "--quiet")
    source.mkdir(parents=True)
    output_of("git", "archive", "--format=tar", "--output", archive, revision)
    output_of("tar", "-xf", archive, "-C", source)
    output_of(*uv, "venv", "--python", sys.executable, environment)
    pins = ("--constraint", "requirements-dev.txt")
    output_of(*uv, "pip", "install", "--python", python, *pins, source, "pydantic")
    return str(python)


class _Node(NodeProcess):
    def __init__(self, cluster: LocalCluster, number: int, python: str) -> None:
        super().__init__(cluster, number)
        self._python = python

    def command(self) -> list[str]:
        return [self._python, *super().command()[1:]]


def cluster_of(python: str, directory: Path) -> LocalCluster:
    """Return three nodes that run the raftq of the given interpreter."""
    cluster = LocalCluster(directory)
    cluster.nodes = [_Node(cluster, number, python) for number in (1, 2, 3)]
    return cluster
