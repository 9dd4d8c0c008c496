"""The probes of the chart's workers, and the Job that declares an App, with real programs."""

import os
import subprocess
import sys

import pytest
from tests.support.compatibility.released import (
    COMMIT,
    RELEASES,
    UpgradableNode,
    unpack,
)
from tests.support.deployment.chart import arguments_of, pod_templates, render
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq import App, Client
from raftq.local_cluster import LocalCluster

pytestmark = pytest.mark.slow
WORKER = {"image": "shop", "app": "mail:app", "keda": {"enabled": True}, "extraArgs": ["-Iticks"]}
APP = """
from raftq.worker import App
app = App({options})

@app.task(queue="mail", {task_options})
def send() -> None: ...
"""
TICKS = """
from mail import app

@app.schedule(every="1s")
@app.task(queue="ticks")
def tick() -> None: ...
"""


def containers(values=None, **worker):
    """Return the containers with the worker's image by the kind of their owner."""
    pods = pod_templates(render({"workers": {"mail": WORKER | worker}} | (values or {})))
    return {kind: pod["spec"]["containers"][0] for (kind, x), pod in pods.items() if "mail" in x}


class Image:
    """An App, with the `python3` and `raftq` of the current or a released version."""

    def __init__(self, directory, commit=None):
        self.directory, self.health = directory, directory / "health"
        self.environment = ENVIRONMENT | dict(unpack(commit).environment if commit else {})
        self.environment |= {"PATH": str(directory), "RAFTQ_HEALTH_FILE": str(self.health)}
        # The first release has no --include.
        self.worker = {"app": "ticks:app", "extraArgs": []} if commit == COMMIT else {}
        python = f"{sys.executable} -S" if commit else sys.executable
        for name, command in (("python3", python), ("raftq", f"{python} -m raftq.cli.main")):
            (directory / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (directory / name).chmod(0o755)

    def run(self, command):
        options = {"cwd": self.directory, "env": self.environment, "timeout": 120}
        return subprocess.run(command, capture_output=True, text=True, **options)

    def declare(self, addresses, task_options="on='orders'", options="", ticks=TICKS):
        self.environment["RAFTQ_ADDRESSES"] = addresses
        source = APP.format(options=options, task_options=task_options)
        (self.directory / "mail.py").write_text(source)
        (self.directory / "ticks.py").write_text(ticks)
        return self.run(arguments_of(containers(**self.worker)["Job"]))

    def failing_probes(self):
        container = containers()["Deployment"]
        names = ("startup", "readiness", "liveness")
        return [x for x in names if self.run(container[f"{x}Probe"]["exec"]["command"]).returncode]


@pytest.fixture
def node(tmp_path):
    with LocalCluster(tmp_path / "nodes", 1) as cluster:
        yield cluster.nodes[0]


def test_job_declares_the_app_and_keeps_a_removed_schedule(node, tmp_path):
    image = Image(tmp_path)
    done = image.declare(node.native, "on='orders', concurrency=2", "spread=['bulk']")
    assert done.returncode == 0, done.stderr
    with Client(node.native) as client, App(node.native) as publisher:
        assert len(client.limits()) == 1 and client.groups().spread("bulk")
        publisher.publish("orders")
        wait_until(lambda: b'"demand":0' not in node.get("/v1/queues/ticks")[1])

        done = image.declare(node.native, ticks=TICKS.replace("@app.schedule", "#"))
        assert done.returncode == 0 and "schedules_left_over" in done.stderr
        assert len(client.schedules()) == 1 and b'"demand":1' in node.get("/v1/queues/mail")[1]


@pytest.mark.extended
def test_job_fails_if_the_cluster_is_down_or_lacks_topics(tmp_path):
    image, cluster = Image(tmp_path), LocalCluster(tmp_path / "nodes", 1)
    node = UpgradableNode(cluster, 1, unpack(COMMIT))
    cluster.nodes = [node]
    assert image.declare(node.native, options="timeout=1").returncode == 4
    with cluster:
        assert image.declare(node.native, task_options="").returncode == 0
        assert image.declare(node.native).returncode != 0


@pytest.mark.parametrize(
    "commit", [*(pytest.param(x, marks=pytest.mark.extended) for x in RELEASES[:3]), *RELEASES[3:]]
)
def test_released_version_declares_its_app_and_passes_the_probes(node, tmp_path, commit):
    image, has_topics = Image(tmp_path, commit), commit != COMMIT
    done = image.declare(node.native, "on='orders'" if has_topics else "")
    assert done.returncode == 0, done.stderr
    is_before_0_3 = commit in RELEASES[:4]  # Those cannot declare, and have no health file.
    assert ("changed schedules" in done.stdout) == is_before_0_3
    with Client(node.native) as client:
        assert (len(client.schedules()), len(client.bindings())) == (1, has_topics)
    assert image.failing_probes() == ([] if is_before_0_3 else ["startup"])
    image.health.write_text("ready\n")
    assert image.failing_probes() == []


def test_probes_follow_the_health_file(tmp_path):
    image = Image(tmp_path)
    assert image.failing_probes() == ["startup"]
    image.health.write_text("starting\n")
    assert image.failing_probes() == ["readiness"]
    image.health.write_text("ready\n")
    assert image.failing_probes() == []
    os.utime(image.health, (0, 0))
    assert image.failing_probes() == ["liveness"]


def test_job_and_probes_are_omitted_when_they_are_not_wanted():
    assert "Job" not in containers({"maintenance": [0]})
    assert "Job" not in containers(keda={"enabled": True, "minReplicas": 1})
    without = containers(keda={"enabled": True, "declare": False}, probes=False)
    assert "Job" not in without and "livenessProbe" not in without["Deployment"]
