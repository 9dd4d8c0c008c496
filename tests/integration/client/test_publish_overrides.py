"""An option that a publisher specifies overrides the binding's, even if it is the default."""

import json
import subprocess
import sys
from urllib.request import urlopen

import pytest
from tests.support.compatibility import released
from tests.support.real_nodes.nodes import make_leader

from raftq import App
from raftq.client import Client
from raftq.local_cluster import LocalCluster

BOUND = {"priority": 1, "delay": "1h", "on_conflict": "existing", "on_parent_failure": "run"}
DEFAULTS = {"priority": 5, "delay": 0, "on_conflict": "reject", "on_parent_failure": "cancel"}


def options_of(status):
    return {
        "priority": status.priority,
        "delay": "1h" if status.state == "scheduled" else 0,
        "on_conflict": status.options.on_conflict,
        "on_parent_failure": status.options.on_parent_failure,
    }


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("topics"), 1) as cluster:
        with Client(cluster.addresses) as client:
            client.bind("q", "t", **BOUND)
        yield cluster.nodes[0]


@pytest.mark.parametrize("given", [{}, DEFAULTS, *({x: DEFAULTS[x]} for x in DEFAULTS)], ids=str)
def test_only_the_given_options_override(node, given):
    task = {"payload": "", "options": {}}
    for name, value in given.items():
        fields = task["options"] if name.startswith("on_") else task
        fields[name.replace("delay", "delay_ms")] = value
    body = json.dumps({"task": task}).encode()
    with urlopen(f"http://{node.http}/v1/topics/t/publish", body, timeout=60) as response:
        (posted,) = json.load(response)["tasks"]
    with Client(node.native) as client:
        (copy,) = client.publish("t", b"", **dict.fromkeys(DEFAULTS) | given)
        for task_id in (posted["id"], copy.id):
            assert options_of(client.task(task_id)) == BOUND | given


@pytest.mark.parametrize(("flags", "state"), [([], "scheduled"), (["--delay", "0"], "ready")])
def test_command_overrides_the_delay_only_if_asked(node, monkeypatch, flags, state):
    monkeypatch.setenv("RAFTQ_ADDRESSES", node.native)
    command = [sys.executable, "-m", "raftq", "topic", "publish", "t", "--json", *flags]
    assert json.loads(subprocess.check_output(command, timeout=60))["tasks"][0]["state"] == state


def test_topic_of_an_app_overrides_its_listener():
    app = App()

    @app.task(name="listener", on="t", priority=1, delay="1h")
    def listener() -> None: ...

    with app.testing():
        (job,) = app.topic("t", priority=5, delay=0).publish()
        assert (job.status().priority, job.status().state) == (5, "ready")


def test_explicit_default_is_accepted_during_an_upgrade(tmp_path):
    cluster, old = LocalCluster(tmp_path, 2), released.unpack(released.FIFTH_COMMIT)
    cluster.nodes[:] = [released.UpgradableNode(cluster, number, old) for number in (1, 2)]
    with cluster, Client(cluster.addresses) as admin:
        admin.bind("q", "t", delay="1h")
        cluster.nodes[0].upgrade()
        for leader in cluster.nodes:
            make_leader(admin, leader)
            for member in cluster.nodes:
                with Client(member.native) as client:
                    assert client.publish("t", b"", delay=0)[0].state == "scheduled"
