"""Changes of durable tasks with released workers and nodes; see docs/guide/deploying-code.md."""

import json
from contextlib import chdir, contextmanager

import pytest
from tests.integration.operating.test_step_failures_across_versions import SECONDS, worker
from tests.support.compatibility.released import FOURTH_COMMIT, THIRD_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.clusters import raftq, wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.wire.envelope import call_payload

APP = """
import os
from raftq import App, current

app = App()
IS_NEW = os.environ["CODE"] == "new"

def durable(version=1):
    return app.durable(version=version if IS_NEW else 1) if hasattr(app, "durable") else app.task

def pay(provider):
    with open(str(current().task_id), "a") as ledger:
        print(provider, file=ledger)

@durable()
def patched():
    provider = "card" if IS_NEW and current().patched("cards") else "bank"
    current().step(provider, pay, provider)
    current().wait_signal("go")

@durable()
def renamed():
    steps = current().options(formerly="pay") if IS_NEW else current()
    steps.step("charge" if IS_NEW else "pay", pay, "bank")
    current().wait_signal("go")

@durable(version=2)
def versioned():
    current().step("charge" if IS_NEW else "pay", pay, "bank")
    current().wait_signal("go")
"""


class Orders:
    """One task for each way to declare a change."""

    def __init__(self, directory, cluster, client):
        self.directory, self.cluster, self.client = directory, cluster, client
        self.ids = {
            name: client.enqueue("default", call_payload(name, [], {})).uuid
            for name in ("patched", "renamed", "versioned")
        }

    def worker(self, code, commit=None):
        flags, environment = (["-S"], unpack(commit).environment) if commit else ([], {})
        return worker(self.directory, self.cluster, APP, *flags, CODE=code, **environment)

    def start(self, code, commit=None):
        """Run the tasks up to their wait, and wake them once that worker has exited."""
        with self.worker(code, commit):
            wait_until(lambda: all(self.client.steps(x).wait for x in self.ids.values()), SECONDS)
        for task_id in self.ids.values():
            self.client.signal(task_id, "go", b"\xc0")

    def finish(self, code, commit=None):
        with self.worker(code, commit):
            return [self.outcome(name) for name in self.ids]

    def outcome(self, name):
        state = self.client.result(self.ids[name], wait=SECONDS).state
        return " ".join([*(self.directory / str(self.ids[name])).read_text().split(), state])

    def needs(self, name):
        wait = self.client.steps(self.ids[name]).wait
        return wait and wait.needed_code


@contextmanager
def placed_orders(directory, node_commit=None):
    cluster = LocalCluster(directory / "nodes", 1)
    if node_commit:
        cluster.nodes[:] = [UpgradableNode(cluster, 1, unpack(node_commit))]
    with cluster, Client(cluster.addresses, timeout=SECONDS) as client:
        yield Orders(directory, cluster, client)


@pytest.mark.parametrize("commit", [THIRD_COMMIT, FOURTH_COMMIT])
def test_released_records_need_a_patch_or_a_former_name_and_replay_reports_that(tmp_path, commit):
    with placed_orders(tmp_path) as orders:
        orders.start("old", commit)
        with chdir(tmp_path):
            addresses = orders.cluster.addresses
            replay = raftq("replay", "tasks:app", "--json", CODE="new", RAFTQ_ADDRESSES=addresses)
        problems = [x["task"] for x in json.loads(replay.out)["findings"] if not x["is_notice"]]
        assert problems == ["versioned"]
        assert orders.finish("new") == ["bank done", "bank done", "bank bank done"]


def test_a_released_worker_stops_at_a_change_unless_the_version_is_higher(tmp_path):
    with placed_orders(tmp_path) as orders:
        orders.start("new")
        assert orders.finish("old", FOURTH_COMMIT) == ["card dead", "bank dead", "bank bank done"]
        orders.client.retry(orders.ids["patched"])
        orders.client.retry(orders.ids["renamed"])
        assert orders.finish("new")[:2] == ["card done", "bank done"]


def test_tasks_wait_for_newer_code_or_an_operator_on_a_released_node(tmp_path):
    with placed_orders(tmp_path, FOURTH_COMMIT) as orders:
        orders.start("new")
        with orders.worker("old"):
            assert orders.outcome("renamed") == "bank done"
            wait_until(lambda: orders.needs("patched") == "patch 'cards'", SECONDS)
            wait_until(lambda: orders.needs("versioned") == "version 2", SECONDS)
            command = "task", "release", "--name", "patched", "--yes", "--timeout", "50s"
            assert raftq(*command, RAFTQ_ADDRESSES=orders.cluster.addresses).code == 0
            assert orders.outcome("patched") == "card bank done"
        with orders.worker("new"):
            assert orders.outcome("versioned") == "bank done"
