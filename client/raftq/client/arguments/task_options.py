"""New tasks: every option of a task as a keyword, with durations and instants as people write them.

A task that is told nothing beyond priority, delay and attempts carries no options at all: the
cluster keeps such tasks in less memory.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from typing import Any, Final, Literal, TypeAlias, TypedDict

from raftq.client.arguments.error_messages import either, refuse_unknown
from raftq.client.arguments.ids import AnyId, task_id, task_ids
from raftq.client.arguments.rates import BackoffText, backoff_of
from raftq.client.arguments.times import Duration, Moment, instant_ms, milliseconds
from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import OnConflict, OnParentFailure
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.vocabulary import one_of

ConflictName: TypeAlias = OnConflict | Literal["reject", "existing", "replace"]
ParentFailureName: TypeAlias = OnParentFailure | Literal["cancel", "run", "wait"]
Parts: TypeAlias = (
    Mapping[str, Sequence[NewTask | bytes]] | Sequence[tuple[str, Sequence[NewTask | bytes]]]
)
"""Queues, and the tasks of each, in order; plain bytes become tasks with defaults."""


class UnnamedKeywords(TypedDict, total=False):
    """What a task can be told where `name` is taken, as by its schedule."""

    id: AnyId | None
    """Enqueued again, it is the same task; made unless given."""
    priority: int
    """0 (first) to 9."""
    delay: Duration | None
    """Earliest start, from now."""
    not_before: Moment | None
    """Earliest start; of `delay` and this the later counts."""
    at: Moment | None
    """Another name of `not_before`."""
    attempts_max: int
    """Failures after which it is dead; the queue's setting unless given."""
    crashes_max: int
    """Deaths of its worker after which it is dead; the queue's setting unless given."""
    backoff: BackoffText
    """The pause before a retry; the queue's setting unless given."""
    expires: Duration
    """Dropped if it was not started by then, from now."""
    expires_at: Moment
    """The same as an instant; the earlier counts."""
    unique_key: str
    """At most one live task of the cluster has it."""
    on_conflict: ConflictName
    """What if another has the unique key: `reject`, `existing` (answer with that) or `replace`."""
    unique_for: Duration
    """How long the unique key is taken from now on, whatever becomes of the task."""
    order_key: str
    """Tasks of one key run one after the other, in order."""
    limit_key: str
    """Counts for the limit of this key; see `set_limit`."""
    fair_key: str
    """Keys of a queue take turns; see `set_queue(fair_weights=…)`."""
    depends_on: AnyId | Sequence[AnyId]
    """It waits for these to be over."""
    on_parent_failure: ParentFailureName
    """What if one of them does not succeed: `cancel`, `run` or `wait`."""
    result_ttl: Duration
    """How long its outcome is kept; the queue's setting unless given."""


class PreparedKeywords(UnnamedKeywords, total=False):
    """What a task can be told, without what makes it a prepared one."""

    name: str | None
    """What kind of task it is, like `invoice`: lists show it, and filter and count by it."""


class TaskKeywords(PreparedKeywords, total=False):
    """What a task can be told."""

    confirm_within: Duration
    """It is only prepared, and must be confirmed in this time."""
    check_queue: str | None
    """Where it goes if it was not confirmed in time; unless given it expires."""


def given_options(keywords: Mapping[str, Any], keeps_none: Container[str] = ()) -> dict[str, Any]:
    """Return options by their documented names; one that is None counts as not given.

    Args:
        keywords: As the caller wrote them.
        keeps_none: Options for which None has a meaning of its own.
    """
    given = {key: each for key, each in keywords.items() if each is not None or key in keeps_none}
    if "at" in given:
        given["not_before"] = either("not_before", given.get("not_before"), "at", given.pop("at"))
    return given


def _as_it_is(value: object) -> object:
    return value


def above_zero(value: Any) -> Any:
    """Return a number, which is not 0: on the wire that would stand for an option not given.

    Raises:
        ValueError: It is 0.
    """
    if value == 0:
        raise ValueError("it must be more than 0; leave it out for the default")
    return value


def attempts_max(keywords: Mapping[str, Any]) -> int:
    """Return the attempts that a task may have, as they are sent.

    Raises:
        InvalidRequest: There would be none.
    """
    if keywords.get("attempts_max") is None:
        return 0
    found: int = read_option("attempts_max", keywords["attempts_max"], above_zero)
    return found


def _some_time(duration: Duration) -> int:
    found: int = above_zero(milliseconds(duration))
    return found


_Option: TypeAlias = tuple[str, Callable[[Any], Any]]
_OPTIONS: Final[Mapping[str, _Option]] = {
    "name": ("name", _as_it_is),
    "crashes_max": ("crashes_max", above_zero),
    "backoff": ("backoff", backoff_of),
    "expires": ("expires_after_ms", _some_time),
    "expires_at": ("expires_at_ms", instant_ms),
    "unique_key": ("unique_key", _as_it_is),
    "on_conflict": ("on_conflict", partial(one_of, OnConflict)),
    "unique_for": ("unique_ms", _some_time),
    "order_key": ("order_key", _as_it_is),
    "limit_key": ("limit_key", _as_it_is),
    "fair_key": ("fair_key", _as_it_is),
    "depends_on": ("depends_on", task_ids),
    "on_parent_failure": ("on_parent_failure", partial(one_of, OnParentFailure)),
    "result_ttl": ("result_ttl_ms", _some_time),
    "confirm_within": ("confirm_within_ms", _some_time),
    "check_queue": ("check_queue", _as_it_is),
}
"""Keyword → field of TaskOptions, and how its value is read."""
_PLAIN: Final = frozenset({"id", "priority", "delay", "not_before", "at", "attempts_max"})
TASK_KEYWORDS: Final = _PLAIN | _OPTIONS.keys()


def make_task(id: bytes, payload: bytes, keywords: TaskKeywords) -> NewTask:
    """Return a task; an id among the keywords goes before the other.

    Raises:
        InvalidRequest: There is no such option, or a value is not written as it must be.
    """
    if not keywords:
        return NewTask(id, payload)
    given = given_options(keywords)
    not_before = given.get("not_before")
    return NewTask(
        read_option("id", given["id"], task_id) if "id" in given else id,
        payload,
        given.get("priority", limits.PRIORITY_DEFAULT),
        read_option("delay", given.get("delay", 0), milliseconds),
        attempts_max(keywords),
        0 if not_before is None else read_option("not_before", not_before, instant_ms),
        task_options(keywords),
    )


def task_options(keywords: Mapping[str, Any]) -> TaskOptions | None:
    """Return what goes beyond a plain task; None if nothing does.

    Raises:
        InvalidRequest: There is no such option, or a value is not written as it must be.
    """
    fields: dict[str, Any] = {}
    for keyword, value in keywords.items():
        option = _OPTIONS.get(keyword)
        if keyword not in TASK_KEYWORDS:
            refuse_unknown([keyword], TASK_KEYWORDS, "a task")
        elif option is not None and value is not None:
            fields[option[0]] = read_option(keyword, value, option[1])
    return TaskOptions(**fields) if fields else None


def read_option(keyword: str, value: object, read: Callable[[Any], Any]) -> Any:
    """Return the value of an option as it is sent; raise InvalidRequest, with its name, if it is
    not written as it must be."""
    try:
        return read(value)
    except InvalidRequest as error:
        raise InvalidRequest(f"{keyword}: {error.message}") from None
    except (ValueError, TypeError) as error:
        raise InvalidRequest(f"{keyword} is {value!r}: {error}") from None


def enqueue_parts(parts: Parts, new_ids: Callable[[int], list[bytes]]) -> list[EnqueuePart]:
    """Return tasks by queue as they are sent; queues without tasks are left out."""
    pairs = parts.items() if isinstance(parts, Mapping) else parts
    return [EnqueuePart(queue, new_tasks(tasks, new_ids)) for queue, tasks in pairs if tasks]


def new_tasks(
    tasks: Sequence[NewTask | bytes], new_ids: Callable[[int], list[bytes]]
) -> list[NewTask]:
    """Return tasks; plain bytes become tasks with defaults."""
    if len(tasks) == 1 and isinstance(tasks[0], NewTask):
        return [tasks[0]]
    ids = iter(new_ids(sum([isinstance(task, bytes) for task in tasks])))
    return [NewTask(next(ids), task) if isinstance(task, bytes) else task for task in tasks]
