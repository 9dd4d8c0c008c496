"""`raftq doctor` notes a quota exactly while it rejects tasks, and its advice lifts it."""

import json
import re

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.installations import installation, one_per_group
from tests.support.real_nodes.secured import SecuredCluster, make_token
from tests.support.real_nodes.shells import Shell

from raftq import Client, QueueFull

PAYLOAD = b"x" * 100
OWNERS = pytest.mark.parametrize("owner", [("quota", "set"), ("queue", "set", "q")], ids=" ".join)


def notes_in(ended):
    findings = json.loads(ended.out)["findings"]
    notes = [finding for finding in findings if finding["code"] == "quota_reached"]
    assert all(note["is_note"] for note in notes) and not ended.err
    return notes


def notes_of(shell):
    return notes_in(shell("doctor", "--json"))


def follow(shell, note):
    (command,) = re.findall(r"`raftq ([^`]*)`", note["advice"])
    shell.words(*command.split())


def numbers(note):
    return [int(number) for number in re.findall(r"\d+", note["text"])]


def limit_each_group(shell, owner, tasks):
    shell.words(*owner, "--max-tasks", tasks)
    if owner[0] == "quota":  # A spread queue's settings already apply to each group.
        shell.words(*owner, "--max-tasks", tasks, "--group", "1")


def assert_full(client):
    with pytest.raises(QueueFull):
        client.enqueue("q", PAYLOAD, timeout="500ms")


@pytest.fixture
def shell(tmp_path):
    with installation(tmp_path, 1) as (cluster,):
        yield Shell(cluster)


@pytest.fixture
def client(shell):
    with Client(shell.cluster.addresses) as client:
        client.set_queue("q", paused=True)  # Without a worker, ready tasks would be a problem.
        yield client


@OWNERS
@pytest.mark.parametrize(
    ("limit", "shown"),
    [(("--max-tasks", "3"), [3, 3]), (("--max-payload-bytes", "399"), [300, 399, 3])],
    ids=["tasks", "bytes"],
)
def test_a_quota_is_noted_once_the_next_task_does_not_fit(shell, client, owner, limit, shown):
    shell.words(*owner, *limit)
    client.cancel(client.enqueue("q", PAYLOAD).uuid)
    client.enqueue_many("q", [PAYLOAD] * 2)
    assert notes_of(shell) == []
    client.enqueue("q", PAYLOAD, delay="1h")
    assert_full(client)
    (note,) = notes_of(shell)
    assert numbers(note) == shown and ("queue q" in note["text"]) == ("q" in owner)
    assert note["text"] in shell.words("doctor", code=0)
    follow(shell, note)
    assert notes_of(shell) == []
    client.enqueue("q", PAYLOAD)


@OWNERS
@pytest.mark.parametrize("option", ["--max-tasks", "--max-payload-bytes"])
@pytest.mark.parametrize(("tasks", "limit"), [(0, "0"), (5, "1")], ids=["zero", "exceeded"])
def test_the_advice_lifts_a_very_low_quota(shell, client, owner, option, tasks, limit):
    for _ in range(tasks):
        client.enqueue("q", PAYLOAD)
    shell.words(*owner, option, limit)
    (note,) = notes_of(shell)
    follow(shell, note)
    client.enqueue("q", PAYLOAD)


def test_other_queues_count_only_towards_the_quota_of_the_cluster(shell, client):
    shell.words("queue", "set", "q", "--max-tasks", "2")
    shell.words("quota", "set", "--max-tasks", "2")
    client.enqueue("q", PAYLOAD)
    client.enqueue("other", PAYLOAD)
    (note,) = notes_of(shell)
    assert "raftq quota set" in note["advice"]


def test_dead_tasks_and_their_cancelled_descendants_count(shell, client):
    parent = client.enqueue("parents", PAYLOAD).uuid
    client.cancel(client.enqueue("q", PAYLOAD).uuid)
    client.enqueue("q", PAYLOAD, depends_on=[parent])
    (lease,) = client.lease("parents", worker="w")
    client.fail(lease.token, "no", is_final=True)
    shell.words("queue", "set", "parents", "--max-tasks", "2")
    shell.words("queue", "set", "q", "--max-tasks", "1")
    assert_full(client)
    shell.words("quota", "set", "--max-tasks", "2")
    of_cluster, of_queue = notes_of(shell)
    assert numbers(of_cluster) == [2, 2, 1, 1]
    assert "queue q" in of_queue["text"] and numbers(of_queue)[:2] == [1, 1]
    client.cancel(parent)
    assert notes_of(shell) == []


@OWNERS
@pytest.mark.parametrize(("full", "prefix"), [(0, "home group: "), (1, "group 1: ")])
def test_only_the_group_that_is_full_is_noted(tmp_path, owner, full, prefix):
    with installation(tmp_path, 2, "q") as (home, _), Client(home.addresses) as client:
        shell = Shell(home)
        client.set_queue("q", paused=True)
        made = one_per_group(lambda: client.enqueue_spread("q", [PAYLOAD])[0], {0, 1})
        client.cancel_many([task.uuid for task in client.tasks() if task.uuid != made[full].uuid])
        limit_each_group(shell, owner, "2")
        assert notes_of(shell) == []
        limit_each_group(shell, owner, "1")
        (note,) = notes_of(shell)
        assert note["text"].startswith(prefix)
        assert note["text"] in shell.words("doctor", code=0)
        follow(shell, note)
        assert notes_of(shell) == []


def test_a_quota_causes_no_problem_for_a_limited_token(tmp_path):
    cluster = SecuredCluster(tmp_path, size=1)
    options = {
        "producer": ("--role", "produce"),
        "worker": ("--role", "work"),
        "scoped": ("--role", "view", "--queue", "q"),
    }
    tokens = {name: make_token(name, *words) for name, words in options.items()}
    with cluster.tokens.open("a") as file:
        file.writelines(f"{line}\n" for _, line in tokens.values())

    def doctor(name):
        variables = cluster.variables | {"RAFTQ_TOKEN": tokens[name][0]}
        return raftq_inside("doctor", "--json", **variables)

    def problems(name):
        findings = json.loads((ended := doctor(name)).out)["findings"]
        return ended.code, [x["code"] for x in findings if x["code"] != "quota_reached"]

    with cluster, Client(cluster.addresses, token=cluster.token, tls_ca=str(cluster.ca)) as client:
        for queue in ("q", "hidden"):
            client.enqueue(queue, PAYLOAD)
            (lease,) = client.lease(queue, worker="w")
            client.fail(lease.token, "no", is_final=True)
        before = {name: problems(name) for name in tokens}
        client.set_quota(max_tasks=2)
        for queue in ("q", "hidden"):
            client.set_queue(queue, max_tasks=1)
        assert {name: problems(name) for name in tokens} == before
        (note,) = notes_in(doctor("scoped"))
        assert "queue q" in note["text"]
