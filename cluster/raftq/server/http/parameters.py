"""What stands in a path and in a query string: the type of each name, and how its text is read."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, get_args
from uuid import UUID

import msgspec
from msgspec import structs

from raftq.protocol import limits
from raftq.protocol.calls import TasksCall
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.events import PositionText
from raftq.protocol.fields import (
    NAME_PATTERN,
    TOPIC_PATTERN,
    Consistency,
    Index,
    Key,
    MemberId,
    QueueName,
    ScheduleName,
    TaskId,
    TimeoutMs,
    Token,
    Topic,
    WaitMs,
    WorkerName,
)
from raftq.protocol.options import TaskFilter
from raftq.protocol.topics import BindingKey
from raftq.protocol.vocabulary import PATTERN_WORDS, states_of
from raftq.server.http.bodies import in_words

_FILTER_KINDS: Final = {field.name: field.type for field in structs.fields(TaskFilter)}
FILTER: Final[Mapping[str, str]] = {
    "state" if name == "states" else name: name for name in _FILTER_KINDS
}
"""Name in a query string → field of a filter. `state` may be given several times."""
PATH_KINDS: Final[Mapping[str, Any]] = {
    "queue": QueueName,
    "member": MemberId,
    "token": Token,
    "id": UUID,
    "topic": Topic,
    "key": Key,
    "name": ScheduleName,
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
    "task_id": UUID,
    "position": PositionText,
    "count_max": next(x.type for x in structs.fields(TasksCall) if x.name == "count_max"),
}


def split_http(http: str) -> tuple[str, str, tuple[str, ...]]:
    """Return (method, path, names in the query) of `GET /path/{name}?name&name`."""
    method, _, target = http.partition(" ")
    path, _, query = target.partition("?")
    names = [FILTER if name == "filter" else (name,) for name in query.split("&") if name]
    return method, path, tuple(each for some in names for each in some)


def path_names(path: str) -> list[str]:
    """Return the names that stand for parts of a path."""
    return re.findall(r"\{(\w+)\}", path)


def reader_of(name: str, kind: Any) -> Callable[[str], Any]:
    """Return what reads the text of a name or number, and refuses what is none."""
    if kind is UUID:
        return task_id
    if get_args(kind)[0] is int:
        return lambda text: whole_number(text, kind, name)
    field = "schedule" if name == "name" else name
    return lambda text: _word(text, kind, field, _EXPECTED.get(kind, _EXPECTED[QueueName]))


_EXPECTED: Final[Mapping[Any, str]] = {
    QueueName: f"have {PATTERN_WORDS[NAME_PATTERN]}",
    Key: f"have 1 to {limits.KEY_CHARACTERS_MAX} characters",
    Topic: f"have {PATTERN_WORDS[TOPIC_PATTERN]}",
}


def _word(text: str, kind: Any, field: str, expected: str) -> str:
    try:
        word: str = msgspec.convert(text, kind)
    except msgspec.ValidationError:
        raise InvalidRequest(f"{field} is {text!r:.140}; it must {expected}") from None
    return word


def whole_number(text: str, kind: Any, field: str) -> int:
    """Return an integer from a path or a query string, checked like one from a body."""
    if not re.fullmatch("[0-9]{1,19}", text):
        raise InvalidRequest(f"{field} is {text!r:.40}; it must be a whole number")
    try:
        number: int = msgspec.convert(int(text), kind)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"{field}: {error}") from None
    return number


def task_id(text: str) -> TaskId:
    """Return the id of a task."""
    try:
        return msgspec.convert(text.strip(), UUID).bytes
    except msgspec.ValidationError:
        raise InvalidRequest(f"the task id is {text!r:.60}; it must be a UUID") from None


def task_filter(values_of: Callable[[str], Sequence[str]]) -> TaskFilter:
    """Return the filter that a query string describes.

    Args:
        values_of: Returns what is given for a name.

    Raises:
        InvalidRequest: A value is malformed, or given twice.
    """
    fields: dict[str, object] = {}
    for name, field in FILTER.items():
        values = values_of(name)
        if len(values) > 1 and field != "states":
            raise InvalidRequest(f"{name} is given {len(values)} times; give it once")
        if values:
            fields[field] = states_of(values) if field == "states" else values[0]
    try:
        return msgspec.convert(fields, TaskFilter, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"malformed query: {in_words(error)}") from None
