"""An HTTP request with an `Idempotency-Key` is executed once, whichever node gets the retry."""

from collections.abc import Mapping

import pytest
from tests.support.real_nodes.nodes import Answer, call, new_queue

from raftq.local_cluster import LocalCluster

TASKS: Mapping[str, object] = {"tasks": [{"payload": "x"}, {"payload": "y"}]}


class Api:
    """Sends each request to a different node."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._nodes = cluster.nodes
        self._calls = 0

    def __call__(self, key: str | None, method: str, path: str, body: object = None) -> Answer:
        self._calls += 1
        node = self._nodes[self._calls % len(self._nodes)]
        return call(node, method, path, body, {} if key is None else {"Idempotency-Key": key})


@pytest.fixture
def api(cluster: LocalCluster) -> Api:
    return Api(cluster)


def test_an_enqueue_with_the_same_key_is_the_same_tasks(api: Api) -> None:
    queue = new_queue()
    path = f"/v1/queues/{queue}/tasks"
    first, again = (api(queue, "POST", path, TASKS) for _ in range(2))
    assert first.status == again.status == 201 and first.json == again.json
    assert all(task["created"] for task in again.json["tasks"])
    other = api(queue, "POST", path, {"tasks": [{"payload": "z"}]})
    assert other.json["tasks"][0]["id"] not in {task["id"] for task in first.json["tasks"]}
    assert api(None, "GET", f"/v1/queues/{queue}").json["enqueued"] == 3


def test_a_retried_change_returns_the_first_response(api: Api) -> None:
    queue = new_queue()
    path = f"/v1/queues/{queue}/settings"
    assert api(queue, "PATCH", path, {"paused": True}).json["is_changed"] is True
    assert api(f"{queue}-2", "PATCH", path, {"paused": False}).json["is_changed"] is True
    assert api(queue, "PATCH", path, {"paused": True}).json["is_changed"] is True
    assert "paused" not in api(None, "GET", f"/v1/queues/{queue}").json["settings"]


def test_a_lease_with_the_same_key_is_the_same_lease(api: Api) -> None:
    queue = new_queue()
    api(None, "POST", f"/v1/queues/{queue}/tasks", TASKS)
    body = {"worker": "w", "lease_ms": 60_000}
    first, again = (api(queue, "POST", f"/v1/queues/{queue}/leases", body) for _ in range(2))
    token = first.json["leases"][0]["token"]
    assert again.json["leases"][0]["token"] == token
    requeued = [api(f"{queue}-r", "POST", f"/v1/leases/{token}/requeue") for _ in range(2)]
    assert [each.json["state"] for each in requeued] == ["ready", "ready"]


@pytest.mark.parametrize("key", ["", "x" * 257])
def test_an_empty_or_oversized_key_is_rejected(api: Api, key: str) -> None:
    answer = api(key, "POST", f"/v1/queues/{new_queue()}/tasks", TASKS)
    answer.problem(400, "invalid_request")
