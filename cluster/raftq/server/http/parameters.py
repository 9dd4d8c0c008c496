"""Parses the path, the query string and the JSON body of a request, and explains its errors."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal, InvalidOperation
from functools import cache
from typing import Any, Final, TypeAlias, TypeVar, get_args
from uuid import UUID

import msgspec
from msgspec import structs

from raftq.protocol import limits
from raftq.protocol.calls import TasksCall
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.events import PositionText
from raftq.protocol.fields import (
    NAME_PATTERN,
    TASK_NAME_PATTERN,
    TOPIC_PATTERN,
    Consistency,
    Index,
    Key,
    MemberId,
    QueueName,
    ScheduleName,
    TaskId,
    TaskName,
    TimeoutMs,
    Token,
    Topic,
    WaitMs,
    WorkerName,
)
from raftq.protocol.history import (
    SEARCH_FIELDS,
    SearchCall,
    ShownState,
    SortedStatisticsCall,
    Span,
    StatisticsSort,
)
from raftq.protocol.options import TaskFilter
from raftq.protocol.task_ids import TaskIdText, parse_task_id
from raftq.protocol.topics import BindingKey
from raftq.protocol.vocabulary import PATTERN_WORDS, filter_states_of, one_of, translate_option_name

_FILTER_KINDS: Final = {field.name: field.type for field in structs.fields(TaskFilter)}
FILTER: Final[Mapping[str, str]] = {
    "state" if name == "states" else name: name for name in _FILTER_KINDS
}
"""Maps query parameters to `TaskFilter` fields. `state` may be repeated."""
PATH_KINDS: Final[Mapping[str, Any]] = {
    "queue": QueueName,
    "member": MemberId,
    "token": Token,
    "id": TaskIdText,
    "topic": Topic,
    "key": Key,
    "name": ScheduleName,
    "task_name": TaskName,
}
QUERY_KINDS: Final[Mapping[str, Any]] = {
    **{name: _FILTER_KINDS[field] for name, field in FILTER.items()},
    "consistency": Consistency,
    "timeout_ms": TimeoutMs,
    "wait_ms": WaitMs,
    "min_index": Index,
    "after": Index,
    "after_name": QueueName,
    "after_key": Key,
    "after_worker": WorkerName,
    "after_binding": BindingKey,
    "before": Index,
    "state": list[ShownState],
    "span": Span,
    "sort": StatisticsSort,
    "reverse": bool,
    "compare": bool,
    "task_id": TaskIdText,
    "task_ids": list[TaskIdText],
    "position": PositionText,
    "count_max": next(x.type for x in structs.fields(TasksCall) if x.name == "count_max"),
}


T = TypeVar("T")
_ValuesOf: TypeAlias = Callable[[str], Sequence[str]]

_UNTYPED_BYTES_MAX: Final = limits.MIB
"""A larger body is never decoded without a type, because it could expand to a GiB of objects."""
_ALIASES: Final = ("tz", "catch_up")
"""Alternative spellings that are accepted for the documented fields."""
_WITH_UNITS: Final = {"delay": "delay_ms", "not_before": "not_before_ms", "every": "every_ms"}


def decode_body(decoder: msgspec.json.Decoder[T], body: bytes) -> T:
    """Decode a request body. An empty body means `{}`, and `3.0` is a valid integer.

    Source: JSON Schema Validation 2020-12, section 6.1.1.
    """
    try:
        return decoder.decode(body or b"{}")
    except msgspec.ValidationError as error:
        may_be_valid = "got `float`" in str(error) or _unknown_field(error) in _ALIASES
        if not may_be_valid or len(body) > _UNTYPED_BYTES_MAX:
            raise
    read: Any = _untyped.decode(body)
    for alias in _ALIASES if body.lstrip().startswith(b"{") else ():
        if alias in read and translate_option_name(alias) not in read:
            read[translate_option_name(alias)] = read.pop(alias)
    return decoder.decode(msgspec.json.encode(read))


def in_words(error: Exception) -> str:
    """Reword a msgspec error: describe patterns, and suggest our name for another queue's field."""
    text = str(error)
    for pattern, words in PATTERN_WORDS.items():
        text = text.replace(f"`str` matching regex {pattern!r}", words)
    field = _unknown_field(error)
    ours = _WITH_UNITS.get(translate_option_name(field), translate_option_name(field))
    return text if ours == field else f"{text}; did you mean `{ours}`?"


def _unknown_field(error: Exception) -> str:
    match = re.search(r"unknown field `(\w+)`", str(error))
    return match[1] if match else ""


def _number(text: str) -> int | msgspec.Raw:
    """Decode a number without a fraction as an integer, and keep any other as it was written."""
    try:
        number = Decimal(text)
        if -(2**63) <= number < 2**64 and number == number.to_integral_value():
            return int(number)
    except InvalidOperation:  # For example, an exponent of twenty digits.
        pass
    return msgspec.Raw(text)


_untyped: Final = msgspec.json.Decoder(float_hook=_number)


def split_http(http: str) -> tuple[str, str, tuple[str, ...]]:
    """Split `GET /path/{name}?name&name` into the method, the path and the query parameters."""
    method, _, target = http.partition(" ")
    path, _, query = target.partition("?")
    names = [FILTER if name == "filter" else (name,) for name in query.split("&") if name]
    return method, path, tuple(name for some in names for name in some)


def path_names(path: str) -> list[str]:
    return re.findall(r"\{(\w+)\}", path)


def reader_of(name: str, kind: Any) -> Callable[[str], Any]:
    """Return a parser for a parameter, which raises `InvalidRequest` for an invalid value."""
    if kind is TaskIdText:
        return task_id
    if get_args(kind)[0] is int:
        return lambda text: whole_number(text, kind, name)
    field = "schedule" if name == "name" else name
    return lambda text: _parse_string(text, kind, field, _EXPECTED.get(kind, _EXPECTED[QueueName]))


_EXPECTED: Final[Mapping[Any, str]] = {
    QueueName: f"have {PATTERN_WORDS[NAME_PATTERN]}",
    Key: f"have 1 to {limits.KEY_CHARACTERS_MAX} characters",
    TaskName: f"have {PATTERN_WORDS[TASK_NAME_PATTERN]}",
    Topic: f"have {PATTERN_WORDS[TOPIC_PATTERN]}",
}


def _parse_string(text: str, kind: Any, field: str, expected: str) -> str:
    try:
        value: str = msgspec.convert(text, kind, strict=False)
    except msgspec.ValidationError:
        raise InvalidRequest(f"{field} is {text!r:.140}; it must {expected}") from None
    return value


def whole_number(text: str, kind: Any, field: str) -> int:
    """Parse an integer parameter, with the same constraints as in a request body."""
    if not re.fullmatch("[0-9]{1,19}", text):
        raise InvalidRequest(f"{field} is {text!r:.40}; it must be a whole number")
    try:
        number: int = msgspec.convert(int(text), kind)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"{field}: {error}") from None
    return number


def task_id(text: str) -> TaskId:
    try:
        return msgspec.convert(text, UUID).bytes  # This is faster for the usual form.
    except msgspec.ValidationError:
        return parse_task_id(text)


def history_fields(call: type, names: Sequence[str], values_of: _ValuesOf) -> dict[str, Any]:
    """Parse the query string of a read of the history, whose parameters are the call's fields."""
    fields: dict[str, object] = {}
    if call is SearchCall:
        more = [name for name in names if name in FILTER and FILTER[name] not in SEARCH_FIELDS]
        names = [name for name in names if name not in more]
        if any(map(values_of, more)):
            fields["more"] = task_filter(values_of, more)
    fields |= _given_fields(names, values_of, is_search=True)
    query = _validated(fields, _query_type(call))
    return {name: getattr(query, name) for name in fields}


def _given_fields(
    names: Iterable[str], values_of: _ValuesOf, *, is_search: bool
) -> dict[str, object]:
    """Convert query parameters to filter fields. `values_of` is empty for an absent parameter."""
    fields: dict[str, object] = {}
    for name in filter(values_of, names):
        values = values_of(name)
        if name == "state":
            fields["states"] = filter_states_of(values, is_search=is_search)
        elif name == "task_ids":
            fields[name] = [task_id(x) for text in values for x in text.split(",")]
        elif len(values) > 1:
            raise InvalidRequest(f"{name} is given {len(values)} times; give it once")
        elif name in ("span", "sort"):
            fields[name] = one_of(QUERY_KINDS[name], values[0], name)
        else:
            fields[name] = values[0]
    return fields


def _validated(fields: dict[str, object], kind: type[T]) -> T:
    try:
        return msgspec.convert(fields, kind, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"malformed query: {in_words(error)}") from None


def statistics_call(values_of: _ValuesOf) -> SortedStatisticsCall:
    names = [name for name in SortedStatisticsCall.__struct_fields__ if name != "scope"]
    return SortedStatisticsCall(**history_fields(SortedStatisticsCall, names, values_of))


@cache
def _query_type(call: Any) -> type[msgspec.Struct]:
    return msgspec.defstruct("Query", [(x.name, x.type, None) for x in structs.fields(call)])


def task_filter(values_of: _ValuesOf, names: Iterable[str] = FILTER) -> TaskFilter:
    """Build a filter from the query parameters `names`. `values_of` returns the values of each.

    Raises:
        InvalidRequest: A value is malformed or repeated.
    """
    return _validated(_given_fields(names, values_of, is_search=False), TaskFilter)
