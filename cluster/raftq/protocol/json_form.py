"""The one JSON form of every message: what HTTP takes and answers, and what `--json` prints.

It follows from the types of a message's fields. The id of a task is a UUID, an enum its value.
Other bytes are two fields: the text, null if they are no UTF-8, and `…_base64`. What can be written
as well as read, like options and schedules, shows only what differs from the defaults, and bytes as
one of the two. An App's `call` may be written in the place of a payload, and what it returned is
shown as `…_value`.
"""

import base64
import binascii
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, NamedTuple, TypeAlias, Union, get_args, get_origin
from uuid import UUID

import msgspec
from msgspec import NODEFAULT, Struct, structs

from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.envelope import call_payload, json_value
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

# ---------------------------------------------------------------- exceptions to the rule

_LEFT_OUT: Final = {
    "Leased.is_repeat",
    "LeasedTask.payload",
    "LeasedTask.must_begin",
    "Settings.quota",
}
"""A repetition is answered as the first call was; a worker gets base64 only; the quota of the
cluster has a path of its own."""
_ONLY_IF_SET: Final = {"TaskStatus.cause", "QueueStatus.expires_unused_ms"}
_MAY_BE_A_CALL: Final = {"NewTask.payload", "Schedule.payload"}
_OF_A_CALL: Final = {"TaskStatus.result", "TaskStatus.progress"}
_MADE_BY_THE_NODE: Final = {"NewTask.id"}
"""If it is not given."""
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
"""What the OpenAPI document calls a type, if not by its own name and `Answer`."""
_TEXTS: Final[Mapping[type[Struct], str]] = {
    NewTask: "One task to enqueue: `payload`, `payload_base64` or `call`; nothing means empty.",
    TaskOptions: "Everything about a task that most tasks do without; see "
    "`raftq.protocol.options`.",
    Schedule: "PUT /v1/schedules/{name}: `payload`, `payload_base64` or `call`, and exactly one of "
    "`cron` and `every_ms`.",
}
"""What it says of a type, if not its docstring."""

# ---------------------------------------------------------------- structs

NewId: TypeAlias = Callable[[], bytes]


def to_json(value: Struct) -> Struct:
    """Return the JSON form of a value, for `msgspec.json.encode` or `msgspec.to_builtins`."""
    return form_of(type(value)).show(value)


class Form(NamedTuple):
    """How a struct looks in JSON, and how its values become that and come back."""

    kind: type[Struct]
    show: Callable[[Any], Struct]
    read: Any
    """Of what is taken: returns the value, given what makes the ids of tasks that have none."""


def form_of(kind: type[Struct], *, is_request: bool = False) -> Form:
    """Return the JSON form of a struct, in answers or in requests.

    Structs that travel as maps have the same in both.
    """
    return _form_of(kind, is_request or not kind.__struct_config__.array_like)


@cache
def _form_of(kind: type[Struct], is_request: bool) -> Form:
    fields = [_in_json(kind, field, is_request) for field in structs.fields(kind)]
    # A struct's fields that may be left out come last.
    fields.sort(key=lambda field: not is_request and any(len(each) > 2 for each in field.json))
    is_same = all(
        field.show == f"value.{name}"
        for field, name in zip(fields, kind.__struct_fields__, strict=True)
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
    """Return the JSON fields of a request, and what returns the fields of a struct for them.

    Args:
        kind: The struct.
        begin: How many of its fields are said elsewhere, like in a path.
    """
    fields = [_in_json(kind, field, True) for field in structs.fields(kind)[begin:]]
    read = ", ".join(field.read for field in fields)
    return _all_json(fields), _function(f"lambda value, new_id: [{read}]")


def json_struct(
    name: str, text: str, fields: Sequence[Any], *, is_request: bool = True
) -> type[Struct]:
    """Return a type of JSON objects; a request must have no other fields."""
    return msgspec.defstruct(
        name,
        fields,
        namespace={"__doc__": text},
        frozen=True,
        omit_defaults=True,
        forbid_unknown_fields=is_request,
    )


def _same(value: Struct, _: NewId | None = None) -> Struct:
    return value


def _options(*values: Any) -> TaskOptions | None:
    """Return options, or None if they say nothing."""
    options = TaskOptions(*values)
    return None if options == _PLAIN else options


_PLAIN: Final = TaskOptions()


# ---------------------------------------------------------------- fields and types


class _Field(NamedTuple):
    """The JSON fields of one field, as `msgspec.defstruct` takes them.

    How a value becomes theirs, and comes back, is Python text, of which one function is made for
    each struct: as fast as one written by hand.
    """

    json: list[Any]
    show: str
    read: str


def _all_json(fields: list[_Field]) -> list[Any]:
    return [each for field in fields for each in field.json]


def _in_json(kind: type[Struct], field: structs.FieldInfo, is_request: bool) -> _Field:
    name, value = field.name, f"value.{field.name}"
    path = f"{kind.__name__}.{name}"
    if _bytes_max(field.type) is not None:
        return _bytes_in_request(field, path) if is_request else _bytes_in_answer(field, path)
    if path in _LEFT_OUT:
        return _Field([], "", "")
    if path in _MADE_BY_THE_NODE and is_request:
        read = f"new_id() if {value} is None else {value}.bytes"
        return _Field([(name, UUID | None, None)], f"UUID(bytes={value})", read)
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
    if path in _MAY_BE_A_CALL:
        json.append(("call", CallBody | None, None))
        return _Field(json, f"{show}, None", f"payload_of({read}, value.call, value.options)")
    return _Field(json, show, read if get_origin(field.type) in _UNIONS else f"{read} or b''")


def _bytes_in_answer(field: structs.FieldInfo, path: str) -> _Field:
    name, value = field.name, f"value.{field.name}"
    encoded = (f"{name}_base64", bytes | None if get_origin(field.type) in _UNIONS else bytes)
    if path in _LEFT_OUT:
        return _Field([encoded], value, "")
    json: list[Any] = [(name, str | None), encoded]
    show = f"text_of({value}), {value}"
    if path in _OF_A_CALL:
        json.append((f"{name}_value", Any))
        show += f", json_value({value}) if {value} and value.is_call else None"
    return _Field(json, show, "")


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
    """Return the JSON type of a type; how a value, `@`, becomes one of it, and back."""
    if kind == TaskId:
        return UUID, "UUID(bytes=@)", "@.bytes"
    origin, inner = get_origin(kind), get_args(kind)
    if origin is Annotated:
        new, show, read = _json_type(inner[0], is_request)
        return (_ANNOTATED[new, *inner[1:]] if is_request else new), show, read
    if origin in _UNIONS:
        options = [_json_type(each, is_request) for each in inner]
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
    """Tell whether a type is one of ours, and no text, number or list."""
    return isinstance(kind, type) and issubclass(kind, Struct)


def _bytes_max(kind: Any) -> int | None:
    """Return how long the bytes of a field may be; None if it holds none, or an id."""
    for each in get_args(kind) if get_origin(kind) in _UNIONS else (kind,):
        plain, *ranges = get_args(each) if get_origin(each) is Annotated else (each,)
        if plain is bytes and each != TaskId:
            return ranges[0].max_length if ranges else limits.REQUEST_BYTES_MAX
    return None


# ---------------------------------------------------------------- bytes


def _text(data: bytes | None) -> str | None:
    """Return bytes as text; None if there are none, or if they are no UTF-8."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None


def _text_or_base64(data: bytes) -> tuple[str | None, str | None]:
    text = _text(data)
    return (text, None) if text is not None else (None, base64.b64encode(data).decode())


def _bytes(text: str | None, encoded: str | None, field: str, bytes_max: int) -> bytes | None:
    """Return bytes that are given as text or as base64; None if neither is.

    Raises:
        InvalidRequest: Both are given, or the base64 is malformed.
        PayloadTooLarge: There are too many.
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
            raise InvalidRequest(f"{field}_base64 is no base64: {error}") from None
    if len(data) > bytes_max:
        raise PayloadTooLarge(
            f"the {field} has {len(data)} bytes; the limit is {bytes_max}", bytes_max=bytes_max
        )
    return data


class CallBody(Struct, frozen=True, forbid_unknown_fields=True):
    """A call of an App's task, which its worker checks; `secret` has the positions and keywords of
    arguments that must never be shown."""

    name: TaskName
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    secret: list[int | str] = []


def _payload(given: bytes | None, call: CallBody | None, options: Any) -> bytes:
    if call is None:
        return given or b""
    if given is not None:
        raise InvalidRequest("give either a payload or a call, not both")
    has_backoff = options is not None and options.backoff is not None
    return call_payload(call.name, call.args, call.kwargs, call.secret, has_backoff=has_backoff)


_KNOWN: Final[dict[str, Any]] = {
    "payload_of": _payload,
    "json_value": json_value,
    "UUID": UUID,
    "text_of": _text,
    "text_or_base64": _text_or_base64,
    "bytes_of": _bytes,
}


def _function(text: str, make: object = None) -> Any:
    """Return the function that a text stands for, which is made of nothing but our own types."""
    return eval(text, {**_KNOWN, "make": make})
