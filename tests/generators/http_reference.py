"""Render the routes and objects of docs/reference/http-api.md from the OpenAPI document.

The document provides the names, types, ranges and defaults. The meanings of the request fields are
in `MEANINGS`, and a field without one stops the generator.
"""

import json
import re
import textwrap
from collections.abc import Iterator
from typing import Any, Final, TypeAlias

from raftq.protocol import limits
from raftq.server.http.openapi import document

Schema: TypeAlias = dict[str, Any]

SECTIONS: Final = {
    "History routes": r"/v1/(search|statistics|errors|workflows|findings|.*}/(rec|workf|runs))",
    "Task routes": r"/v1/(tasks|newest-tasks|task-names|sweeps|resumes|signals|"
    r"queues/\{queue\}/tasks)",
    "Lease and worker routes": r"/v1/(leases|workers|queues/\{queue\}/leases)",
    "Topic and key-value routes": r"/v1/(topics|bindings|values|queues/\{queue\}/(un)?bind)",
    "Queue, limit and quota routes": r"/v1/(queues|limits|quota)",
    "Schedule routes": r"/v1/schedules",
    "Cluster and node routes": r"/",
}
"""A route belongs to the first section whose pattern matches its path."""

NOTES: Final = {
    "POST /v1/queues/{queue}/tasks": "A task whose `id` exists is not created again. If the "
    "existing task has another payload or queue, the response is 409 `conflict`.",
    "POST /v1/tasks": "A task may depend on an earlier task of the same request.",
    "GET /v1/tasks": "A task must match every filter. A page scans at most "
    f"{limits.TASKS_LOOKED_AT_MAX:,} tasks, so it can be empty without being the last.",
    "GET /v1/tasks/{id}": "A task whose outcome was evicted returns 410 `forgotten_task`. "
    "`history` has the newest unsuccessful attempts, and `token` is that of the newest lease.",
    "GET /v1/tasks/{id}/result": "When `wait_ms` runs out, the response has the current state. "
    "The wait continues across a leader change.",
    "GET /v1/tasks/{id}/why": "The `rule` of a reason is `not_before`, `parents`, `order_key`, "
    "`sleep`, `signal`, `tasks`, `limit_key`, `unconfirmed`, `paused`, `queue_concurrency`, "
    "`queue_rate`, `memory`, `behind` (other tasks are ahead), `leased`, `over` (finished) or "
    "`nothing`.",
    "POST /v1/tasks/{id}/cancel": "The task may be waiting, leased or dead. The worker of a "
    "leased task gets 409 `cancelled` on its next request for that lease.",
    "POST /v1/tasks/{id}/signals": "The signal is kept until the task waits for it. The response "
    "is 409 `conflict` if the task is in a final state, or has "
    f"{limits.SIGNALS_UNREAD_MAX} unread signals.",
    "GET /v1/tasks/{id}/steps": "A `value` is null if its bytes are not MessagePack. The steps of "
    "a finished task are in its record.",
    "GET /v1/tasks/{id}/feed": "Each message has one such object; see "
    "[the events of a feed](../integrations/http.md#follow-a-tasks-feed).",
    "GET /v1/resumes": "`descendants` would resume if the `dead` tasks were retried, and "
    "`resumable` ones could no longer resume if they were discarded.",
    "POST /v1/sweeps": "Repeat the request with `after` set to `next_after`, and with the `until` "
    "of the response, until `next_after` is null.",
    "POST /v1/queues/{queue}/purge": "It is paginated like `POST /v1/sweeps`.",
    "POST /v1/queues/{queue}/leases": "Each lease has a fencing token, which grows across the "
    "leases of one Raft group, and so of one task.",
    "POST /v1/leases/{token}/fail": "The state in the response is `ready` or `scheduled` if the "
    "task will be retried, and `dead` otherwise.",
    "POST /v1/leases/{token}/requeue": "This does not use up an attempt.",
    "GET /v1/queues/{queue}": "The counts include tasks whose outcomes were evicted. "
    "A queue that does not exist has counts of 0.",
    "DELETE /v1/queues/{queue}": "The response is 409 `conflict` while the queue has unfinished "
    "or dead tasks, or a schedule.",
    "POST /v1/topics/{topic}/publish": "For the subscribers of an App, give the task a `call` "
    "whose name is the topic.",
    "DELETE /v1/schedules/{name}": "The tasks that it has enqueued remain.",
    "GET /v1/cluster": "Nodes with an equal `applied_index` have an equal `state_hash`. The `role` "
    "of a member is `leader`, `follower`, `candidate` or, if it is unreachable, `unknown`.",
    "POST /v1/cluster/members": "The node becomes a voter once it has caught up. For an existing "
    "member, this changes its address. The response is 409 `conflict` if the cluster has "
    f"{limits.MEMBERS_MAX} members or another member has the address.",
    "DELETE /v1/cluster/members/{member}": "Its process stops. The response is 409 `conflict` if "
    "no voter would remain, or the leader could not reach a majority of them.",
    "GET /v1/cluster/members/{member}/status": "The response is 409 `conflict` if the member "
    "cannot be reached.",
    "GET /readyz": "The response is 503 `not_ready`, with the reason, while the node has no "
    "leader, is catching up or is shutting down.",
}

_PAGE: Final = "The `next_after` of the previous page."
_BASE64: Final = "The same in Base64, for binary data."
_MEANINGS: Final = f"""
about: A description of the worker.
action: `redrive` (retry) and `discard` apply to dead tasks, `move` to waiting and dead ones.
after: {_PAGE}
after_binding: {_PAGE}
after_key: {_PAGE}
after_name: {_PAGE}
after_worker: {_PAGE}
ageing_ms: The waiting time that counts as one priority level. 0 makes priorities strict.
amount: The number to add.
app: The App, such as `mail:app`.
app_version: The version of the App.
args: The positional arguments.
/v1/queues/{{queue}}/overrides/{{task_name}}.fair_key: Only for the calls with this fair key.
RetryBody.args: All positional arguments. Omit it to keep them.
RetryBody.kwargs: All keyword arguments. Omit it to keep them.
RestartPoints.kept: For each possible `from_step`, the number of `steps` that the task keeps.
RestartPoints.steps: The successful steps and waits, in order.
TaskArguments.hidden: Why the arguments are missing, if codecs have encrypted or offloaded them.
TaskArguments.is_editable: Whether a retry can replace the arguments.
at_least: Nothing changes if the sum would be lower.
at_most: Nothing changes if the sum would be higher.
attempts_max: Failed attempts before the task is dead. On a task, 0 uses the queue's setting.
backoff: The delay before a retry. A task's own backoff overrides that of its queue.
base_ms: The delay before the first retry.
before: {_PAGE}
burst: The size of the bucket.
call: A call of an App's task, instead of a payload. Invalid arguments make the task dead.
check_queue: The queue that receives the task if it is not confirmed in time.
concurrency: The maximum number of tasks that are leased at a time.
confirm_within_ms: If above 0, the task is only prepared, and must be confirmed within this time.
confirmation: The `confirmation` of the plan that `GET /v1/tasks/{{id}}/repair` has returned.
count: The maximum number of tasks to lease.
count_max: The page size, 100 by default. With 0, tasks are only counted, in `matched`.
crashes_max: Crashes before the task is dead. On a task, 0 uses the queue's setting.
cron: A cron expression with five fields.
debounce_key: The task replaces the waiting tasks with this key. `delay_ms` is the debounce time.
debounce_max_ms: The latest start, counted from the oldest replaced call. 0 is unlimited.
delay_ms: The delay before the task can start.
depends_on: The ids of the parents, which must finish first.
dry_run: Only count the tasks.
enqueue_rate: The rate at which tasks may be enqueued. Above it, enqueues get 429 `rate_limited`.
enqueued_after_ms: Only tasks enqueued after this timestamp.
enqueued_before_ms: Only tasks enqueued before this timestamp.
error: The error message.
error_contains: Only tasks whose newest error contains this string.
error_group: Only tasks whose latest error is in this `group` of `GET /v1/errors`.
every_ms: The interval between ticks.
expires_after_ms: The task expires if it has not started this long after its enqueue. 0 is never.
expires_at_ms: The task expires if it has not started by this timestamp. 0 is never.
expires_unused_ms: Delete the queue when it has not been used for this long.
fair_key: The keys of a queue take turns, according to their weights.
fair_weights: The weight of each fair key. Other keys have the weight 1.
filter: The tasks to change.
follow_ups: Tasks to enqueue atomically with the ack. If they are rejected, the lease stays held.
from_step: The first step to run again, with new idempotency keys. See `/restart-points`.
grace_ms: How long a task that has started may clean up. 0 cancels it at once.
headers: Strings that the worker receives with the call, such as a `traceparent`.
history_ms: How long finished tasks stay in the history. 0 records nothing.
host: The host name.
id: A UUID or a string id. Set it to make retries safe; the node generates one otherwise.
if_absent: Write only if the key has no value.
is_crash: Count the attempt as a crash instead of a failure.
is_final: Make the task dead without further retries.
is_leaving: Remove the worker from the list now.
is_waiting: Only waiting tasks, or with false none of them. The state `scheduled` includes them.
jitter_ms: The maximum random delay of each run.
jitter_percent: The maximum share by which the delay is shortened.
kind: How the delay grows after failure n: `base`, `base * n` or `base * 2^(n-1)`.
kwargs: The keyword arguments.
lease_ms: The duration of the lease, from now.
limit_key: The task counts towards the limit of this key.
max_ms: The longest delay.
min_index: A stale read waits until the node has applied this log index.
missed: Which of the ticks that passed without a leader are run.
name: The task name.
not_before_at_ms: The earliest start, as a timestamp. On enqueue, the later of the two times wins.
on_conflict: If the unique key is taken: return that task, return 409 `key_taken`, or replace it.
on_parent_failure: If a parent does not succeed: cancel the task, run it, or wait for a retry.
options: The less common options of the task.
order_key: Tasks with this key run one at a time, in the order in which they were enqueued.
overlap: What a tick does while the task of an earlier tick is unfinished.
parts: The tasks, grouped by queue.
pattern: A topic pattern, whose words may be `*` and `#`.
paused: While this is true, no task is leased. Enqueues and acks continue.
payload: The payload as text.
payload_base64: {_BASE64}
payload_bytes_max: The maximum total payload size of the unfinished tasks.
peer_address: The address for other nodes, as `host:port`.
per_ms: The length of the period.
position: Start after this position; see [Event streams](#event-streams).
priority: The priority. 0 is the highest.
process: The process id.
progress: The progress as text. If it is omitted, the previous progress remains.
progress_base64: {_BASE64}
progress_value: The progress of an App's call as any JSON value, for `job.progress()`.
queue: The queue.
queues: The queues that the worker serves.
raftq_version: The version of raftq.
rate: The rate at which tasks may start.
request_id: A retry with the same worker and request id returns the same leases.
result: The result as text.
result_base64: {_BASE64}
result_ttl_ms: How long the outcome is kept. On a task, 0 uses the queue's setting.
result_value: The result of an App's call as any JSON value, for `job.result()`.
secret: The positions and keywords of the arguments that are never shown.
signal: Only tasks that are waiting for this signal.
since_ms: The earliest finish time, or enqueue time of an unfinished task.
slots: The concurrency of the worker.
span: The period, which ends now.
/v1/statistics.sort: The column by which the names are sorted. `change` implies `compare`.
/v1/statistics.reverse: Whether to reverse the order, which is descending except for names.
/v1/statistics.compare: Whether to compare with the previous period of the same length.
started_at_ms: The start time of the worker.
state: Only this state. The parameter can be repeated. Only a search accepts `failed`.
states: Only tasks in these states.
task: The task to copy to each subscriber.
task_id: Only events of this task.
task_ids: The tasks that would be retried, separated by commas. The filters are then ignored.
tasks: The tasks to enqueue.
tasks_max: The maximum number of unfinished tasks. Above it, enqueues get 503 `queue_full`.
text: Words that must all occur in the call, the keys or the latest error, or one task's id.
timezone: The IANA time zone of `cron`.
to: The new leader. The default is the most up-to-date voter.
to_queue: The destination of `move`.
ttl_ms: The time to live. 0 keeps the value until it is deleted.
unique_key: At most one unfinished task has this key.
unique_ms: How long the unique key is held. 0 holds it until the task has finished.
token: The fencing token of the attempt, from the status of the task.
until: The `until` of the previous page, which excludes tasks that were enqueued since the start.
until_ms: The latest finish time, or enqueue time of an unfinished task.
value: The value as text.
value_base64: {_BASE64}
wait_ms: How long to wait (long polling), in addition to `timeout_ms`.
worker: The name of the worker.
ResolveDisputeBody.id: The node whose state wins.
AddMemberBody.id: The node id.
EmitBody.after: The position after which the items are appended.
EmitBody.items: The items and retry markers.
FeedItemBody.discard_after: A retry marker discards the items of its step after this position.
FeedItemBody.kind: Whether this is an item or a retry marker.
FeedItemBody.name: The name of the item.
FeedItemBody.step: The step that emitted the item, or whose items are discarded.
FeedItemBody.value: Any JSON value, of up to 64 KiB as MessagePack.
FailBody.delay_ms: The delay before the retry, instead of the backoff.
PurgeBody.tasks_max: The maximum number of tasks that this request changes.
Rate.count: The number of tasks per period.
ScheduleBody.paused: While this is true, the schedule enqueues nothing.
SignalBody.idempotency_key: A repeat with this task, name and key has no effect.
SignalBody.name: The name of the signal.
SignalBody.value: Any JSON value, of up to 64 KiB as MessagePack.
SignalBody.value_base64: The stored bytes in Base64, instead of `value`.
SignalWithStartBody.idempotency_key: A repeat with this task, name and key has no effect.
SignalWithStartBody.name: The name of the signal.
SignalWithStartBody.task: The task, whose payload and options only matter if it is created.
SignalWithStartBody.value: Any JSON value, of up to 64 KiB as MessagePack.
SignalWithStartBody.value_base64: The stored bytes in Base64, instead of `value`.
SweepBody.tasks_max: The maximum number of tasks that this request changes.
UnbindBody.name: The `name` in the options of the binding, if it has one.
/metrics.queue: Also report this queue's demand and age. It can be repeated up to 1,000 times.
/v1/cluster/members/{{member}}/changes.after: The `number` of the last entry that you have read.
/v1/tasks/{{id}}/feed.after: A cursor or position to start after. `Last-Event-ID` overrides it.
/v1/tasks/{{id}}/items.after: The `cursor` of the previous page, or a position.
/v1/tasks/{{id}}/latest.name: Only the item with this name, which `wait_ms` waits for.
/v1/values/{{key}}.after: Only return a value that was written after this log index.
"""
MEANINGS: Final[dict[str, str]] = dict(
    line.split(": ", 1) for line in _MEANINGS.strip().splitlines()
)
"""By field name, or by `owner.field` where an object or a path uses the name differently."""

_COMMON: Final = ("timeout_ms", "consistency")
"""Fields that the conventions at the top of the page explain."""
_FILTERS: Final = {
    *("TaskFilter", "/v1/tasks", "/v1/newest-tasks", "/v1/resumes"),
    *("/v1/events", "/v1/events/ws"),
}
_FILTERED: Final = {"queue", "name", "priority", "unique_key", "order_key", "limit_key", "fair_key"}


def generated() -> str:
    """Return the sections on routes and objects."""
    whole = document("")
    return _Renderer(whole["components"]["schemas"]).render(whole["paths"])


def wrapped(paragraph: str) -> str:
    return textwrap.fill(paragraph, 120, break_long_words=False, break_on_hyphens=False)


class _Renderer:
    """Renders the routes, and then the objects to which they link."""

    def __init__(self, schemas: dict[str, Schema]) -> None:
        self._schemas = schemas
        self._linked: set[str] = set()

    def render(self, paths: dict[str, dict[str, Schema]]) -> str:
        sections = dict.fromkeys(SECTIONS, "")
        routes = [(m, path, each) for path in paths for m, each in paths[path].items()]
        for method, path, operation in routes:
            title = next(title for title, start in SECTIONS.items() if re.match(start, path))
            sections[title] += self._route(method.upper(), path, operation)
        text = "".join(f"\n## {title}\n{body}" for title, body in sections.items())
        objects: dict[str, str] = {}
        while pending := self._linked - objects.keys():
            objects |= {name: self._object(name) for name in pending}
        return text + "\n## Objects\n" + "".join(objects[name] for name in sorted(objects))

    def _route(self, method: str, path: str, operation: Schema) -> str:
        route = f"{method} {path}"
        status, response = next(iter(operation["responses"].items()))
        returned = f" with {self._type(_json_schema(response))}" if "content" in response else ""
        query = {
            each["name"]: each["schema"]
            for each in operation["parameters"]
            if each["in"] == "query"
        }
        words = [f"`{route}` returns {status}{returned}."]
        if "consistency" in query:
            words.append("It accepts `consistency`.")
        if route in NOTES:
            words.append(NOTES[route])
        text = f"\n### {operation['summary']}\n\n{wrapped(' '.join(words))}\n"
        text += self._fields("query parameter", path, {"properties": query})
        if "requestBody" in operation:
            name = _name(_json_schema(operation["requestBody"]))
            if rule := re.sub(r"^[A-Z]+ /[^:]*(: |$)", "", _description(self._schemas[name])):
                text += f"\n{wrapped(rule[0].upper() + rule[1:])}\n"
            text += self._fields("body field", name, self._schemas[name])
        return text

    def _object(self, name: str) -> str:
        schema = self._schemas[name]
        text = f"\n### {name}\n"
        if description := _description(schema):
            text += f"\n{wrapped(description)}\n"
        if not name.endswith("Answer"):
            return text + self._fields("field", name, schema)
        rows = [f"| `{key}` | {self._type(each)} |\n" for key, each in schema["properties"].items()]
        return text + "\n| field | type |\n|---|---|\n" + "".join(rows)

    def _fields(self, heading: str, owner: str, schema: Schema) -> str:
        rows = ""
        for name, field in schema["properties"].items():
            if name in _COMMON:
                continue
            default = "required" if name in schema.get("required", ()) else ""
            if "x-default" in field:
                default = f"`{json.dumps(field['x-default'])}`"
            rows += f"| `{name}` | {self._type(field)} | {default} | {_meaning(owner, name)} |\n"
        return rows and f"\n| {heading} | type | default | meaning |\n|---|---|---|---|\n{rows}"

    def _type(self, schema: Schema) -> str:
        if "$ref" in schema:
            name = _name(schema)
            if "enum" in self._schemas[name]:
                return self._type(self._schemas[name])
            self._linked.add(name)
            return f"[{name}](#{name.lower()})"
        if "enum" in schema:
            return ", ".join(f"`{each}`" for each in schema["enum"])
        if "anyOf" in schema:
            return " or ".join(self._type(each) for each in schema["anyOf"])
        kind = "UUID" if schema.get("format") == "uuid" else schema.get("type", "any")
        bounds = "".join(f" ({each})" for each in _bounds(schema))
        if schema.get("items"):
            return f"array{bounds} of {self._type(schema['items'])}"
        return kind + bounds


def _bounds(schema: Schema) -> Iterator[str]:
    for low, high, unit in (
        ("minimum", "maximum", ""),
        ("minLength", "maxLength", " characters"),
        ("minItems", "maxItems", " items"),
    ):
        if high in schema and schema[high] < limits.INSTANT_MS_MAX:
            yield f"{schema.get(low, 0):,} to {schema[high]:,}{unit}"


def _meaning(owner: str, name: str) -> str:
    if owner in _FILTERS and name in _FILTERED:
        return f"Only tasks with this {name.replace('_', ' ')}."
    return MEANINGS.get(f"{owner}.{name}") or MEANINGS[name]


def _description(schema: Schema) -> str:
    text = " ".join(schema.get("description", "").split())
    return re.sub(r"; see `raftq\.[\w.]+`", "", text).replace(" is None", " is null")


def _json_schema(message: Schema) -> Schema:
    (content,) = message["content"].values()
    return content["schema"]


def _name(reference: Schema) -> str:
    return reference["$ref"].rpartition("/")[2]
