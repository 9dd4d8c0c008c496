"""Construction of new tasks from keyword options.

A task with nothing but a priority, delay and attempt limit has no `TaskOptions` at all, because the
cluster stores such tasks in less memory.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Literal, NamedTuple, TypeAlias, TypedDict

from msgspec import structs

from raftq.client.arguments.error_messages import either, one_spelling, reject_unknown_options
from raftq.client.arguments.ids import AnyId, task_id, task_ids
from raftq.client.arguments.iterables import listed
from raftq.client.arguments.rates import BackoffText, backoff_of
from raftq.client.arguments.times import Duration, Moment, in_words, milliseconds, timestamp_ms
from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import OnConflict, OnParentFailure
from raftq.protocol.options import NewTask, Schedule, TaskOptions
from raftq.protocol.vocabulary import one_of

ConflictName: TypeAlias = OnConflict | Literal["reject", "existing", "replace"]
ParentFailureName: TypeAlias = OnParentFailure | Literal["cancel", "run", "wait"]
Parts: TypeAlias = (
    Mapping[str, Sequence[NewTask | bytes]] | Sequence[tuple[str, Sequence[NewTask | bytes]]]
)
"""Tasks by queue, in order. A plain payload becomes a task with the default options."""


class CommonKeywords(TypedDict, total=False):
    """The task options that an App accepts in the same form as a client."""

    priority: int
    delay: Duration | None
    max_attempts: int
    max_crashes: int
    backoff: BackoffText
    expires: Duration
    on_conflict: ConflictName
    unique_for: Duration
    on_parent_failure: ParentFailureName
    result_ttl: Duration
    debounce: Duration
    debounce_max: Duration
    # The released spellings.
    attempts_max: int
    crashes_max: int


class UnnamedKeywords(CommonKeywords, total=False):
    """The task options without `name`, for methods that have a `name` of their own."""

    id: AnyId | None
    not_before: Moment | None
    at: Moment | None
    expires_at: Moment
    unique_key: str
    order_key: str
    limit_key: str
    fair_key: str
    debounce_key: str
    depends_on: AnyId | Sequence[AnyId]


class PreparedKeywords(UnnamedKeywords, total=False):
    """The task options without those of two-phase enqueues."""

    name: str | None


class TaskKeywords(PreparedKeywords, total=False):
    """The options of a task. None counts as omitted.

    Attributes:
        id: The task's id. Enqueueing the same id again is idempotent. Defaults to a new UUIDv7.
        name: The kind of task, such as "invoice", by which tasks are listed, filtered and counted.
        priority: From 0 (first) to 9. Defaults to 5.
        delay, not_before: The earliest start, relative to now or as a timestamp. The later one
            applies. `at` is an alias of `not_before`.
        max_attempts: Failed attempts before the task is dead. Defaults to the queue's setting.
        max_crashes: Worker crashes before the task is dead. Defaults to the queue's setting.
        backoff: The delay before a retry. Defaults to the queue's setting.
        expires, expires_at: The latest start, relative to now or as a timestamp. The earlier one
            applies. A task that has not started by then expires.
        unique_key: At most one unfinished task in the cluster has this key.
        on_conflict: What to do if the key is taken: "reject", "existing" (return the task that has
            it) or "replace".
        unique_for: How long the unique key stays taken, regardless of the task's state.
        order_key: Tasks with this key run one at a time, in order.
        limit_key: The task counts against the limit of this key; see `set_limit`.
        fair_key: Tasks of a queue are served round-robin by this key; see `set_queue`.
        debounce, debounce_key: The task waits for `debounce`, replaces the waiting tasks with its
            key, and runs after the running one. A replaced task is cancelled, and its status has
            `replaced_by`. Pass both or neither.
        debounce_max: The latest start, measured from the oldest of the replaced tasks. Defaults to
            ten times `debounce`.
        depends_on: The parent tasks that must finish first.
        on_parent_failure: What to do if a parent does not succeed: "cancel", "run" or "wait".
        result_ttl: How long the outcome is kept. Defaults to the queue's setting.
        confirm_within, check_queue: Make this a two-phase enqueue; see `prepare`.
    """

    confirm_within: Duration
    check_queue: str | None


def given_options(keywords: Mapping[str, Any], keeps_none: Container[str] = ()) -> dict[str, Any]:
    """Resolve the alias `at`, and drop options that are None unless they are in `keeps_none`."""
    given = {
        key: value for key, value in keywords.items() if value is not None or key in keeps_none
    }
    if "at" in given:
        given["not_before"] = either("not_before", given.get("not_before"), "at", given.pop("at"))
    return given


def above_zero(value: int) -> int:
    """Return a number, or raise ValueError for 0 or less. On the wire, 0 means "not specified"."""
    if value == 0 or (type(value) is int and value < 0):  # Other types are rejected later.
        raise ValueError("it must be more than 0; omit it to use the default")
    return value


def attempts_max(keywords: Mapping[str, Any]) -> int:
    """Return the attempt limit for the wire, where 0 selects the queue's setting."""
    documented, released = keywords.get("max_attempts"), keywords.get("attempts_max")
    if documented is None and released is None:
        return 0
    keyword = "attempts_max" if documented is None else "max_attempts"
    value = one_spelling("max_attempts", documented, released)
    attempts: int = read_option(keyword, value, above_zero)
    return attempts


def positive_ms(duration: Duration) -> int:
    return above_zero(milliseconds(duration))


TASK_KEYWORDS: Final = frozenset(TaskKeywords.__annotations__)
DEBOUNCE_OPTIONS: Final = frozenset({"debounce", "debounce_key", "debounce_max"})
_OPTIONS: Final[Mapping[str, tuple[str, Callable[[Any], Any]]]] = {
    **{
        field: (field, lambda value: value)
        for field in TaskOptions.__struct_fields__
        if field in TASK_KEYWORDS - DEBOUNCE_OPTIONS
    },
    "max_crashes": ("crashes_max", above_zero),
    "crashes_max": ("crashes_max", above_zero),
    "backoff": ("backoff", backoff_of),
    "expires": ("expires_after_ms", positive_ms),
    "expires_at": ("expires_at_ms", timestamp_ms),
    "on_conflict": ("on_conflict", partial(one_of, OnConflict)),
    "unique_for": ("unique_ms", positive_ms),
    "depends_on": ("depends_on", task_ids),
    "on_parent_failure": ("on_parent_failure", partial(one_of, OnParentFailure)),
    "result_ttl": ("result_ttl_ms", positive_ms),
    "confirm_within": ("confirm_within_ms", positive_ms),
}
"""Maps a keyword to its field of `TaskOptions` and the parser of its value. A keyword that has the
name and the type of its field needs no row."""


_NUMBER_KEYWORDS: Final = frozenset({"priority", "max_attempts"})


def make_task(id: bytes, payload: bytes, keywords: TaskKeywords) -> NewTask:
    """Build a task, or raise InvalidRequest. An `id` among the keywords overrides `id`."""
    if not keywords:
        return NewTask(id, payload)
    if keywords.keys() <= _NUMBER_KEYWORDS:  # Every Celery task has just these.
        priority = keywords.get("priority")
        priority = limits.PRIORITY_DEFAULT if priority is None else priority
        return NewTask(id, payload, priority, 0, attempts_max(keywords))
    given = given_options(keywords)
    not_before = given.get("not_before")
    delay = "debounce" if "debounce" in given else "delay"
    return NewTask(
        read_option("id", given["id"], task_id) if "id" in given else id,
        payload,
        given.get("priority", limits.PRIORITY_DEFAULT),
        read_option(delay, given.get(delay, 0), milliseconds),
        attempts_max(keywords),
        0 if not_before is None else read_option("not_before", not_before, timestamp_ms),
        task_options(keywords),
    )


def scheduled(timing: Schedule, queue: str, task: NewTask) -> Schedule:
    """Return a schedule that enqueues a copy of `task` on each tick."""
    fields = {x: getattr(task, x) for x in ("payload", "priority", "attempts_max", "options")}
    return structs.replace(timing, queue=queue, **fields)


def task_options(keywords: Mapping[str, Any]) -> TaskOptions | None:
    """Return the options beyond those of a plain task, or None; raise InvalidRequest if invalid."""
    fields: dict[str, Any] = {}
    for keyword, value in keywords.items():
        option = _OPTIONS.get(keyword)
        if keyword not in TASK_KEYWORDS:
            reject_unknown_options([keyword], TASK_KEYWORDS, "a task")
        elif option is not None and value is not None:
            fields[option[0]] = read_option(keyword, value, option[1])
    if "max_crashes" in keywords:
        one_spelling("max_crashes", keywords["max_crashes"], keywords.get("crashes_max"))
    if any(keywords[name] is not None for name in DEBOUNCE_OPTIONS.intersection(keywords)):
        times = debounce_times(keywords)
        check_expiry(times, fields.get("expires_after_ms", 0))
        if keywords.get("debounce_key") is None:
            raise InvalidRequest("debounce needs a debounce_key, which the calls to merge share")
        fields.update(debounce_key=keywords["debounce_key"], debounce_max_ms=times.max_ms)
    return TaskOptions(**fields) if fields else None


MAX_FACTOR_DEFAULT: Final = 10
"""`debounce_max` defaults to this multiple of `debounce`, so that steady calls cannot postpone a
task forever."""
_NOT_WITH_DEBOUNCE: Final = {
    **dict.fromkeys(("delay", "not_before", "at"), "`debounce` is its delay"),
    "unique_key": "its debounce key already deduplicates it",
    "order_key": "its debounce key already orders it",
    **dict.fromkeys(("depends_on", "confirm_within"), "a newer call can replace it at any time"),
}


class DebounceTimes(NamedTuple):
    delay_ms: int
    max_ms: int


def debounce_times(keywords: Mapping[str, Any]) -> DebounceTimes:
    """Return the times of a debounced task, or raise InvalidRequest if its options conflict."""
    if keywords.get("debounce") is None:
        raise InvalidRequest("debounce_key and debounce_max need debounce, such as debounce='5s'")
    for name, reason in _NOT_WITH_DEBOUNCE.items():
        if keywords.get(name) not in (None, [], ()):
            raise InvalidRequest(f"a debounced task cannot have {name}, because {reason}")
    delay_ms = _debounce_ms("debounce", keywords["debounce"])
    if keywords.get("debounce_max") is None:
        return DebounceTimes(delay_ms, min(MAX_FACTOR_DEFAULT * delay_ms, limits.DELAY_MS_MAX))
    max_ms = _debounce_ms("debounce_max", keywords["debounce_max"])
    if max_ms < max(delay_ms, 1):
        raise InvalidRequest(
            f"debounce_max is {keywords['debounce_max']!r}; it must be more than 0 and at least "
            f"debounce, which is {keywords['debounce']!r}"
        )
    return DebounceTimes(delay_ms, max_ms)


def check_expiry(times: DebounceTimes, expires_after_ms: int) -> None:
    if 0 < expires_after_ms <= times.delay_ms:
        raise InvalidRequest("expires must be longer than debounce, or the task would never start")


def _debounce_ms(keyword: str, value: Any) -> int:
    duration_ms: int = read_option(keyword, value, milliseconds)
    if duration_ms > limits.DELAY_MS_MAX:
        raise InvalidRequest(f"{keyword} is too long: at most {in_words(limits.DELAY_MS_MAX)}")
    return duration_ms


def read_option(keyword: str, value: object, read: Callable[[Any], Any]) -> Any:
    """Parse the value of an option, or raise an InvalidRequest that names the option."""
    try:
        return read(value)
    except InvalidRequest as error:
        raise InvalidRequest(f"{keyword}: {error.message}") from None
    except (ValueError, TypeError) as error:
        raise InvalidRequest(f"{keyword} is {value!r}: {error}") from None


def enqueue_parts(parts: Parts, new_ids: Callable[[int], list[bytes]]) -> list[EnqueuePart]:
    """Convert tasks by queue to their wire form, omitting queues without tasks."""
    pairs = parts.items() if isinstance(parts, Mapping) else listed("parts", parts)
    for queue, tasks in pairs:
        if hasattr(tasks, "__next__"):  # Those of `itertools.groupby` would be empty by now.
            raise InvalidRequest(f"the tasks for queue {queue!r} must be a list, not an iterator")
    return [EnqueuePart(queue, new_tasks(tasks, new_ids)) for queue, tasks in pairs if tasks]


def new_tasks(
    tasks: Iterable[NewTask | bytes], new_ids: Callable[[int], list[bytes]]
) -> list[NewTask]:
    if not isinstance(tasks, list):
        tasks = listed("tasks", tasks)
    if len(tasks) == 1 and isinstance(tasks[0], NewTask):
        return [tasks[0]]
    ids = iter(new_ids(sum([isinstance(task, bytes) for task in tasks])))
    return [NewTask(next(ids), task) if isinstance(task, bytes) else task for task in tasks]
