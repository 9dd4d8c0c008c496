"""Maps the operations of `raftq.protocol.operations` to HTTP requests and responses.

A request body has the fields of the call that are not in the path or the query string. Where a
native call takes many items, the HTTP path names one. Only the bodies that have other fields, such
as those of leases, retries and bulk actions, are written by hand.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Final, TypeAlias, cast, get_args, get_origin

import msgspec
from msgspec import Meta, Struct, structs
from tornado.web import HTTPError

from raftq.protocol import limits
from raftq.protocol.calls import Call, LeaseCall, PayloadCall, TasksCall, TransferLeadership
from raftq.protocol.commands import (
    WAITING,
    Ack,
    Cancel,
    Edit,
    EnqueuePart,
    KeyedSignal,
    KeyedSignalWithStart,
    RequestCancel,
    Signal,
    SignalWithStart,
    Sweep,
    checked_follow_ups,
    swept_states,
)
from raftq.protocol.errors import PayloadTooLarge
from raftq.protocol.fields import (
    Consistency,
    Index,
    Key,
    LeaseCount,
    LeaseMs,
    QueueName,
    RequestId,
    SweepAction,
    TimeoutMs,
    WaitMs,
    WorkerName,
)
from raftq.protocol.history import PageSize, RetryTask, TaskReport
from raftq.protocol.operations import OPERATIONS, HttpRoute, Operation
from raftq.protocol.options import NewTask, TaskFilter
from raftq.protocol.repairs import RepairPlan
from raftq.protocol.replies import (
    Enqueued,
    Leased,
    QueueStatus,
    Reply,
    Settled,
    TaskPage,
    TaskPayload,
)
from raftq.protocol.restart_points import RestartPoints, restart_points
from raftq.protocol.steps import StepList, StepName
from raftq.protocol.topics import Publish, with_overrides
from raftq.protocol.versions import Since
from raftq.protocol.wire.edited_calls import TaskArguments, arguments_of, edited_payload
from raftq.protocol.wire.envelope import call_text, why_arguments_hidden
from raftq.protocol.wire.json_form import (
    NewId,
    form_of,
    is_struct,
    json_struct,
    request_fields,
    response_with,
    to_json,
)
from raftq.server.http import parameters, single_item_answers
from raftq.server.http.handler import (
    Handler,
    HttpContext,
    check_lease_group,
    check_task_group,
    deadline_in,
)
from raftq.server.http.leased_calls import CONVERTER, LEASES_ANSWER, leases_answer
from raftq.server.http.repairs import RepairBody, read_plan, request_repair
from raftq.server.http.schedule_secrets import execute_masked
from raftq.server.monitoring.demand import demand, oldest_ready_age_ms

_TIMEOUT: Final = ("timeout_ms", TimeoutMs, limits.TIMEOUT_MS_DEFAULT)
_SPECIAL_QUERY: Final = {*parameters.FILTER, "consistency", "timeout_ms", "task_ids"}
_EMPTY_BODY: Final = json_struct("EmptyBody", "POST /v1/tasks/{id}/confirm.", [_TIMEOUT])
_BODY_NAMES: Final[Mapping[type[Struct], str]] = {TransferLeadership: "TransferLeaderBody"}
_BODY_TEXTS: Final[Mapping[type[Struct], str]] = {
    Edit: ": omitted fields are unchanged; set at most one of the two times"
}


class OperationHandler(Handler):
    def initialize(
        self, context: HttpContext, endpoints: Mapping[str, Endpoint] | None = None
    ) -> None:
        super().initialize(context)
        self._endpoints = endpoints or {}
        self.op = next(iter(self._endpoints.values())).operation.name

    def prepare(self) -> Awaitable[None] | None:
        endpoint = self._endpoints.get(self.method)
        if endpoint is None:
            raise HTTPError(405)
        self.op = endpoint.operation.name
        self.grant.require(self.op)
        self.parameters = endpoint.parameters
        return super().prepare()

    def methods(self) -> list[str]:
        names = [name for name in self.SUPPORTED_METHODS if name in self._endpoints]
        return [*names, "HEAD"] if "GET" in names else names

    async def get(self, *texts: str) -> None:
        endpoint = self._endpoints[self.method]
        values = [read(text) for read, text in zip(endpoint.path_readers, texts, strict=True)]
        if "id" in endpoint.names:
            check_task_group(self.context.replica.machine, values[0])
        elif "token" in endpoint.names:
            check_lease_group(self.context.replica.machine, values[0])
        self.reply(await endpoint.answer(self, values), endpoint.status)

    post = put = patch = delete = get


class Endpoint:
    def __init__(self, operation: Operation, route: HttpRoute) -> None:
        self.operation: Final = operation
        self.route: Final = route
        self.method, self.path, self.query = parameters.split_http(route.http)
        self.names: Final = parameters.path_names(self.path)
        self.parameters: Final = frozenset(self.query)
        self.status: Final = 201 if operation.reply is Enqueued else 200
        self.path_readers: Final = [
            parameters.reader_of(name, parameters.PATH_KINDS[name]) for name in self.names
        ]
        self._has_filter: Final = "?filter" in route.http
        self._plain_query: Final = [name for name in self.query if name not in _SPECIAL_QUERY]
        self._make, first_item = _call_builder(operation.call, bool(self.names))
        self.body, self._fields = self._body_of(first_item)
        self._decoder: Final = None if self.body is None else msgspec.json.Decoder(self.body)

    def _body_of(self, item: Any) -> _Body:
        """Return the type of the body, and a function that converts it to the call's fields."""
        if self.method == "GET":
            return None, _no_fields
        if not is_struct(item):
            return None if self.method == "DELETE" else _EMPTY_BODY, _no_fields
        left = structs.fields(item)[len(self.names) :]
        if self.method == "DELETE":
            nothing: list[Any] = [field.type() for field in left if field.required]
            return None, lambda _body, _new_id: nothing
        if self.method in ("PUT", "PATCH") and is_struct(left[0].type):
            form = form_of(left[0].type, is_request=True)
            return form.kind, lambda body, new_id: [form.read(body, new_id)]
        fields, read = request_fields(item, len(self.names))
        name = _BODY_NAMES.get(item, f"{self.operation.call.__name__}Body")
        text = f"{self.method} {self.path}{_BODY_TEXTS.get(item, '')}."
        if self.method == "POST":
            fields.append(_TIMEOUT)
        return json_struct(name, text, fields), read

    def answer_kind(self) -> type[Struct]:
        kind: Any = self.operation.reply
        if kind is Settled:
            if "token" in self.names:
                return single_item_answers.SettledAnswer
            return single_item_answers.ChangedTaskAnswer
        if self.route.part:
            kind = {field.name: field.type for field in structs.fields(kind)}[self.route.part]
        return form_of(_item_of(kind) or kind).kind

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        """Execute a request, whose path parameters are `values`, and return the response body."""
        call, timeout_ms = self.call(handler, values)
        return self._render(await execute_masked(handler, call, timeout_ms), values)

    def call(self, handler: Handler, values: list[Any]) -> tuple[Call, int]:
        if self.method == "GET":
            return self._make(*values, **self._query_fields(handler)), handler.query_timeout_ms()
        body = self.decode(handler)
        fields = self._fields(body, handler.context.new_id)
        timeout_ms = body.timeout_ms if self.method == "POST" else handler.query_timeout_ms()
        call = self._make(*values, *fields)
        if isinstance(call, Ack):
            checked_follow_ups(call.items[0].follow_ups)
        return call, timeout_ms

    def _query_fields(self, handler: Handler) -> dict[str, Any]:
        named: dict[str, Any] = {}
        if self._has_filter:
            named["filter"] = parameters.task_filter(handler.get_query_arguments)
        for name in self._plain_query:
            text = handler.get_query_argument(name, None)
            if text is not None:
                read = parameters.reader_of(name, parameters.QUERY_KINDS[name])
                named["after" if name.startswith("after_") else name] = read(text)
        if "task_ids" in self.parameters:
            texts = handler.get_query_arguments("task_ids")
            named["task_ids"] = [parameters.task_id(x) for text in texts for x in text.split(",")]
        if "consistency" in self.parameters:
            named["consistency"] = handler.query_consistency()
        return named

    def decode(self, handler: Handler) -> Any:
        """Decode the request body, or raise `InvalidRequest` with the malformed field."""
        return None if self._decoder is None else handler.decoded_body(self._decoder)

    def _render(self, reply: Reply, values: list[Any]) -> Struct:
        if isinstance(reply, Settled):
            if "token" in self.names:
                return single_item_answers.lease_answer(reply, values[0])
            return single_item_answers.task_answer(reply)
        body: Any = getattr(reply, self.route.part) if self.route.part else reply
        if isinstance(body, list):
            (body,) = cast("list[Struct]", body)
        return to_json(body)


_Body: TypeAlias = tuple[type[Struct] | None, Callable[[Any, NewId], list[Any]]]


def _no_fields(_body: object, _new_id: NewId) -> list[Any]:
    return []


def _call_builder(call: Any, has_names: bool) -> tuple[Callable[..., Call], Any]:
    """Return a function that builds a call from its fields, and the type that has those fields.

    If the path names one item of a batch call, they are the fields of that item.
    """
    fields = structs.fields(call)
    item = _item_of(fields[0].type) if has_names else None
    if item is None:
        return call, call

    def make(*values: Any, **named: Any) -> Call:
        made: Call = call([item(*values) if is_struct(item) else values[0]], **named)
        return made

    return make, item


def _item_of(kind: Any) -> Any:
    plain = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    return get_args(plain)[0] if get_origin(plain) is list else None


class LeaseBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/queues/{queue}/leases."""

    worker: WorkerName
    count: LeaseCount = 1
    lease_ms: LeaseMs = limits.LEASE_MS_DEFAULT
    wait_ms: WaitMs = 0
    request_id: RequestId | None = None
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class LeaseEndpoint(Endpoint):
    """Leases tasks from one queue, and generates a request id if the client sent none."""

    def _body_of(self, item: Any) -> _Body:
        return LeaseBody, _no_fields

    def answer_kind(self) -> type[Struct]:
        return LEASES_ANSWER

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        body: LeaseBody = self.decode(handler)
        key = handler.request_key()
        request_id = body.request_id
        if not request_id:
            request_id = (key.id if key else handler.context.new_id()).hex()
        call = LeaseCall(values, body.count, body.lease_ms, body.worker, request_id, body.wait_ms)
        return await leases_answer(await handler.ask(call, Leased, body.timeout_ms))


class PurgeBody(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/queues/{queue}/purge; `dry_run` only counts the tasks."""

    after: Index = 0
    until: Index = 0
    tasks_max: PageSize = limits.TASKS_PER_SWEEP_MAX
    dry_run: bool = False
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class SweepBody(PurgeBody, frozen=True):
    """POST /v1/sweeps; `dry_run` only counts the tasks."""

    action: SweepAction
    filter: TaskFilter = TaskFilter()
    to_queue: QueueName | None = None


class BulkActionEndpoint(Endpoint):
    """Runs a bulk action, or counts its tasks. A queue in the path means a purge of that queue."""

    def _body_of(self, item: Any) -> _Body:
        return PurgeBody if self.names else SweepBody, _no_fields

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        body: PurgeBody = self.decode(handler)
        if isinstance(body, SweepBody):
            action, to_queue, task_filter = body.action, body.to_queue, body.filter
        else:
            action, to_queue = SweepAction.CANCEL, None
            task_filter = TaskFilter(queue=values[0], states=list(WAITING))
        if not body.dry_run:
            sweep = Sweep(action, task_filter, body.after, body.until, body.tasks_max, to_queue)
            return self._render(await handler.execute(sweep, body.timeout_ms), values)
        answer_kind = self.answer_kind()
        states = swept_states(action, task_filter)
        if not states:
            return answer_kind(0, None, None, None)
        call = TasksCall(structs.replace(task_filter, states=states), body.after, 0)
        page = await handler.ask(call, TaskPage, body.timeout_ms)
        return answer_kind(page.matched, page.next_after, None, None)


class CallAnswer(Struct, frozen=True, omit_defaults=True):
    """A task's function and arguments, with secrets masked. It is null if the task is not an App's
    call, or if the task has finished and its payload was dropped. `hidden` explains why
    encrypted or offloaded arguments are missing."""

    call: str | None
    hidden: str | None = None


class CallEndpoint(Endpoint):
    def answer_kind(self) -> type[Struct]:
        return CallAnswer

    def _render(self, reply: Reply, values: list[Any]) -> Struct:
        assert isinstance(reply, TaskPayload)
        return CallAnswer(call_text(reply.payload or b""), why_arguments_hidden(reply.payload))


_ARGUMENTS_ANSWER: Final = json_struct(
    TaskArguments.__name__,
    f"{inspect.getdoc(TaskArguments)} If codecs have encrypted or offloaded it, `hidden` says so.",
    [*((x.name, x.type) for x in structs.fields(TaskArguments)), ("hidden", str | None, None)],
    is_request=False,
)


class ArgumentsEndpoint(Endpoint):
    def answer_kind(self) -> type[Struct]:
        return _ARGUMENTS_ANSWER

    def _render(self, reply: Reply, values: list[Any]) -> Struct:
        assert isinstance(reply, TaskPayload)
        arguments = structs.astuple(arguments_of(reply.payload))
        return _ARGUMENTS_ANSWER(*arguments, why_arguments_hidden(reply.payload))


class RetryBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/tasks/{id}/retry. `args` replaces all positional arguments, and `kwargs` all
    keyword arguments. An unchanged value, or `***`, keeps the stored argument. A task resumes after
    its last recorded step, unless `from_step` names a step to forget with all later ones."""

    args: list[Any] | None = None
    kwargs: dict[str, Any] | None = None
    from_step: StepName | None = None
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class RetryEndpoint(Endpoint):
    """Retries a dead task, after merging the edited arguments into its stored payload."""

    _BODY_BYTES_MAX: Final = 4 * limits.EDITED_PAYLOAD_BYTES_MAX

    def _body_of(self, item: Any) -> _Body:
        return RetryBody, _no_fields

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        if len(handler.request.body) > self._BODY_BYTES_MAX:
            raise PayloadTooLarge(f"the body of a retry may have {self._BODY_BYTES_MAX} bytes")
        body: RetryBody = self.decode(handler)
        payload = None
        if body.args is not None or body.kwargs is not None:
            # The request's idempotency key belongs to the write.
            stored = await handler.ask_unkeyed(PayloadCall(values[0]), TaskPayload, body.timeout_ms)
            # For a finished task, the command returns a conflict or its first response.
            if stored.payload is not None:
                payload = edited_payload(stored.payload, body.args, body.kwargs)
        retry = RetryTask(values[0], payload, body.from_step)
        return self._render(await handler.execute(retry, body.timeout_ms), values)


class RestartPointsEndpoint(Endpoint):
    def answer_kind(self) -> type[Struct]:
        return RestartPoints

    def _render(self, reply: Reply, values: list[Any]) -> Struct:
        assert isinstance(reply, StepList)
        return restart_points(reply)


class RepairPlanEndpoint(Endpoint):
    def answer_kind(self) -> type[Struct]:
        return form_of(RepairPlan).kind

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        return to_json(await read_plan(handler, values[0], handler.query_timeout_ms()))


class RepairEndpoint(Endpoint):
    def _body_of(self, item: Any) -> _Body:
        return RepairBody, _no_fields

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        return self._render(await request_repair(handler, values[0], self.decode(handler)), values)


class CancelBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/tasks/{id}/cancel. With `grace_ms`, a task that has started may clean up for that
    long, so the state in the response is not yet `cancelled`."""

    grace_ms: Annotated[int, Meta(ge=0, le=limits.DELAY_MS_MAX)] = 0
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class CancelEndpoint(Endpoint):
    def _body_of(self, item: Any) -> _Body:
        return CancelBody, _no_fields

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        body: CancelBody = self.decode(handler)
        call = RequestCancel(values[0], body.grace_ms) if body.grace_ms else Cancel(values)
        reply = await handler.ask(call, Settled, body.timeout_ms)
        return single_item_answers.task_answer(reply, quotes_message=bool(body.grace_ms))


_SIGNAL_FIELDS, _read_signal = request_fields(Signal, 1)
_SIGNAL_FIELDS.extend([("idempotency_key", Key | None, None), _TIMEOUT])
_SIGNAL_BODY: Final = json_struct("SignalBody", "POST /v1/tasks/{id}/signals.", _SIGNAL_FIELDS)
_NEW_TASK: Final = form_of(NewTask, is_request=True)
_SIGNAL_WITH_START_BODY: Final = json_struct(
    "SignalWithStartBody",
    "POST /v1/signals. `task` is enqueued on `queue`, unless a task has its id or unique key.",
    [("queue", QueueName), ("task", _NEW_TASK.kind), *_SIGNAL_FIELDS],
)


class SignalEndpoint(Endpoint):
    """Chooses among the four commands. It takes one task, where they have parts of an enqueue."""

    def _body_of(self, item: Any) -> _Body:
        return _SIGNAL_BODY if self.names else _SIGNAL_WITH_START_BODY, _read_signal

    def call(self, handler: Handler, values: list[Any]) -> tuple[Call, int]:
        body, new_id = self.decode(handler), handler.context.new_id
        plain, keyed = (Signal, KeyedSignal) if values else (SignalWithStart, KeyedSignalWithStart)
        receiver: Any
        if values:  # The path names the task.
            receiver = values[0]
        else:
            receiver = [EnqueuePart(body.queue, [_NEW_TASK.read(body.task, new_id)])]
        name, value = _read_signal(body, new_id)
        if body.idempotency_key:
            return keyed(receiver, name, value, body.idempotency_key), body.timeout_ms
        return plain(receiver, name, value), body.timeout_ms


class StepsEndpoint(Endpoint):
    """Reads a reply with steps and signals, whose values can take seconds to decode in total."""

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        reply = await handler.execute(*self.call(handler, values))
        if isinstance(reply, TaskReport) and reply.steps is None:
            return to_json(reply)
        return await asyncio.get_running_loop().run_in_executor(CONVERTER, to_json, reply)


_QUEUE_DEMAND_ANSWER: Final = response_with(
    QueueStatus,
    "QueueDemandAnswer",
    "A queue's counts and settings, with two numbers for autoscalers. `demand` is the number of "
    "ready and leased tasks, or only of the leased ones while the queue is paused. "
    "`oldest_ready_age_ms` is how long the oldest ready task has been due, or 0 without one.",
    [("demand", int), ("oldest_ready_age_ms", int)],
)


class QueueEndpoint(Endpoint):
    """Reads one queue, and adds the numbers for autoscalers."""

    def answer_kind(self) -> type[Struct]:
        return _QUEUE_DEMAND_ANSWER

    async def answer(self, handler: Handler, values: list[Any]) -> Struct:
        call, timeout_ms = self.call(handler, values)
        deadline = deadline_in(timeout_ms)
        status = await handler.ask(call, QueueStatus, timeout_ms)
        age_ms = admitted = 0
        if status.counts["ready"]:
            # The leader's reply has only the age of the next task, which may be of a higher
            # priority and much younger. This node therefore reads the age from its own state.
            if handler.query_consistency() is not Consistency.STALE:
                await handler.context.service.catch_up(deadline)
            await handler.context.replica.between_entries()
            age_ms = oldest_ready_age_ms(handler.context.replica, status.queue)
            admitted = handler.context.replica.machine.admitted_parked_count(status.queue)
        fields = structs.asdict(to_json(status))
        needed = demand(status, min(admitted, status.parked))
        return _QUEUE_DEMAND_ANSWER(**fields, demand=needed, oldest_ready_age_ms=age_ms)


class _PublishedFields(Struct):
    task: dict[str, msgspec.Raw]


class PublishEndpoint(Endpoint):
    """Lets the fields that the body specifies override the bindings, even with default values."""

    def call(self, handler: Handler, values: list[Any]) -> tuple[Call, int]:
        call, timeout_ms = super().call(handler, values)
        assert isinstance(call, Publish)
        if handler.context.replica.machine.entry_version < Since.EXPLICIT_DEFAULTS:
            return call, timeout_ms  # The leader may not know the newer call.
        task = msgspec.json.decode(handler.request.body, type=_PublishedFields).task
        options = msgspec.json.decode(task["options"]) if "options" in task else None
        return with_overrides(call, {*task, *(options or ())}), timeout_ms


class OverrideEndpoint(Endpoint):
    """Takes the fair key from the query string, so that the body is only the limit."""

    def call(self, handler: Handler, values: list[Any]) -> tuple[Call, int]:
        call, timeout_ms = super().call(handler, values)
        given = parameters.task_filter(handler.get_query_arguments, ["fair_key"])
        return structs.replace(call, fair_key=given.fair_key), timeout_ms


class HistoryEndpoint(Endpoint):
    """Reads the history. Every query parameter is a field of the call."""

    def _query_fields(self, handler: Handler) -> dict[str, Any]:
        names = [name for name in self.query if name != "timeout_ms"]
        return parameters.history_fields(self.operation.call, names, handler.get_query_arguments)


class StatisticsEndpoint(Endpoint):
    """Uses the call that can also sort and compare."""

    def call(self, handler: Handler, values: list[Any]) -> tuple[Call, int]:
        return parameters.statistics_call(handler.get_query_arguments), handler.query_timeout_ms()


_KINDS: Final[Mapping[str, type[Endpoint]]] = {
    **dict.fromkeys(("search", "errors", "workflows"), HistoryEndpoint),
    "statistics": StatisticsEndpoint,
    **dict.fromkeys(("steps", "record"), StepsEndpoint),
    "queue": QueueEndpoint,
    "payload": CallEndpoint,
    "cancel": CancelEndpoint,
    **dict.fromkeys(("signal", "signal_with_start"), SignalEndpoint),
    "retry_task": RetryEndpoint,
    "publish": PublishEndpoint,
    "lease": LeaseEndpoint,
    "set_override": OverrideEndpoint,
    "sweep": BulkActionEndpoint,
}
_KINDS_BY_ROUTE: Final[Mapping[str, type[Endpoint]]] = {
    "GET /v1/tasks/{id}/arguments": ArgumentsEndpoint,
    "GET /v1/tasks/{id}/restart-points": RestartPointsEndpoint,
    "GET /v1/tasks/{id}/repair": RepairPlanEndpoint,
    "POST /v1/tasks/{id}/repair": RepairEndpoint,
}


def _endpoint(operation: Operation, route: HttpRoute) -> Endpoint:
    kind = Endpoint if route.part else _KINDS.get(operation.name, Endpoint)
    return _KINDS_BY_ROUTE.get(route.http.partition("?")[0], kind)(operation, route)


ENDPOINTS: Final = tuple(_endpoint(row, route) for row in OPERATIONS for route in row.routes)
