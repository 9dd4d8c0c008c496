"""Calls over HTTP whose answers are checked against the OpenAPI document."""

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from tests.support.real_nodes.json_schema import check
from tests.support.real_nodes.nodes import Answer, call, new_queue

from raftq.local_cluster import NodeProcess

HOUR_MS = 3_600_000


class Api:
    """Calls one node, and checks each answer against the OpenAPI document."""

    def __init__(self, node: NodeProcess) -> None:
        self.node = node
        self.queue = new_queue()
        self._document = call(node, "GET", "/v1/openapi.json").json

    def __call__(
        self, method: str, path: str, body: object = None, *, query: str = "", **values: object
    ) -> dict[str, Any]:
        """Make a call that must succeed."""
        filled = path
        for name, value in {"queue": self.queue, **values}.items():
            filled = filled.replace(f"{{{name}}}", quote(str(value), safe=""))
        answer = call(self.node, method, filled + query, body)
        assert answer.status in (200, 201), (method, filled, answer.body)
        self.check(answer, method, path)
        return answer.json

    def check(self, answer: Answer, method: str, path: str) -> None:
        responses = self._document["paths"][path][method.lower()]["responses"]
        content = responses[str(answer.status)]["content"]["application/json"]
        check(answer.json, content["schema"], self._document)

    def raw(self, method: str, path: str, body: object = None) -> Answer:
        return call(self.node, method, path, body)

    def enqueue(self, *tasks: Mapping[str, object]) -> list[str]:
        answer = self("POST", "/v1/queues/{queue}/tasks", {"tasks": list(tasks)})
        return [each["id"] for each in answer["tasks"]]

    def lease(self, queue: str | None = None, **fields: object) -> list[dict[str, Any]]:
        # The lease is long enough never to expire, because other tests share this cluster.
        body = {"worker": "w1", "lease_ms": 12 * HOUR_MS, **fields}
        path = "/v1/queues/{queue}/leases"
        found: list[dict[str, Any]] = self("POST", path, body, queue=queue or self.queue)["leases"]
        return found

    def task(self, task_id: str, query: str = "") -> dict[str, Any]:
        return self("GET", "/v1/tasks/{id}", id=task_id, query=query)
