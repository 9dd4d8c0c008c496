"""The OpenAPI document, generated from the request and response types."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct, structs

from raftq.presentation.feed_items import FeedItemAnswer
from raftq.protocol import limits
from raftq.protocol.fields import TaskState
from raftq.protocol.history import TaskSummary
from raftq.protocol.wire.json_form import form_of
from raftq.server.http import export, feeds
from raftq.server.http.handler import IDEMPOTENCY_KEY
from raftq.server.http.operations import ENDPOINTS, Endpoint
from raftq.server.http.parameters import PATH_KINDS, QUERY_KINDS, path_names, split_http
from raftq.server.http.probes import LiveAnswer, ReadyAnswer
from raftq.server.http.problems import CODES, CONTENT_TYPE


class Path(NamedTuple):
    operation_id: str
    http: str
    summary: str
    answer: type[Struct] | None = None
    body: type[Struct] | None = None
    status: int = 200
    needs_token: bool = True
    content_type: str = "application/json"


_OPERATION_IDS: Final[Mapping[str, str]] = {
    "GET /v1/tasks": "listTasks",
    "GET /v1/newest-tasks": "listNewestTasks",
    "GET /v1/task-names": "listTaskNames",
    "GET /v1/tasks/{id}/why": "explainTask",
    "GET /v1/tasks/{id}/call": "getCall",
    "GET /v1/tasks/{id}/arguments": "getArguments",
    "GET /v1/tasks/{id}/restart-points": "getRestartPoints",
    "GET /v1/tasks/{id}/repair": "getRepairPlan",
    "POST /v1/tasks/{id}/repair": "repairTask",
    "POST /v1/tasks/{id}/signals": "sendSignal",
    "GET /v1/queues": "listQueues",
    "GET /v1/queues/{queue}/settings": "getQueueSettings",
    "PATCH /v1/queues/{queue}/settings": "setQueueSettings",
    "POST /v1/queues/{queue}/purge": "purgeQueue",
    "GET /v1/bindings": "listBindings",
    "GET /v1/values/{key}": "getValue",
    "DELETE /v1/values/{key}": "deleteValue",
    "GET /v1/workers": "listWorkers",
    "GET /v1/quota": "getQuota",
    "GET /v1/limits": "listLimits",
    "DELETE /v1/limits/{key}": "deleteLimit",
    "DELETE /v1/queues/{queue}/overrides/{task_name}": "deleteOverride",
    "GET /v1/schedules": "listSchedules",
    "GET /v1/schedules/{name}": "getSchedule",
    "GET /v1/cluster/members/{member}/changes": "listChanges",
}
"""The ids that are not derived from the operation's name. Generated clients use the ids as method
names, so a released one must not change."""


def _operation_id(endpoint: Endpoint) -> str:
    method, path, name = endpoint.method, endpoint.path, endpoint.operation.name
    first, *rest = (f"get_{name}" if method == "GET" else name).split("_")
    return _OPERATION_IDS.get(f"{method} {path}", first + "".join(map(str.title, rest)))


_EVENTS: Final = "?queue&name&state&task_id&position&timeout_ms"
_OTHER_PATHS: Final = (
    Path(
        "streamFeed",
        "GET /v1/tasks/{id}/feed?after&timeout_ms",
        "Stream the feed of a task as server-sent events, resuming after Last-Event-ID",
        FeedItemAnswer,
        content_type="text/event-stream",
    ),
    Path(
        "listFeedItems",
        "GET /v1/tasks/{id}/items?after&wait_ms&timeout_ms",
        "Read the feed of a task after a position, waiting for items",
        feeds.FeedPageAnswer,
    ),
    Path(
        "listLatestItems",
        "GET /v1/tasks/{id}/latest?name&wait_ms&timeout_ms",
        "Read the latest item of each name in a feed, or wait for that of one name",
        feeds.LatestAnswer,
    ),
    Path(
        "emit",
        "POST /v1/leases/{token}/items",
        "Append items to the feed of a leased task",
        feeds.EmittedAnswer,
        feeds.EmitBody,
    ),
    Path("streamEvents", f"GET /v1/events{_EVENTS}", "Stream events as server-sent events"),
    Path(
        "streamEventsOverWebSocket", f"GET /v1/events/ws{_EVENTS}", "Stream events over a WebSocket"
    ),
    Path(
        "exportSearch",
        f"GET /v1/search/export?{'&'.join(export.FILTERS)}&timeout_ms",
        "Stream all matches of a search as JSON Lines",
        form_of(TaskSummary).kind,
        content_type=export.CONTENT_TYPE,
    ),
    Path("getBackup", "GET /v1/backup?consistency&timeout_ms", "Take a backup and download it"),
    Path("getOpenApi", "GET /v1/openapi.json", "This document"),
    Path("getLiveness", "GET /livez", "Liveness probe", LiveAnswer, needs_token=False),
    Path("getReadiness", "GET /readyz", "Readiness probe", ReadyAnswer, needs_token=False),
    Path("getMetrics", "GET /metrics?queue", "Prometheus metrics"),
)


def _path_of(endpoint: Endpoint) -> Path:
    return Path(
        _operation_id(endpoint),
        endpoint.route.http,
        endpoint.route.summary or endpoint.operation.summary,
        endpoint.answer_kind(),
        endpoint.body,
        endpoint.status,
    )


def document(version: str) -> dict[str, Any]:
    # The response types are derived here, because doing that at import would delay every start.
    entries = [*map(_path_of, ENDPOINTS), *_OTHER_PATHS]
    types = [entry.body for entry in entries] + [entry.answer for entry in entries]
    _, schemas = msgspec.json.schema_components(
        [kind for kind in types if kind is not None], ref_template="#/components/schemas/{name}"
    )
    for schema in schemas.values():
        _adapt_to_generators(schema)
    paths: dict[str, Any] = {}
    for entry in entries:
        method, path, _ = split_http(entry.http)
        paths.setdefault(path, {})[method.lower()] = _describe(entry)
    whole: dict[str, Any] = {
        "openapi": "3.1.0",
        "info": {"title": "raftq", "version": version},
        "paths": paths,
        "security": [{"token": []}, {}],  # The empty entry: a node may require none.
        "components": {
            "schemas": {**schemas, "Problem": _PROBLEM},
            "securitySchemes": {"token": _TOKEN},
        },
    }
    # JSON Schema patterns are ECMAScript, in which `$` means Python's `\Z`.
    text = msgspec.json.encode(whole).replace(rb"\\Z", b"$")
    return msgspec.json.decode(text, type=dict[str, Any])


def _adapt_to_generators(schema: dict[str, Any]) -> None:
    """Rewrite a schema in place, without changing which values it accepts.

    openapi-typescript makes a property with a `default` required, and treats an object without
    `additionalProperties` as empty. Other generators reject an array without `items`.
    """
    if (default := schema.pop("default", None)) is not None:
        schema["x-default"] = default
        note = f"Defaults to `{msgspec.json.encode(default).decode()}`."
        schema["description"] = f"{schema.get('description', '')} {note}".lstrip()
    if schema.get("type") == "object" and "properties" not in schema:
        schema.setdefault("additionalProperties", True)
    if schema.get("type") == "array":
        schema.setdefault("items", {})
    parts: list[Any] = [*schema.get("properties", {}).values(), *schema.get("anyOf", ())]
    for part in (*parts, schema.get("items"), schema.get("additionalProperties")):
        if part and part is not True:
            _adapt_to_generators(part)


_TOKEN: Final = {
    "type": "http",
    "scheme": "bearer",
    "description": "An API token from `raftq token new`. Required if the node has a tokens file.",
}
_IDEMPOTENCY_KEY: Final[dict[str, Any]] = {
    "name": IDEMPOTENCY_KEY,
    "in": "header",
    "required": False,
    "schema": {"type": "string", "minLength": 1, "maxLength": limits.KEY_CHARACTERS_MAX},
}
_PROBLEM: Final[dict[str, Any]] = {
    "type": "object",
    "description": "RFC 9457 problem details",
    "required": ["type", "title", "status", "code", "detail"],
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "code": {"type": "string", "enum": CODES},
        "detail": {"type": "string"},
        "reason": {"type": "string"},
        "retry_after_ms": {"type": "integer"},
    },
}


def _describe(entry: Path) -> dict[str, Any]:
    success: dict[str, Any] = {"description": "Success"}
    if entry.answer is not None:
        success["content"] = _content(entry.content_type, entry.answer.__name__)
    failure = {"description": "An error", "content": _content(CONTENT_TYPE, "Problem")}
    described: dict[str, Any] = {
        "operationId": entry.operation_id,
        "summary": entry.summary,
        "parameters": _parameters(entry.http),
        "responses": {str(entry.status): success, "default": failure},
    }
    if entry.body is not None:
        content = _content("application/json", entry.body.__name__)
        is_required = any(field.required for field in structs.fields(entry.body))
        described["requestBody"] = {"required": is_required, "content": content}
    if not entry.needs_token:
        described["security"] = []
    return described


def _content(content_type: str, schema_name: str) -> dict[str, Any]:
    return {content_type: {"schema": {"$ref": f"#/components/schemas/{schema_name}"}}}


def _parameters(http: str) -> list[dict[str, Any]]:
    method, path, query = split_http(http)
    in_path = [
        {"name": name, "in": "path", "required": True, "schema": _schema(PATH_KINDS[name])}
        for name in path_names(path)
    ]
    kinds = QUERY_KINDS
    if path.startswith("/v1/events"):
        kinds = {**kinds, "state": list[TaskState]}
    if path.endswith(("/feed", "/items")):
        kinds = {**kinds, "after": str}
    in_query = [
        {"name": name, "in": "query", "required": False, "schema": _schema(kinds[name])}
        for name in query
    ]
    return in_path + in_query + ([] if method == "GET" else [_IDEMPOTENCY_KEY])


def _schema(kind: Any) -> dict[str, Any]:
    """Return the schema of a type with all references, such as enums, inlined."""
    (schema,), components = msgspec.json.schema_components([kind])
    text = msgspec.json.encode(schema).decode()
    for name, component in components.items():
        reference = f'{{"$ref":"#/$defs/{name}"}}'
        text = text.replace(reference, msgspec.json.encode(component).decode())
    return msgspec.json.decode(text, type=dict[str, Any])
