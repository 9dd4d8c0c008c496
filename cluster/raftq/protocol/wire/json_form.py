"""Derives the JSON form of every message, which HTTP uses and `--json` prints.

A task id becomes a UUID, and an enum becomes its value. Other bytes become two fields: the string,
which is null if the bytes are not UTF-8, and `…_base64`. Types that also occur in requests, such as
options and schedules, omit their defaults and use only one of the two. A request may give an App's
`call` instead of a payload, and a call's result and progress are given and shown as `…_value`.
The `value` of a step or signal is any JSON value, which is stored as MessagePack.
"""

import base64
import binascii
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, NamedTuple, TypeAlias, Union, get_args, get_origin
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
}
"""A retry looks like the first response, notes are secret, and the quota has its own route."""
_ONLY_BASE64: Final = {"LeasedTask.payload"}
_ONLY_IF_SET: Final = {
    "TaskStatus.cause",
    "TaskStatus.replaced_by",
    "TaskStatus.wait",
    "TaskReport.code",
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


def to_json(value: Struct) -> Struct:
    """Return the JSON form of a value, for `msgspec.json.encode` or `msgspec.to_builtins`."""
    return form_of(type(value)).show(value)


class Form(NamedTuple):
    """The JSON type of a struct, and the functions that convert to and from it."""

    kind: type[Struct]
    show: Callable[[Any], Struct]
    read: Any
    """Set for requests only. It takes the JSON value and a generator of missing task ids."""


def form_of(kind: type[Struct], *, is_request: bool = False) -> Form:
    """Return a struct's JSON form in responses or requests. Map-encoded structs have only one."""
    return _form_of(kind, is_request or not kind.__struct_config__.array_like)


@cache
def _form_of(kind: type[Struct], is_request: bool) -> Form:
    fields = [_in_json(kind, field, is_request) for field in structs.fields(kind)]
    if not is_request:
        fields += [_why_hidden(x) for x in kind.__struct_fields__ if _may_be_encoded(kind, x)]
    own = fields[: len(kind.__struct_fields__)]
    # A struct's optional fields must come last.
    fields.sort(key=lambda field: not is_request and any(len(spec) > 2 for spec in field.json))
    is_same = all(
        field.show == f"value.{name}"
        for field, name in zip(own, kind.__struct_fields__, strict=True)
    )
    if is_same and not kind.__struct_config__.array_like:
        return Form(kind, _same, _same)
    name = _NAMES.get(kind) or kind.__name__.removesuffix("Status") + "Answer"
    text = _TEXTS.get(kind) or kind.__doc__ or ""
    json_kind = json_struct(name, text, _all_json(fields), is_request=is_request)
    shown = ", ".join(field.show for field in fields if field.show)
    show = _function(f"lambda value: make({shown})", json_kind)
    if not is_request:
        return Form(json_kind, show, None)
    read = ", ".join(field.read for field in fields)
    make = _options if kind is TaskOptions else kind
    return Form(json_kind, show, _function(f"lambda value, new_id: make({read})", make))


def request_fields(
    kind: type[Struct], begin: int
) -> tuple[list[Any], Callable[[Any, NewId], list[Any]]]:
    """Return a request's JSON fields, and the function that converts them to the struct's fields.

    The first `begin` fields are skipped, because they come from elsewhere, such as the path.
    """
    fields = [_in_json(kind, field, True) for field in structs.fields(kind)[begin:]]
    read = ", ".join(field.read for field in fields)
    return _all_json(fields), _function(f"lambda value, new_id: [{read}]")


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


def _same(value: Struct, _: NewId | None = None) -> Struct:
    return value


def _options(*values: Any) -> TaskOptions | None:
    """Return the options, or None if they are all defaults."""
    options = TaskOptions(*values)
    return None if options == _PLAIN else options


_PLAIN: Final = TaskOptions()


# ---------------------------------------------------------------- fields and types


class _Field(NamedTuple):
    """The JSON fields for one struct field, in the form that `msgspec.defstruct` takes.

    `show` and `read` are Python expressions that convert the value. They are compiled into one
    function for each struct, which is as fast as a hand-written one.
    """

    json: list[Any]
    show: str
    read: str


def _all_json(fields: list[_Field]) -> list[Any]:
    return [spec for field in fields for spec in field.json]


def _in_json(kind: type[Struct], field: structs.FieldInfo, is_request: bool) -> _Field:
    name, value = field.name, f"value.{field.name}"
    path = f"{kind.__name__}.{name}"
    if path in _OMITTED:
        return _Field([], "", "")
    if _bytes_max(field.type) is not None:
        return _bytes_in_request(field, path) if is_request else _bytes_in_answer(field, path)
    if path in _GENERATED_BY_NODE and is_request:
        read = f"new_id() if {value} is None else parse_task_id({value})"
        return _Field([(name, TaskIdText | None, None)], f"str(UUID(bytes={value}))", read)
    new, show, read = _json_type(field.type, is_request)
    if path in _NONE_IF_DRY_RUN:
        new = new | None
    json = (name, new, *_default(field, path, is_request))
    return _Field([json], show.replace("@", value), read.replace("@", value))


def _bytes_in_request(field: structs.FieldInfo, path: str) -> _Field:
    name, bytes_max = field.name, _BYTES_MAX.get(path) or _bytes_max(field.type)
    json: list[Any] = [(name, str | None, None), (f"{name}_base64", str | None, None)]
    show = f"*text_or_base64(value.{name})"
    read = f"bytes_of(value.{name}, value.{name}_base64, {name!r}, {bytes_max})"
    if path in _MESSAGEPACK:
        read = f"value_or_base64(value.{name}, value.{name}_base64, {name!r}, {bytes_max})"
        return _Field([(name, Any, UNSET), json[1]], show, read)
    if path in _MAY_BE_A_CALL:
        json.append(("call", CallBody | None, None))
        return _Field(json, f"{show}, None", f"payload_of({read}, value.call, value.options)")
    if path in _MAY_BE_A_VALUE:
        json.append((f"{name}_value", Any, UNSET))
        read = f"bytes_or_value({read}, value.{name}_value, {name!r}, {bytes_max})"
        return _Field(json, show, read)
    return _Field(json, show, read if get_origin(field.type) in _UNIONS else f"{read} or b''")


def _bytes_in_answer(field: structs.FieldInfo, path: str) -> _Field:
    name, value = field.name, f"value.{field.name}"
    encoded = (f"{name}_base64", bytes | None if get_origin(field.type) in _UNIONS else bytes)
    if path in _ONLY_BASE64:
        return _Field([encoded], value, "")
    if path == "RecordedStep.value":
        return _Field([(name, Any), encoded], "*step_value(value)", "")
    if path in _MESSAGEPACK:
        return _Field([(name, Any), encoded], f"*value_and_bytes({value})", "")
    json: list[Any] = [(name, str | None), encoded]
    show = f"text_of({value}), {value}"
    if path in _DECODED_FOR_CALLS:
        json.append((f"{name}_value", Any))
        show += f", json_value({value}) if {value} and value.is_call else None"
    elif path == "ChildOutcome.result":
        json.append((f"{name}_value", Any))
        show += f", json_value({value}) if {value} else None"
    return _Field(json, show, "")


def _may_be_encoded(kind: type[Struct], name: str) -> bool:
    return f"{kind.__name__}.{name}" in _MAY_BE_ENCODED


def _why_hidden(name: str) -> _Field:
    return _Field([(f"{name}_hidden", str | None, None)], f"why_hidden(value.{name})", "")


def _default(field: structs.FieldInfo, path: str, is_request: bool) -> tuple[Any, ...]:
    if path in _ONLY_IF_SET:
        return (None,)
    if not is_request or field.required:
        return ()
    if field.default is not NODEFAULT:
        return (field.default,)
    return (msgspec.field(default_factory=field.default_factory),)


_UNIONS: Final = (Union, UnionType)
_ANNOTATED: Final[Any] = Annotated
_LIST: Final[Any] = list
_UNION: Final[Any] = Union


def _json_type(kind: Any, is_request: bool) -> tuple[Any, str, str]:
    """Return the JSON type, and the expressions that convert a value `@` to it and back."""
    if kind == TaskId and is_request:
        return TaskIdText, "str(UUID(bytes=@))", "parse_task_id(@)"
    if kind == TaskId:
        return UUID, "UUID(bytes=@)", "@.bytes"
    origin, inner = get_origin(kind), get_args(kind)
    if origin is Annotated:
        new, show, read = _json_type(inner[0], is_request)
        return (_ANNOTATED[new, *inner[1:]] if is_request else new), show, read
    if origin in _UNIONS:
        options = [_json_type(member, is_request) for member in inner]
        new = _UNION[tuple(option[0] for option in options)]
        show, read = next((option[1:] for option in options if option[1] != "@"), ("@", "@"))
        if show == "@":
            return new, "@", "@"
        return new, f"None if @ is None else {show}", f"None if @ is None else {read}"
    if origin is list:
        new, show, read = _json_type(inner[0], is_request)
        if show == "@":
            return _LIST[new], "@", "@"
        show, read = (text.replace("@", "each") for text in (show, read))
        return _LIST[new], f"[{show} for each in @]", f"[{read} for each in @]"
    if is_struct(kind):
        form = form_of(kind, is_request=is_request)
        if form.kind is not kind:
            name = form.kind.__name__
            _KNOWN[f"show_{name}"], _KNOWN[f"read_{name}"] = form.show, form.read
            return form.kind, f"show_{name}(@)", f"read_{name}(@, new_id)"
    return kind, "@", "@"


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


def _value_and_bytes(data: bytes) -> tuple[object, bytes]:
    return (HIDDEN, b"") if data.startswith(SECRET_VALUE_PREFIX) else (json_value(data), data)


def _step_value(step: RecordedStep) -> tuple[object, bytes]:
    if step.kind is StepKind.TASKS and step.value:
        return str(UUID(bytes=step.value)), step.value
    return _value_and_bytes(step.value)


def _text_or_base64(data: bytes) -> tuple[str | None, str | None]:
    text = _text(data)
    return (text, None) if text is not None else (None, base64.b64encode(data).decode())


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
        except (binascii.Error, ValueError) as error:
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


_KNOWN: Final[dict[str, Any]] = {
    "payload_of": _payload,
    "json_value": json_value,
    "why_hidden": why_hidden,
    "value_and_bytes": _value_and_bytes,
    "step_value": _step_value,
    "UUID": UUID,
    "parse_task_id": parse_task_id,
    "text_of": _text,
    "text_or_base64": _text_or_base64,
    "bytes_of": _bytes,
    "bytes_or_value": _bytes_or_value,
    "value_or_base64": _value_or_base64,
}


def _function(text: str, make: object = None) -> Any:
    """Compile a lambda whose source was generated only from raftq's own types."""
    return eval(text, {**_KNOWN, "make": make})
