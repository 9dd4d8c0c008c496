"""The commands in docs/operating/backup.md work as documented."""

import re
import shlex
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.documentation.manual import Page
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.real_nodes.nodes import state_hash
from tests.support.real_nodes.old_and_new import content

from raftq.client import Client
from raftq.local_cluster import LocalCluster

PAGE = Page("operating/backup.md")


@pytest.fixture
def cluster(tmp_path: Path) -> Generator[LocalCluster]:
    """A cluster with some tasks."""
    with LocalCluster(tmp_path / "data") as started:
        with Client(started.addresses) as client:
            for number in range(5):
                client.enqueue("mail", b"%d" % number)
        yield started


def commands(heading: str, data: str) -> list[list[str]]:
    """Return the arguments of a section's `raftq` commands, with `data` for /var/lib/raftq."""
    section = PAGE.text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"^ *```sh\n(.*?)^ *```$", section, re.M | re.S)
    lines = [line.strip() for block in blocks for line in block.splitlines()]
    assert lines and all(line.startswith("raftq ") for line in lines), lines
    return [shlex.split(line.replace("/var/lib/raftq", data))[1:] for line in lines]


def run(words: list[str], directory: Path, cluster: LocalCluster) -> str:
    ended = subprocess.run(
        [sys.executable, "-m", "raftq.cli.main", *words],
        input="n1\n",  # `raftq recover` asks for the node's id.
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        cwd=directory,
        env=ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses},
    )
    assert ended.returncode == 0, (words, ended.stderr)
    return ended.stdout


def test_a_backup_is_taken_and_restored(cluster: LocalCluster, tmp_path: Path) -> None:
    agreed = state_hash(cluster)
    for heading in ("Take a backup", "Restore a backup", "Test a restore"):
        for words in commands(heading, "restored"):
            assert agreed in run(words, tmp_path, cluster), words
    assert (tmp_path / "restored" / "n1" / "identity").exists()


def test_a_survivor_is_recovered_into_a_backup(cluster: LocalCluster, tmp_path: Path) -> None:
    agreed = state_hash(cluster)
    cluster.kill_all()
    for words in commands("Recover from a lost majority", "data"):
        assert agreed in run(words, tmp_path, cluster), words
    assert content(tmp_path / "survivor.backup")[0].state_hash == agreed
