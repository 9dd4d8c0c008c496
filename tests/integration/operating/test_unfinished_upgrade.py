"""While some nodes run a release, operators see which ones, and tasks wait for them."""

import json
import shutil
from contextlib import closing, contextmanager, suppress

import pytest
from tests.integration.operating import newer_features as tasks
from tests.integration.worker.command import WorkerCommand
from tests.support.compatibility import released
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import make_leader, wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import Conflict

SECONDS = 60


def old_cluster(directory, *commits):
    releases = {commit: released.unpack(commit) for commit in set(commits)}
    cluster = LocalCluster(directory / "nodes", len(commits))
    cluster.nodes[:] = [
        released.UpgradableNode(cluster, number, releases[commit])
        for number, commit in enumerate(commits, 1)
    ]
    return cluster


def upgrade(*nodes):
    for node in nodes:
        node.upgrade()
        wait_until(node.is_ready, f"{node.id} ready", SECONDS)


def behind(node, *command):
    findings = json.loads(raftq_inside(*command, "--json", "-a", node.native).out)["findings"]
    return {x["text"].split()[0]: x["text"] for x in findings if x["code"] == "node_behind"}


def wait_until_named(nodes, **fragments):
    def are_named(texts):
        return texts.keys() == fragments.keys() and all(fragments[x] in texts[x] for x in texts)

    asked = [(node, *words) for node in nodes for words in (["doctor"], ["cluster", "status"])]
    wait_until(lambda: all(are_named(behind(*x)) for x in asked), f"{fragments}", SECONDS, 0.2)


def test_nodes_that_are_behind_are_named_by_their_formats(tmp_path):
    commits = released.THIRD_COMMIT, released.FOURTH_COMMIT, released.THIRD_COMMIT
    with old_cluster(tmp_path, *commits) as cluster:
        n1, n2, n3 = cluster.nodes
        upgrade(n1)
        wait_until_named(cluster.nodes, n2="0.2.0 with log format 10", n3="0.2.0 with log format 6")
        upgrade(n2)
        wait_until_named([n1, n2], n3="0.2.0 with log format 6")  # Both must have met it.
        assert n3.stop() == 0
        wait_until_named([n1], n3="behind and unreachable")
        upgrade(n1, n2)  # After a restart, they no longer know its version.
        wait_until_named([n1], n3="unknown")
        with Client([n1.native, n2.native], timeout=SECONDS) as client:
            task = client.enqueue("q", b"")
            with pytest.raises(Conflict, match=r"finish the upgrade[^;]*; n3 [^;]*$"):
                client.cancel(task.id, grace="1h")
            client.remove_member("n3")
        wait_until_named([n1, n2])


def test_a_node_of_the_previous_release_is_named_until_it_is_upgraded(tmp_path):
    with old_cluster(tmp_path, *[released.FIFTH_COMMIT] * 2) as cluster:
        n1, n2 = cluster.nodes
        upgrade(n1)
        wait_until_named(cluster.nodes, n2="0.3.0 with log format 11")
        upgrade(n2)
        wait_until_named(cluster.nodes)


@contextmanager
def working(directory, cluster, monkeypatch):
    shutil.copy(tasks.__file__, directory)
    with cluster, Client(cluster.addresses, timeout=SECONDS) as client, closing(tasks.app):
        monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
        worker = WorkerCommand(directory, cluster.addresses)
        worker.start("newer_features:app", "-q", "default", "-q", "batches", "--processes", "1")
        try:
            yield client, worker
        finally:
            worker.end()


def skip_delays(client, jobs):
    for job in jobs:
        with suppress(Conflict):  # Its delay has just ended.
            client.edit(job.id, delay=0)


def wait_until_requeued(client, jobs, after_token=0):
    def are_requeued():
        statuses = [client.task(job.id) for job in jobs]
        assert [x for x in statuses if x.errors or x.state == "done"] == []
        return all(x.state == "scheduled" and x.token > after_token for x in statuses)

    wait_until(are_requeued, "the tasks to be requeued", SECONDS, 0.1)


def test_tasks_wait_under_an_old_and_a_new_leader_until_the_last_upgrade(tmp_path, monkeypatch):
    def enqueue_all():
        kinds = [tasks.emit, tasks.emit_in_a_step_of_a_process, tasks.rounds, tasks.closing_wait]
        kinds += [tasks.strict, tasks.signal_with_start, tasks.saga]
        kinds += [tasks.graceful_cancel_in_a_task_group]
        jobs = [*(task.enqueue() for task in kinds), tasks.batch.enqueue(1), tasks.batch.enqueue(2)]
        wait_until_requeued(client, jobs)
        return jobs

    cluster = old_cluster(tmp_path, *[released.THIRD_COMMIT] * 3)
    with working(tmp_path, cluster, monkeypatch) as (client, worker):
        n1, n2, n3 = cluster.nodes
        upgrade(n1)
        make_leader(client, n3)
        jobs = enqueue_all()
        upgrade(n2)
        make_leader(client, n1)
        jobs += enqueue_all()

        marks, token = worker.marks(), max(client.task(job.id).token for job in jobs)
        skip_delays(client, jobs)
        wait_until_requeued(client, jobs, token)
        assert worker.marks() == marks, "a function ran again although nothing has changed"

        upgrade(n3)
        skip_delays(client, jobs)
        assert [job.result(SECONDS) for job in jobs] == [None] * len(jobs)
        assert [item.value for item in jobs[0].feed()] == [1]
        assert worker.marks("compensated") == []


def test_steps_and_debounced_calls_wait_for_nodes_that_lack_them(tmp_path, monkeypatch):
    cluster = old_cluster(tmp_path, released.SECOND_COMMIT)
    with working(tmp_path, cluster, monkeypatch) as (client, worker):
        kinds = tasks.step, tasks.sleep, tasks.debounce, tasks.debounced_follow_up
        jobs = [task.enqueue() for task in kinds]
        wait_until_requeued(client, jobs)
        upgrade(*cluster.nodes)
        skip_delays(client, jobs)
        assert [job.result(SECONDS) for job in jobs] == [None] * len(jobs)
        assert worker.marks() == ["charged"]
        assert client.queue("unserved").counts["scheduled"] == 2
