"""The operations of `raftq.protocol.operations` over HTTP: requests to calls, replies to answers.

The body of a request has the fields of the call that its path and query leave. Where a native call
takes many items, a path names one. Written by hand are the bodies that have more: of leases and of
sweeps.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Annotated, Any, Final, TypeAlias, cast, get_args, get_origin

import msgspec
from msgspec import Meta, Struct, structs
from tornado.web import HTTPError

from raftq.protocol import limits
from raftq.protocol.calls import Call, LeaseCall, TasksCall, TransferLeadership
from raftq.protocol.codec import MALFORMED
from raftq.protocol.commands import WAITING, Ack, Edit, Sweep, checked_follow_ups, swept_states
from raftq.protocol.envelope import call_text
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import (
    Index,
    LeaseCount,
    LeaseMs,
    QueueName,
    RequestId,
    SweepAction,
    TimeoutMs,
    WaitMs,
    WorkerName,
)
from raftq.protocol.json_form import NewId, form_of, is_struct, json_struct, request_fields, to_json
from raftq.protocol.operations import OPERATIONS, Operation
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import Enqueued, Reply, Settled, Swept, TaskPage, TaskPayload
from raftq.server.http import parameters, single_item_answers
from raftq.server.http.bodies import decode_body, in_words
from raftq.server.http.handler import Handler, HttpContext

_TIMEOUT: Final = ("timeout_ms", TimeoutMs, limits.TIMEOUT_MS_DEFAULT)
_EMPTY_BODY: Final = json_struct(
    "EmptyBody", "POST /v1/tasks/{id}/cancel and /confirm.", [_TIMEOUT]
)
_BODY_NAMES: Final[Mapping[type[Struct], str]] = {TransferLeadership: "TransferLeaderBody"}
_BODY_TEXTS: Final[Mapping[type[Struct], str]] = {
    Edit: ": what is left out stays; at most one of the two times"
}


class OperationHandler(Handler):
    """Answers the operations of one path."""

    def initialize(
        self, context: HttpContext, endpoints: "Mapping[str, Endpoint] | None" = None
    ) -> None:
        """Called by Tornado, with the endpoint of each HTTP method."""
        super().initialize(context)
        self._endpoints = endpoints or {}
        self.op = next(each.operation.name for each in self._endpoints.values())

    def prepare(self) -> Awaitable[None] | None:
        """Called by Tornado first."""
        endpoint = self._endpoints.get(self.method)
        if endpoint is None:
            raise HTTPError(405)
        self.op = endpoint.operation.name
        self.grant.require(self.op)
        self.parameters = endpoint.parameters
        return super().prepare()

    def methods(self) -> list[str]:
        """Return the methods that this path has."""
        names = [name for name in self.SUPPORTED_METHODS if name in self._endpoints]
        return [*names, "HEAD"] if "GET" in names else names

    async def get(self, *texts: str) -> None:
        """Answer the operation of the request's method."""
        endpoint = self._endpoints[self.method]
        self.reply(await endpoint.answer(self, texts), endpoint.status)

    post = put = patch = delete = get


class Endpoint:
    """One operation at one path."""

    def __init__(self, operation: Operation) -> None:
        self.operation: Final = operation
        self.method, self.path, self.query = parameters.split_http(operation.http)
        self.names: Final = parameters.path_names(self.path)
        self.parameters: Final = frozenset(self.query)
        self.status: Final = 201 if operation.reply is Enqueued else 200
        self._path: Final = [
            parameters.reader_of(name, parameters.PATH_KINDS[name]) for name in self.names
        ]
        self._has_filter: Final = "?filter" in operation.http
        self._query: Final = [
            (name, parameters.reader_of(name, parameters.QUERY_KINDS[name]))
            for name in self.query
            if name not in {*parameters.FILTER, "consistency", "timeout_ms"}
        ]
        self._make, first_item = _maker_of(operation.call, bool(self.names))
        self.body, self._fields = self._body_of(first_item)
        self._decoder: Final = None if self.body is None else msgspec.json.Decoder(self.body)

    def _body_of(self, item: Any) -> "_Body":
        """Return the type of the body, and what makes fields of the call of it."""
        if self.method == "GET":
            return None, _no_fields
        if not is_struct(item):
            return None if self.method == "DELETE" else _EMPTY_BODY, _no_fields
        left = structs.fields(item)[len(self.names) :]
        if self.method == "DELETE":
            nothing: list[Any] = [field.type() for field in left if field.required]
            return None, _always(nothing)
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
        """Return the type of the answer."""
        kind: Any = self.operation.reply
        if kind is Settled:
            is_lease = "token" in self.names
            return (
                single_item_answers.SettledAnswer
                if is_lease
                else single_item_answers.ChangedTaskAnswer
            )
        if self.operation.part:
            kind = {each.name: each.type for each in structs.fields(kind)}[self.operation.part]
        return form_of(_item_of(kind) or kind).kind

    async def answer(self, handler: Handler, texts: Sequence[str]) -> Struct:
        """Do what a request asks for.

        Args:
            handler: Of the request.
            texts: What its path has in the place of names.
        """
        values = [read(text) for read, text in zip(self._path, texts, strict=True)]
        call, timeout_ms = self.call(handler, values)
        return self._shown(await handler.execute(call, timeout_ms), values)

    def call(self, handler: Handler, values: list[Any]) -> tuple[Call, int]:
        """Return what a request asks for, and its timeout."""
        if self.method == "GET":
            return self._make(*values, **self._asked(handler)), handler.query_timeout_ms()
        body = self.decode(handler)
        fields = self._fields(body, handler.context.new_id)
        timeout_ms = body.timeout_ms if self.method == "POST" else handler.query_timeout_ms()
        call = self._make(*values, *fields)
        if isinstance(call, Ack):
            checked_follow_ups(call.items[0].follow_ups)
        return call, timeout_ms

    def _asked(self, handler: Handler) -> dict[str, Any]:
        """Return the fields of a call that stand in the query string."""
        asked: dict[str, Any] = {}
        if self._has_filter:
            asked["filter"] = parameters.task_filter(handler.get_query_arguments)
        for name, read in self._query:
            text = handler.get_query_argument(name, None)
            if text is not None:
                asked["after" if name.startswith("after_") else name] = read(text)
        if "consistency" in self.parameters:
            asked["consistency"] = handler.query_consistency()
        return asked

    def decode(self, handler: Handler) -> Any:
        """Return the body of a request; an empty one counts as `{}`.

        Raises:
            InvalidRequest: It is malformed; the message names the field.
        """
        if self._decoder is None:
            return None
        try:
            return decode_body(self._decoder, handler.request.body)
        except MALFORMED as error:
            raise InvalidRequest(f"malformed body: {in_words(error)}") from None

    def _shown(self, reply: Reply, values: list[Any]) -> Struct:
        if isinstance(reply, Settled):
            if "token" in self.names:
                return single_item_answers.lease_answer(reply, values[0])
            return single_item_answers.task_answer(reply)
        shown: Any = getattr(reply, self.operation.part) if self.operation.part else reply
        if isinstance(shown, list):
            (shown,) = cast("list[Struct]", shown)
        return to_json(shown)


_Body: TypeAlias = tuple[type[Struct] | None, Callable[[Any, NewId], list[Any]]]


def _always(fields: list[Any]) -> Callable[[object, NewId], list[Any]]:
    def read(_: object, __: NewId) -> list[Any]:
        return fields

    return read


_no_fields: Final = _always([])


def _maker_of(call: Any, has_names: bool) -> tuple[Callable[..., Call], Any]:
    """Return what makes a call of its fields, and the type that has these fields.

    If a path names one item of a call of many, they are the fields of the item.
    """
    fields = structs.fields(call)
    item = _item_of(fields[0].type) if has_names else None
    if item is None:
        return call, call

    def make(*values: Any, **asked: Any) -> Call:
        made: Call = call([item(*values) if is_struct(item) else values[0]], **asked)
        return made

    return make, item


def _item_of(kind: Any) -> Any:
    """Return what a list holds; None if a type is no list."""
    plain = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    return get_args(plain)[0] if get_origin(plain) is list else None


# ---------------------------------------------------------------- leases


class LeaseBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/queues/{queue}/leases."""

    worker: WorkerName
    count: LeaseCount = 1
    lease_ms: LeaseMs = limits.LEASE_MS_DEFAULT
    wait_ms: WaitMs = 0
    request_id: RequestId | None = None
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class LeaseEndpoint(Endpoint):
    """Leases tasks of one queue; who gives no request id gets one."""

    def _body_of(self, item: Any) -> _Body:
        return LeaseBody, _no_fields

    def call(self, handler: Handler, values: list[Any]) -> tuple[Call, int]:
        """Return what a request asks for, and its timeout."""
        body: LeaseBody = self.decode(handler)
        mark = handler.key_mark()
        request_id = body.request_id or (mark.id if mark else handler.context.new_id()).hex()
        call = LeaseCall(values, body.count, body.lease_ms, body.worker, request_id, body.wait_ms)
        return call, body.timeout_ms


# ---------------------------------------------------------------- sweeps

_SweepCount = Annotated[int, Meta(ge=1, le=limits.TASKS_PER_SWEEP_MAX)]


class PurgeBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/queues/{queue}/purge; with `dry_run` tasks are counted only."""

    after: Index = 0
    until: Index = 0
    tasks_max: _SweepCount = limits.TASKS_PER_SWEEP_MAX
    dry_run: bool = False
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class SweepBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/sweeps; with `dry_run` tasks are counted only."""

    action: SweepAction
    filter: TaskFilter = TaskFilter()
    to_queue: QueueName | None = None
    after: Index = 0
    until: Index = 0
    tasks_max: _SweepCount = limits.TASKS_PER_SWEEP_MAX
    dry_run: bool = False
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class SweepEndpoint(Endpoint):
    """Does one thing with many tasks, of one queue if the path names it; or counts them."""

    def _body_of(self, item: Any) -> _Body:
        return PurgeBody if self.names else SweepBody, _no_fields

    async def answer(self, handler: Handler, texts: Sequence[str]) -> Struct:
        """Do what a request asks for."""
        values = [read(text) for read, text in zip(self._path, texts, strict=True)]
        body: PurgeBody | SweepBody = self.decode(handler)
        if isinstance(body, PurgeBody):
            action, to_queue = SweepAction.CANCEL, None
            wanted = TaskFilter(queue=values[0], states=list(WAITING))
        else:
            action, to_queue, wanted = body.action, body.to_queue, body.filter
        if not body.dry_run:
            sweep = Sweep(action, wanted, body.after, body.until, body.tasks_max, to_queue)
            return self._shown(await handler.execute(sweep, body.timeout_ms), values)
        states = swept_states(action, wanted)
        if not states:
            return form_of(Swept).kind(0, None, None, None)
        call = TasksCall(structs.replace(wanted, states=states), body.after, 0)
        found = await handler.execute(call, body.timeout_ms)
        assert isinstance(found, TaskPage)
        return form_of(Swept).kind(found.matched, found.next_after, None, None)


# ---------------------------------------------------------------- calls


class CallAnswer(Struct, frozen=True):
    """A task's function and arguments, secret ones hidden; null if it is no App's call, or if it is
    over for good: then its payload is not kept."""

    call: str | None


class CallEndpoint(Endpoint):
    """Shows the payload of a task as the call that it is."""

    def answer_kind(self) -> type[Struct]:
        """Return the type of the answer."""
        return CallAnswer

    def _shown(self, reply: Reply, values: list[Any]) -> Struct:
        assert isinstance(reply, TaskPayload)
        return CallAnswer(call_text(reply.payload or b""))


_KINDS: Final[Mapping[str, type[Endpoint]]] = {
    "payload": CallEndpoint,
    "lease": LeaseEndpoint,
    "sweep": SweepEndpoint,
}
ENDPOINTS: Final = tuple(_KINDS.get(each.name, Endpoint)(each) for each in OPERATIONS if each.http)
