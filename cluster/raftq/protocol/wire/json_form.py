"""Derives the JSON form of every message, which HTTP uses and `--json` prints.

A task id becomes a UUID, and an enum becomes its value. Other bytes become two fields: the string,
which is null if the bytes are not UTF-8, and `…_base64`. Types that also occur in requests, such as
options and schedules, omit their defaults and use only one of the two. A request may give an App's
`call` instead of a payload, and a call's result and progress are given and shown as `…_value`.
The `value` of a step or signal is any JSON value, which is stored as MessagePack.
A `Form` is a JSON type with its conversions: `show` to JSON, and `read` from a request.
"""

import base64
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from operator import attrgetter
from types import UnionType
from typing import Annotated, Any, Final, TypeAlias, Union, get_args, get_origin
from uuid import UUID

import msgspec
from msgspec import NODEFAULT, UNSET, Struct, structs

from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.fields import TaskId, TaskName
from raftq.protocol.options import NewTask, Schedule, TaskOptions
from raftq.protocol.replies import (
    Done,
    Leased,
    LeasedTask,
    QueueList,
    ScheduleList,
    Settings,
    TaskPage,
)
from raftq.protocol.steps import SECRET_VALUE_PREFIX, RecordedStep, StepKind
from raftq.protocol.task_ids import TaskIdText, parse_task_id
from raftq.protocol.wire.encoded import why_hidden
from raftq.protocol.wire.envelope import HIDDEN, UNREADABLE, call_payload, json_value

# ---------------------------------------------------------------- exceptions to the rule

_OMITTED: Final = {
    "Leased.is_repeat",
    "LeasedTask.must_begin",
    "LeasedTask.crashes",
    "LeasedTask.needs_isolation",
    "LeasedTask.dies_on_crash",
    "LeasedTask.has_steps",
    "SettledTask.error_message",
    "SettledTask.unread_signals",
    "UnreadSignal.index",
    "ChildOutcome.is_result_pinned",
    "ChildOutcome.cause_id",
    "LeasedTask.keeps_failures",
    "LeasedTask.has_failures",
    "LeasedTask.keeps_feeds",
    "LeasedTask.feed_position",
    "LeasedTask.combines_waits",
    "RecordedStep.note",
    "FailedStep.note",
    "StepList.open_waits",
    "StepList.wait_position",
    "TaskStatus.steps",
    "TaskStatus.failed_steps",
    "TaskStatus.feed_latest",
    "TaskStatus.divergence",
    "TaskStatus.code",
    "Settings.quota",
    "ClusterStatus.certificates",
    "ClusterStatus.tokens",
}
"""A retry looks like the first response, notes are secret, the quota has its own route, and only
the command line needs a node's credentials."""
_ONLY_BASE64: Final = {"LeasedTask.payload"}
_ONLY_IF_SET: Final = {
    "TaskStatus.cause",
    "TaskStatus.replaced_by",
    "TaskStatus.wait",
    "TaskReport.code",
    "TaskReport.lost_data",
    "Wait.value_types",
    "TaskSummary.wait",
    "WorkflowTask.wait",
    "ScheduleRun.wait",
    "QueueStatus.expires_unused_ms",
    "QueueStatus.history_ms",
}
_MAY_BE_A_CALL: Final = {"NewTask.payload", "Schedule.payload"}
_DECODED_FOR_CALLS: Final = {"TaskStatus.result", "TaskStatus.progress", "TaskReport.result"}
_MAY_BE_A_VALUE: Final = {"AckItem.result", "ExtendItem.progress"}
_MESSAGEPACK: Final = {"Signal.value", "SignalWithStart.value", "UnreadSignal.value"}
"""These fields are JSON values instead of strings, and null if the bytes are not MessagePack."""
_MAY_BE_ENCODED: Final = {
    *_DECODED_FOR_CALLS,
    "ChildOutcome.result",
    "RecordedStep.value",
    "UnreadSignal.value",
}
"""If an App's codecs have encrypted or offloaded one of these, `…_hidden` explains that."""
_GENERATED_BY_NODE: Final = {"NewTask.id"}
"""The node generates these fields if the request omits them."""
_NONE_IF_DRY_RUN: Final = {"Swept.until", "Swept.index"}
_BYTES_MAX: Final = {"Schedule.payload": limits.SCHEDULE_PAYLOAD_BYTES_MAX}
_NAMES: Final[Mapping[type[Struct], str]] = {
    Leased: "LeasesAnswer",
    LeasedTask: "LeaseAnswer",
    TaskPage: "TasksAnswer",
    QueueList: "QueuesAnswer",
    Settings: "LimitsAnswer",
    ScheduleList: "SchedulesAnswer",
    Done: "ChangedAnswer",
    NewTask: "TaskBody",
    EnqueuePart: "PartBody",
    TaskOptions: "OptionsBody",
    Schedule: "ScheduleBody",
}
"""The OpenAPI names of the types that are not called by their own name plus `Answer`."""
_TEXTS: Final[Mapping[type[Struct], str]] = {
    NewTask: "One task to enqueue: `payload`, `payload_base64` or `call`; the default is empty.",
    TaskOptions: "The less common options of a task; see `raftq.protocol.options`.",
    Schedule: "PUT /v1/schedules/{name}: `payload`, `payload_base64` or `call`, and exactly one of "
    "`cron` and `every_ms`.",
}
"""The OpenAPI descriptions that replace a type's docstring."""

# ---------------------------------------------------------------- structs

NewId: TypeAlias = Callable[[], bytes]
_Reader: TypeAlias = Callable[[Any, NewId], Any]


def to_json(value: Struct) -> Struct:
    """Return the JSON form of a value, for `msgspec.json.encode` or `msgspec.to_builtins`."""
    shown: Struct = form_of(type(value)).show(value)
    return shown


def _identity(value: Any, _: NewId | None = None) -> Any:
    return value


class Form(Struct, frozen=True):
    """The JSON form of a type, and the functions that convert a value to and from it."""

    kind: type[Any]
    show: Callable[[Any], Any] = _identity
    read: _Reader = _identity
    """For requests only. It takes the JSON value and a generator of missing task ids."""


def form_of(kind: type[Struct], *, is_request: bool = False) -> Form:
    """Return a struct's JSON form in responses or requests. Map-encoded structs have only one."""
    return _form_of(kind, is_request or not kind.__struct_config__.array_like)


@cache
def _form_of(kind: type[Struct], is_request: bool) -> Form:
    own_fields = structs.fields(kind)
    is_map = not kind.__struct_config__.array_like
    if is_map and all(_reader(kind, field) is None for field in own_fields):
        return Form(kind)
    fields = [part for field in own_fields for part in _json_fields(kind, field, is_request)]
    if not is_request:
        fields += [
            _JsonField((f"{name}_hidden", str | None, None), _getter(name, why_hidden))
            for name in kind.__struct_fields__
            if f"{kind.__name__}.{name}" in _MAY_BE_ENCODED
        ]
        fields.sort(key=lambda field: len(field.spec))  # A struct's optional fields must come last.
    name = _NAMES.get(kind) or kind.__name__.removesuffix("Status") + "Answer"
    text = _TEXTS.get(kind) or kind.__doc__ or ""
    json_kind = json_struct(name, text, [field.spec for field in fields], is_request=is_request)
    getters = [field.get for field in fields]

    def show(value: Struct) -> Struct:
        return json_kind(*[get(value) for get in getters])

    if not is_request:
        return Form(json_kind, show)
    _, read_fields = request_fields(kind, 0)
    make: Callable[..., object] = _options if kind is TaskOptions else kind
    return Form(json_kind, show, lambda body, new_id: make(*read_fields(body, new_id)))


def request_fields(
    kind: type[Struct], begin: int
) -> tuple[list[Any], Callable[[Any, NewId], list[Any]]]:
    """Return a request's JSON fields, and the function that converts them to the struct's fields.

    The first `begin` fields are skipped, because they come from elsewhere, such as the path.
    """
    fields = structs.fields(kind)[begin:]
    readers = [(field.name, _reader(kind, field)) for field in fields]

    def read_fields(body: Struct, new_id: NewId) -> list[Any]:
        return [read(body, new_id) if read else getattr(body, name) for name, read in readers]

    return [part.spec for field in fields for part in _json_fields(kind, field, True)], read_fields


def json_struct(
    name: str, text: str, fields: Sequence[Any], *, is_request: bool = True
) -> type[Struct]:
    """Define a JSON object type. A request type rejects unknown fields."""
    return msgspec.defstruct(
        name,
        fields,
        namespace={"__doc__": text},
        frozen=True,
        omit_defaults=True,
        forbid_unknown_fields=is_request,
    )


def response_with(kind: type[Struct], name: str, text: str, more: Sequence[Any]) -> type[Struct]:
    """Define a response type with the fields of a struct's JSON form, followed by `more`."""
    fields: list[Any] = [
        (field.name, field.type) if field.required else (field.name, field.type, field.default)
        for field in structs.fields(form_of(kind).kind)
    ]
    in_order = sorted([*fields, *more], key=len)  # A struct's optional fields must come last.
    return json_struct(name, text, in_order, is_request=False)


def _options(*values: Any) -> TaskOptions | None:
    """Return the options, or None if they are all defaults."""
    options = TaskOptions(*values)
    return None if options == _PLAIN else options


_PLAIN: Final = TaskOptions()


# ---------------------------------------------------------------- fields and types


class _JsonField(Struct, frozen=True):
    spec: tuple[Any, ...]
    """Its name, its type and any default, in the form that `msgspec.defstruct` takes."""
    get: Callable[[Any], object]
    """Computes its value from the whole struct."""


def _getter(name: str, convert: Callable[[Any], object] = _identity) -> Callable[[Any], object]:
    if convert is _identity:
        return attrgetter(name)
    return lambda struct: convert(getattr(struct, name))


def _json_fields(
    kind: type[Struct], field: structs.FieldInfo, is_request: bool
) -> list[_JsonField]:
    """Return the JSON fields for one field of a struct. A `spec` is (name, type[, default])."""
    name, path = field.name, f"{kind.__name__}.{field.name}"
    if path in _OMITTED:
        return []
    if _bytes_max(field.type) is not None:  # Bytes become several fields, such as `x_base64`.
        return _bytes_in_request(name, path) if is_request else _bytes_in_answer(field, path)
    form = _form_of_type(field.type, is_request)
    spec: tuple[Any, ...] = (name, form.kind)
    if path in _NONE_IF_DRY_RUN:  # It is always present, but null in a bulk action's dry run.
        spec = (name, form.kind | None)
    elif path in _ONLY_IF_SET or (path in _GENERATED_BY_NODE and is_request):
        spec = (name, form.kind | None, None)  # With the default None, the JSON may omit it.
    elif is_request and field.default is not NODEFAULT:
        spec = (name, form.kind, field.default)
    elif is_request and not field.required:
        spec = (name, form.kind, msgspec.field(default_factory=field.default_factory))
    return [_JsonField(spec, _getter(name, form.show))]


def _bytes_in_request(name: str, path: str) -> list[_JsonField]:
    spec = (name, Any, UNSET) if path in _MESSAGEPACK else (name, str | None, None)
    fields = [
        _JsonField(spec, _getter(name, _text)),
        _JsonField((f"{name}_base64", str | None, None), _getter(name, _base64_unless_text)),
    ]
    if path in _MAY_BE_A_CALL:
        fields.append(_JsonField(("call", CallBody | None, None), lambda _: None))
    elif path in _MAY_BE_A_VALUE:
        fields.append(_JsonField((f"{name}_value", Any, UNSET), lambda _: UNSET))
    return fields


def _bytes_in_answer(field: structs.FieldInfo, path: str) -> list[_JsonField]:
    name = field.name
    encoded = (f"{name}_base64", bytes | None if get_origin(field.type) in _UNIONS else bytes)
    if path in _ONLY_BASE64:
        return [_JsonField(encoded, _getter(name))]
    if path == "RecordedStep.value" or path in _MESSAGEPACK:
        get = _getter(name, masked_value) if path in _MESSAGEPACK else _step_value
        return [_JsonField((name, Any), get), _JsonField(encoded, _getter(name, masked_bytes))]

    def decoded(struct: Any) -> object:
        is_messagepack = path == "ChildOutcome.result" or struct.is_call
        data = getattr(struct, name)
        return json_value(data) if data and is_messagepack else None

    fields = [
        _JsonField((name, str | None), _getter(name, _text)),
        _JsonField(encoded, _getter(name)),
    ]
    if path == "ChildOutcome.result" or path in _DECODED_FOR_CALLS:
        fields.append(_JsonField((f"{name}_value", Any), decoded))
    return fields


def _reader(kind: type[Struct], field: structs.FieldInfo) -> _Reader | None:
    """Return the function that reads a field from a whole request, or None if it is just copied."""
    name, path = field.name, f"{kind.__name__}.{field.name}"
    if path in _GENERATED_BY_NODE:
        return lambda body, new_id: new_id() if body.id is None else parse_task_id(body.id)
    if (bytes_max := _BYTES_MAX.get(path) or _bytes_max(field.type)) is not None:
        return _bytes_reader(field, path, bytes_max)
    read = _form_of_type(field.type, is_request=True).read
    return None if read is _identity else lambda body, new_id: read(getattr(body, name), new_id)


def _bytes_reader(field: structs.FieldInfo, path: str, bytes_max: int) -> _Reader:
    """Return a function that reads a bytes field `x` from `x`, `x_base64`, `x_value` or `call`."""
    name, get_both = field.name, attrgetter(field.name, f"{field.name}_base64")
    if_absent = None if get_origin(field.type) in _UNIONS else b""  # The union is `bytes | None`.

    def read(body: Any, _: NewId) -> bytes | None:
        plain, base64_text = get_both(body)
        if path in _MESSAGEPACK:
            return _value_or_base64(plain, base64_text, name, bytes_max)
        given_bytes = _bytes(plain, base64_text, name, bytes_max)
        if path in _MAY_BE_A_CALL:
            return _payload(given_bytes, body.call, body.options)
        if path in _MAY_BE_A_VALUE:
            return _bytes_or_value(given_bytes, getattr(body, f"{name}_value"), name, bytes_max)
        return if_absent if given_bytes is None else given_bytes

    return read


_UNIONS: Final = (Union, UnionType)
_ANNOTATED: Final[Any] = Annotated
_ID_TEXT: Final[Any] = TaskIdText
_LIST: Final[Any] = list
_UNION: Final[Any] = Union


def _form_of_type(kind: Any, is_request: bool) -> Form:
    """Return a type's JSON type and converters. Only requests keep `Annotated` constraints."""
    if kind == TaskId and is_request:
        return Form(_ID_TEXT, lambda id_: str(UUID(bytes=id_)), lambda text, _: parse_task_id(text))
    if kind == TaskId:
        return Form(UUID, show=lambda id_: UUID(bytes=id_))
    origin, inner = get_origin(kind), get_args(kind)
    if origin is Annotated:
        form = _form_of_type(inner[0], is_request)
        return structs.replace(form, kind=_ANNOTATED[form.kind, *inner[1:]]) if is_request else form
    if origin in _UNIONS:
        return _union_form([_form_of_type(member, is_request) for member in inner])
    if origin is list:
        return _list_form(_form_of_type(inner[0], is_request))
    return form_of(kind, is_request=is_request) if is_struct(kind) else Form(kind)


def _union_form(members: list[Form]) -> Form:
    """Return the form of a union. One that needs a conversion must be `X | None`."""
    kind = _UNION[tuple(member.kind for member in members)]
    converted = [member for member in members if member.show is not _identity]
    if not converted:
        return Form(kind)
    (form,) = converted
    return Form(
        kind,
        show=lambda value: None if value is None else form.show(value),
        read=lambda value, new_id: None if value is None else form.read(value, new_id),
    )


def _list_form(item: Form) -> Form:
    """Return the form of a list, which converts each item unless the items need no conversion."""
    if item.show is _identity:
        return Form(_LIST[item.kind])
    return Form(
        _LIST[item.kind],
        show=lambda values: list(map(item.show, values)),
        read=lambda values, new_id: [item.read(value, new_id) for value in values],
    )


def is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Struct)


def _bytes_max(kind: Any) -> int | None:
    """Return the size limit of a bytes field, or None for a task id or any other type."""
    for member in get_args(kind) if get_origin(kind) in _UNIONS else (kind,):
        plain, *ranges = get_args(member) if get_origin(member) is Annotated else (member,)
        if plain is bytes and member != TaskId:
            return ranges[0].max_length if ranges else limits.REQUEST_BYTES_MAX
    return None


# ---------------------------------------------------------------- bytes


def _text(data: bytes | None) -> str | None:
    """Decode bytes as UTF-8, or return None if they are absent or invalid."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None


def masked_value(data: bytes) -> object:
    return HIDDEN if data.startswith(SECRET_VALUE_PREFIX) else json_value(data)


def masked_bytes(data: bytes) -> bytes:
    return b"" if data.startswith(SECRET_VALUE_PREFIX) else data


def _step_value(step: RecordedStep) -> object:
    if step.kind is StepKind.TASKS and step.value:
        return str(UUID(bytes=step.value))
    return masked_value(step.value)


def _base64_unless_text(data: bytes) -> str | None:
    return base64.b64encode(data).decode() if _text(data) is None else None


def _bytes(text: str | None, encoded: str | None, field: str, bytes_max: int) -> bytes | None:
    """Return the bytes that were given as a string or as base64, or None if neither was given.

    Raises:
        InvalidRequest: Both were given, or the base64 is malformed.
        PayloadTooLarge: They exceed `bytes_max`.
    """
    if text is not None and encoded is not None:
        raise InvalidRequest(f"give either {field} or {field}_base64, not both")
    if text is not None:
        data = text.encode()
    elif encoded is None:
        return None
    else:
        try:
            data = base64.b64decode(encoded, validate=True)
        except ValueError as error:
            raise InvalidRequest(f"{field}_base64 is not valid base64: {error}") from None
    return _within(data, field, bytes_max)


def _bytes_or_value(given: bytes | None, value: object, field: str, bytes_max: int) -> bytes | None:
    """Return the given bytes, or else a JSON value in MessagePack, which an App can read."""
    if value is UNSET:
        return given
    if given is not None:
        raise InvalidRequest(f"give only one of {field}, {field}_base64 and {field}_value")
    return _within(messagepack_of(value, f"{field}_value"), field, bytes_max)


def _value_or_base64(value: object, encoded: str | None, field: str, bytes_max: int) -> bytes:
    if value is UNSET:
        return _bytes(None, encoded, field, bytes_max) or b""
    if encoded is not None:
        raise InvalidRequest(f"give either {field} or {field}_base64, not both")
    return _within(messagepack_of(value, field), field, bytes_max)


def messagepack_of(value: object, field: str) -> bytes:
    """Encode a JSON value so that an App can read it, or raise an InvalidRequest about `field`."""
    try:
        return msgspec.msgpack.encode(value)
    except UNREADABLE as error:
        raise InvalidRequest(f"{field} cannot be stored: {error}") from None


def _within(data: bytes, field: str, bytes_max: int) -> bytes:
    if len(data) > bytes_max:
        raise PayloadTooLarge(
            f"the {field} has {len(data)} bytes; the limit is {bytes_max}", bytes_max=bytes_max
        )
    return data


class CallBody(Struct, frozen=True, forbid_unknown_fields=True):
    """A call of an App's task, which the worker validates.

    `secret` lists the positions and keywords of the arguments that must never be shown.
    """

    name: TaskName
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    secret: list[int | str] = []
    headers: dict[str, str] = {}


def _payload(given: bytes | None, call: CallBody | None, options: Any) -> bytes:
    if call is None:
        return given or b""
    if given is not None:
        raise InvalidRequest("give either a payload or a call, not both")
    has_backoff = options is not None and options.backoff is not None
    return call_payload(
        call.name,
        call.args,
        call.kwargs,
        call.secret,
        has_backoff=has_backoff,
        headers=call.headers,
    )
