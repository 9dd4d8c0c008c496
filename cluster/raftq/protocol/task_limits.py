"""The messages of limits by task name, limits for each fair key, and overrides."""

from typing import Annotated, Final, TypeVar

from msgspec import Meta, Struct, structs

from raftq.protocol import limits
from raftq.protocol.fields import Consistency, Key, QueueName, TaskName
from raftq.protocol.options import KeyLimit, NewTask, Schedule, TaskOptions
from raftq.protocol.topics import Bind, Binding

NO_LIMIT: Final = KeyLimit()
UNLIMITED_KEY: Final = "raftq:unlimited"
"""The limit key of a call that opts out of its task's declared limit. Replies do not show it.

It is a key instead of an option, because older nodes accept any key but reject a new option."""
_SavedCall = TypeVar("_SavedCall", Schedule, Binding)
_WithOptions = TypeVar("_WithOptions", NewTask, Schedule, Bind)


def limit_key_in(call: NewTask | Schedule | Binding) -> str | None:
    return None if call.options is None else call.options.limit_key


def with_opt_out(call: _WithOptions) -> _WithOptions:
    options = structs.replace(call.options or TaskOptions(), limit_key=UNLIMITED_KEY)
    return structs.replace(call, options=options)


def without_unlimited_key(options: TaskOptions | None) -> TaskOptions | None:
    """Return the options of a call as its producer specified them."""
    if options is None or options.limit_key != UNLIMITED_KEY:
        return options
    options = structs.replace(options, limit_key=None)
    return None if options == TaskOptions() else options


def without_opt_out(saved: _SavedCall) -> _SavedCall:
    """Return a schedule or a binding as it is shown. Current clients receive it with the key."""
    options = without_unlimited_key(saved.options)
    return saved if options is saved.options else structs.replace(saved, options=options)


def not_raised(declared: KeyLimit, override: KeyLimit) -> KeyLimit:
    """Return the values of a declared limit per fair key that apply together with an override.

    A lower override must not replace them: other tasks with the limit key would get the capacity.
    """
    concurrency, rate = declared.concurrency, declared.rate
    if concurrency and override.concurrency and override.concurrency > concurrency:
        concurrency = None
    if rate and (other := override.rate):
        is_faster = other.count * rate.per_ms > rate.count * other.per_ms
        rate = None if is_faster or other.burst > rate.burst else rate
    return KeyLimit(concurrency, rate)


class LimitedTask(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The calls of one task in one queue."""

    queue: QueueName
    name: TaskName
    is_default_queue: bool = True
    """False if the task declares another queue, but a worker also runs it from this one."""


class DeclareLimit(Struct, array_like=True, frozen=True, tag=41, forbid_unknown_fields=True):
    """Set the limits of a key, and apply them to the calls of `tasks` that have no limit key.

    This includes the calls that exist already only if the key had no limit.
    """

    key: Key
    limit: KeyLimit
    per_fair_key: KeyLimit
    tasks: Annotated[list[LimitedTask], Meta(max_length=limits.LIMITED_TASKS_PER_CALL_MAX)]


class WithdrawLimit(Struct, array_like=True, frozen=True, tag=37, forbid_unknown_fields=True):
    """Stop applying a declared limit to new calls of `tasks` that have no limit key."""

    tasks: Annotated[list[LimitedTask], Meta(max_length=limits.LIMITED_TASKS_PER_CALL_MAX)]


class SetOverride(Struct, array_like=True, frozen=True, tag=43, forbid_unknown_fields=True):
    """Limit all calls of a task in a queue, whatever their limit keys. An empty limit removes it.

    Without `fair_key`, it applies in addition to all other limits. With one, it applies to that
    fair key's calls, and a value above the declared limit per fair key replaces that one.
    """

    queue: QueueName
    name: TaskName
    limit: KeyLimit
    fair_key: Key | None = None


class QueueLimitsCall(Struct, array_like=True, frozen=True, tag=39, forbid_unknown_fields=True):
    """Read the limits that apply to the tasks of a queue."""

    queue: QueueName
    consistency: Consistency = Consistency.LINEARIZABLE


class LimitUse(Struct, array_like=True, frozen=True):
    """A limit key that is declared for a queue or has parked tasks in it."""

    key: str
    limit: KeyLimit
    per_fair_key: KeyLimit
    names: list[str]
    """The tasks that declare it in this queue."""
    leased: int
    """Its leases in all queues."""
    parked: int
    """Its blocked tasks in this queue."""
    oldest_parked_at_ms: int | None
    reserved_until_ms: int | None = None
    """Until when a slot or a token is reserved for an overtaken call, if any is."""


class Override(Struct, array_like=True, frozen=True):
    """An operator's limit for the calls of a task, or for those with one fair key."""

    name: str
    fair_key: str | None
    limit: KeyLimit
    leased: int
    parked: int
    reserved_until_ms: int | None = None
    """Until when a slot or a token is reserved for an overtaken call, if any is."""


class Backlog(Struct, array_like=True, frozen=True):
    """The due tasks of a fair key. It is None for the tasks without one."""

    fair_key: str | None
    ready: int
    parked: int


class QueueLimits(Struct, array_like=True, frozen=True, tag=39):
    """What blocks the tasks of a queue, apart from the queue's own settings."""

    queue: QueueName
    parked: int
    """The tasks that a limit key or an override blocks."""
    oldest_parked_at_ms: int | None
    """When the oldest of them became ready."""
    limits: list[LimitUse]
    """Up to `QUEUE_LIMITS_SHOWN_MAX`, those with the most parked tasks first."""
    limit_count: int
    overrides: list[Override]
    """All of them, by name and fair key."""
    backlogs: list[Backlog]
    """The largest `BACKLOGS_SHOWN_MAX`. It is empty if no due task has a fair key."""
    backlog_count: int
