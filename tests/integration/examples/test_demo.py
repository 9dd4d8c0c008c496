"""The demos kill nodes in the middle of a workload, and report whether tasks were lost.

The tests in tests/compose run the Compose demo on a Docker engine.
"""

import asyncio
import importlib
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.asyncs import asynchronous
from tests.support.fork_server import Program
from tests.support.real_nodes.installations import clusters

from raftq.client import AsyncClient

DEMO = Path(__file__).parents[3] / "docs" / "examples" / "demo" / "main.py"
FILES = 90
NOTHING_LOST = rf"tasks {FILES}, results {FILES}, lost 0, recorded twice 0, failover \d+ ms"
pytestmark = pytest.mark.failover


@pytest.fixture
def demo(monkeypatch):
    """The demo's module `workload`, which forks its workers."""
    monkeypatch.syspath_prepend(DEMO.parent)
    module = importlib.import_module("workload")
    monkeypatch.setattr(module, "subprocess", Program.as_module())
    return module


def test_the_demo_runs_as_a_program():
    command = [sys.executable, DEMO, "--files", str(FILES), "--kill", "leader", "--at", "1"]
    finished = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert re.search(NOTHING_LOST, finished.stdout)


@pytest.mark.usefixtures("demo")
@pytest.mark.parametrize(("victim", "part"), [("leader", 0), ("follower", 0.3), ("all", 0.5)])
def test_nothing_is_lost_or_recorded_twice_whichever_node_is_killed(
    victim, part, monkeypatch, capsys
):
    monkeypatch.setattr(
        sys, "argv", ["demo", f"--files={FILES}", f"--kill={victim}", f"--at={part}"]
    )
    with pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_path(str(DEMO), run_name="__main__")
    assert re.search(NOTHING_LOST, capsys.readouterr().out)


@asynchronous
async def test_tasks_that_the_cluster_no_longer_has_are_reported_as_lost(tmp_path, demo):
    with clusters(tmp_path, 1) as (cluster,):
        (node,) = cluster.nodes
        async with AsyncClient(cluster.addresses, timeout=60) as client:
            workload = demo.Workload(client)

            async def erase_the_node():
                await workload.wait_until_done(5)
                node.kill()
                shutil.rmtree(node.directory)
                node.start()

            with demo.workers([cluster.addresses], tmp_path) as ack_logs:
                await workload.run([DEMO] * 5, erase_the_node)
                await workload.run([DEMO] * 3, lambda: asyncio.sleep(0))
            report = await workload.verify(ack_logs)
    assert (report.accepted, report.finished, report.lost) == (8, 3, 5)
    assert not report.has_passed


@pytest.mark.parametrize(
    ("docker", "message"),
    [
        (None, "Docker is not installed"),
        ("echo permission denied >&2; exit 1", "Docker is not running.*permission denied"),
        ('[ "$1" = ps ]', "Docker Compose is not installed"),
    ],
)
def test_the_compose_demo_explains_what_is_missing(tmp_path, docker, message):
    if docker is not None:
        (tmp_path / "docker").write_text(f"#!/bin/sh\n{docker}\n")
        (tmp_path / "docker").chmod(0o755)
    command = [sys.executable, DEMO.with_name("compose.py")]
    finished = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert finished.returncode == 2 and "Traceback" not in finished.stderr
    assert re.search(message, finished.stderr, re.DOTALL)
