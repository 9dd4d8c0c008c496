"""docs/examples/typescript compiles against the OpenAPI document and works with a Python App."""

import json
import runpy
import shutil
import subprocess
from contextlib import ExitStack

import pytest
from tests.support.deployment.files import ROOT, installed, next_to_python
from tests.support.real_nodes.clusters import wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.server.http.openapi import document

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def example(tmp_path):
    """A compiled copy, so that node_modules stays out of the manual. .ci/run installs npm."""
    npm, copy = installed("npm"), tmp_path / "example"
    ignored = shutil.ignore_patterns("node_modules", "build")
    shutil.copytree(ROOT / "docs" / "examples" / "typescript", copy, ignore=ignored)
    (copy / "openapi.json").write_text(json.dumps(document("0")))
    install = ["install", "--no-package-lock", "--prefer-offline", "--no-audit", "--ignore-scripts"]
    for arguments in (install, ["run", "build"]):
        done = subprocess.run([npm, *arguments], cwd=copy, capture_output=True, timeout=240)
        assert done.returncode == 0, (done.stdout + done.stderr).decode()
    return copy


def test_both_directions_work_while_the_leader_is_killed(example, tmp_path, monkeypatch):
    with LocalCluster(tmp_path / "nodes") as cluster, ExitStack() as stack:
        leader = cluster.wait_leader()
        nodes = sorted(cluster.nodes, key=lambda node: node is not leader)
        monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
        monkeypatch.setenv("RAFTQ_NODES", ",".join(f"http://{node.http}" for node in nodes))
        monkeypatch.setenv("RENEW_EVERY_MS", "100")

        def start(*command, **options):
            process = stack.enter_context(subprocess.Popen(command, cwd=example, **options))
            stack.callback(process.kill)
            return process

        python = runpy.run_path(str(example / "polyglot.py"), run_name="polyglot")
        stack.callback(python["app"].close)
        client = stack.enter_context(Client(cluster.addresses, timeout=60))
        start("node", "build/worker.js")
        producer = start("node", "build/producer.js", "Ada", "Grace", stdout=subprocess.PIPE)
        waiting = python["wait_for_file"].enqueue(str(tmp_path / "release"))
        wait_until(lambda: waiting.progress() and client.queue("python").enqueued, 60)

        leader.kill()
        checks = waiting.progress()["checks"]
        # Only a renewal reports progress, so new progress has passed through another node.
        wait_until(lambda: waiting.progress()["checks"] > checks, 60)
        (tmp_path / "release").touch()
        assert waiting.result(timeout=60) is None
        assert waiting.status().attempts == 1
        assert python["split"].enqueue("a,ü", separator=",").result(timeout=60) == ["a", "ü"]

        cancelled = python["wait_for_file"].enqueue(str(tmp_path / "never"))
        wait_until(cancelled.progress, 60)
        cancelled.cancel()
        client.enqueue("node", b"not a call")
        wait_until(lambda: client.queue("node").counts["dead"] == 1, 60)

        # The worker shortens this error, whose 1,000th UTF-16 unit is the first half of an emoji.
        message = "x" * (999 - len("Error: ")) + "😀😀"
        failing = python["throw"].options(max_attempts=1).enqueue(message)
        wait_until(lambda: failing.status().state == "dead", 60)
        assert client.task(failing.id).errors == [f"Error: {message[:-1]}"]

        worker = start(next_to_python("raftq"), "worker", "polyglot:app", "-q", "python")
        stack.callback(worker.wait, 60)
        stack.callback(worker.terminate)
        output, _ = producer.communicate(timeout=120)
        assert [json.loads(line) for line in output.splitlines()] == [
            {"greeting": "Hello, Ada!"},
            {"greeting": "Hello, Grace!"},
        ]
        assert client.queue("python").enqueued == 2
