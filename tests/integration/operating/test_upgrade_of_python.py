"""Nodes of the previous release on the oldest Python that it supported work with upgraded ones.

The other upgrade tests run both versions on the current Python.
"""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.integration.operating import test_upgrade
from tests.support.compatibility.released import FIFTH_COMMIT, UpgradableNode, extract, unpack

from raftq.local_cluster import NodeProcess

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]


@pytest.fixture
def old_python(tmp_path):
    """Install the release and its pinned dependencies on Python 3.11, which needs micromamba."""
    prefix, source = tmp_path / "python", tmp_path / "source"
    extract(FIFTH_COMMIT, source)
    create = ["micromamba", "create", "--quiet", "--yes", "--override-channels"]
    subprocess.run([*create, "--channel=conda-forge", "-p", prefix, "python=3.11"], check=True)
    install = [Path(sys.executable).with_name("uv"), "pip", "install", "--quiet"]
    pins = f"--constraint={source}/deploy/requirements.txt"
    subprocess.run([*install, "--python", prefix / "bin/python", pins, source], check=True)
    return str(prefix / "bin/python")


def test_nodes_on_different_pythons_lead_each_other(tmp_path, monkeypatch, old_python):
    def command(node):
        python, *arguments = NodeProcess.command(node)
        return [old_python if node.is_old else python, *arguments]

    monkeypatch.setattr(UpgradableNode, "command", command)
    monkeypatch.setattr(UpgradableNode, "environment", NodeProcess.environment)
    directory = tmp_path / "cluster"
    test_upgrade.test_old_and_upgraded_nodes_lead_each_other(directory, unpack(FIFTH_COMMIT))
