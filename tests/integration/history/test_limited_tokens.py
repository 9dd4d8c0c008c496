"""Exports, edits and the commands of the history respect roles and queues of tokens."""

import json

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.history import finish, payload
from tests.support.real_nodes.nodes import call
from tests.support.real_nodes.secured import token_line

from raftq.client import Client
from raftq.local_cluster import LocalCluster

GRANTS = {"admin": "", "mail": ":queue=mail", "view": ":role=view", "produce": ":role=produce"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    tokens = tmp_path_factory.mktemp("tokens") / "tokens"
    tokens.write_text("".join(f"{token_line(x, x)}{grant}\n" for x, grant in GRANTS.items()))
    with LocalCluster(tokens.parent, size=1, settings={"tokens-file": str(tokens)}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def dead(cluster):
    """Return a dead task of each of two queues."""
    with Client(cluster.addresses, token="admin") as client:
        ids = {queue: client.enqueue(queue, payload(queue, 1)).uuid for queue in ("mail", "pay")}
        for lease in client.lease(list(ids), worker="w", count=2):
            client.fail(lease.token, "ValueError: no", is_final=True)
    return ids


def http(cluster, token, line, body=None):
    return call(cluster.nodes[0], *line.split(), body, {"Authorization": f"Bearer {token}"})


def test_a_token_reads_edits_and_exports_only_its_queues(cluster, dead):
    assert http(cluster, "mail", f"GET /v1/tasks/{dead['mail']}/arguments").json["args"] == [1]
    http(cluster, "mail", f"GET /v1/tasks/{dead['pay']}/arguments").problem(404, "unknown_task")
    retry = f"POST /v1/tasks/{dead['pay']}/retry"
    http(cluster, "mail", retry, {"args": [2]}).problem(404, "unknown_task")
    http(cluster, "view", retry, {"args": [2]}).problem(403, "forbidden")
    exported = http(cluster, "mail", "GET /v1/search/export").body.splitlines()
    assert [json.loads(each)["queue"] for each in exported] == ["mail"]
    http(cluster, "produce", "GET /v1/search/export").problem(403, "forbidden")


def test_doctor_reports_only_the_queues_of_its_token(cluster, dead):
    ended = raftq_inside("doctor", RAFTQ_ADDRESSES=cluster.addresses, RAFTQ_TOKEN="mail")
    assert ended.code == 1 and "queue mail" in ended.out and "pay" not in ended.out


def test_a_search_by_ids_returns_only_the_calls_that_a_token_may_see(cluster, dead):
    with Client(cluster.addresses, token="admin") as client:
        finish(client, "pay", [payload("pay", number) for number in range(10)])
        search = "GET /v1/search?task_ids=" + ",".join(str(x.uuid) for x in client.tasks())
    assert len(http(cluster, "view", search).json["tasks"]) == 12
    assert [task["call"] for task in http(cluster, "mail", search).json["tasks"]] == ["mail(1)"]
    http(cluster, "produce", search).problem(403, "forbidden")
    http(cluster, "view", f"{search}&text=pay").problem(400, "invalid_request")
