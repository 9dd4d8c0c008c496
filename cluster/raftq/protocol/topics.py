"""The messages of topics, the matching of patterns, and the copies that a publish creates.

A subscriber (`listener`) is a queue, or a named task in a queue. Replicas apply these rules, so
they must never change.
"""

from collections.abc import Container, Sequence
from hashlib import blake2b
from typing import Annotated, Final, Literal, TypeAlias, get_args

from msgspec import Meta, Struct, structs

from raftq.protocol import limits
from raftq.protocol.fields import (
    AttemptsMaxOrDefault,
    Consistency,
    DelayMs,
    Priority,
    QueueName,
    TaskId,
    TaskName,
    TaskState,
    Topic,
    TopicPattern,
    UuidOf,
)
from raftq.protocol.options import NewTask, TaskOptions

FAMILY_BYTES: Final = 8
"""The ids of all copies of one published task share a prefix of this length."""
_UUID_VERSION: Final = 8
_NO_OPTIONS: Final = TaskOptions()

Overridable: TypeAlias = Literal["priority", "delay_ms", "on_conflict", "on_parent_failure"]
"""The fields whose default is a value that a publisher can choose. In others it means "not set"."""
OVERRIDABLE: Final[Sequence[Overridable]] = get_args(Overridable)


class Binding(Struct, array_like=True, frozen=True):
    """Subscribes a queue to the topics that match a pattern.

    The other fields are defaults for its copies, which the publisher can override. A binding with a
    `name` in its options is a separate subscriber within the queue.
    """

    queue: QueueName
    pattern: TopicPattern
    priority: Priority = limits.PRIORITY_DEFAULT
    delay_ms: DelayMs = 0
    attempts_max: AttemptsMaxOrDefault = 0
    options: TaskOptions | None = None

    @property
    def name(self) -> str | None:
        """The task name of its copies."""
        return None if self.options is None else self.options.name

    @property
    def listener(self) -> str:
        """The subscriber, which gets one copy even if several of its patterns match."""
        return self.queue if self.name is None else f"{self.queue}/{self.name}"

    @property
    def key(self) -> str:
        """The unique key by which bindings are identified and sorted."""
        return f"{self.listener} {self.pattern}"


class Bind(Binding, array_like=True, frozen=True, tag=31, forbid_unknown_fields=True):
    """Add a binding, or replace the one with the same subscriber and pattern."""


class Unbind(Struct, array_like=True, frozen=True, tag=32, forbid_unknown_fields=True):
    """Remove a binding. Its existing copies remain."""

    queue: QueueName
    pattern: TopicPattern
    name: TaskName | None = None


class Publish(Struct, array_like=True, frozen=True, tag=33, forbid_unknown_fields=True):
    """Atomically enqueue a copy of a task for each subscriber of a topic."""

    topic: Topic
    task: NewTask


class PublishFollowUp(Publish, tag=25, frozen=True):
    """A `Publish` whose copies are admitted like those of `EnqueueFollowUps` (entry version 12)."""


class OverridingPublish(Publish, tag=26, frozen=True):
    """A `Publish` whose `overrides` apply even if they have their defaults (entry version 12)."""

    overrides: Annotated[list[Overridable], Meta(max_length=len(OVERRIDABLE))]


def with_overrides(call: Publish, given: Container[str]) -> Publish:
    """Return a call in which the `given` fields override the bindings: `call`, if it suffices."""
    task, options = call.task, call.task.options or _NO_OPTIONS
    is_default = {
        "priority": task.priority == limits.PRIORITY_DEFAULT,
        "delay_ms": task.delay_ms == 0,
        "on_conflict": options.on_conflict is _NO_OPTIONS.on_conflict,
        "on_parent_failure": options.on_parent_failure is _NO_OPTIONS.on_parent_failure,
    }
    overrides: list[Overridable] = [x for x in OVERRIDABLE if x in given and is_default[x]]
    if any(name in TaskOptions.__struct_fields__ for name in overrides):
        task = structs.replace(task, options=options)  # HTTP drops options that are all defaults.
    return OverridingPublish(call.topic, task, overrides) if overrides else call


def overrides_of(call: Publish) -> Container[str]:
    return call.overrides if isinstance(call, OverridingPublish) else ()


BindingKey = Annotated[str, Meta(max_length=1_024)]


class BindingsCall(Struct, array_like=True, frozen=True, tag=122, forbid_unknown_fields=True):
    """List a page of bindings."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: BindingKey | None = None


class Copy(Struct, array_like=True, frozen=True, gc=False):
    """The task of one subscriber. `created` is false if it already existed."""

    id: TaskId
    state: TaskState
    created: bool
    queue: QueueName
    name: str | None

    uuid = UuidOf("id")


class Published(Struct, array_like=True, frozen=True, tag=10):
    """One task for each subscriber, if there are any. `index` is the index of the log entry."""

    tasks: list[Copy]
    index: int = 0


class BindingList(Struct, array_like=True, frozen=True, tag=122):
    """A page of bindings, sorted by subscriber. `next_after` is null on the last page."""

    bindings: list[Binding]
    next_after: str | None = None


def matches(pattern: str, topic: str) -> bool:
    """Return whether a pattern matches a topic, in time linear in the number of their words."""
    words = topic.split(".")
    # This simulates all matches at once: bit n of `reached` is set if the pattern so far can match
    # the first n words.
    places = {"*": (1 << len(words)) - 1}
    for at, word in enumerate(words):
        places[word] = places.get(word, 0) | 1 << at
    reached = 1
    for wanted in pattern.split("."):
        reached = reached | -reached if wanted == "#" else (reached & places.get(wanted, 0)) << 1
    return bool(reached >> len(words) & 1)


def family_of(published_id: TaskId) -> bytes:
    """Return the id prefix that the copies of a published task share."""
    head = bytearray(blake2b(published_id, digest_size=FAMILY_BYTES).digest())
    head[6] = _UUID_VERSION << 4 | head[6] & 0x0F
    return bytes(head)


def is_copy(task_id: TaskId) -> bool:
    """Return whether an id has the form of a copy's id."""
    return task_id[6] >> 4 == _UUID_VERSION


def are_siblings(one: TaskId, other: TaskId) -> bool:
    """Return whether two ids have the form of copies of one task."""
    return is_copy(one) and one[:FAMILY_BYTES] == other[:FAMILY_BYTES]


def copy_for(binding: Binding, task: NewTask, overrides: Container[str] = ()) -> NewTask:
    """Return a subscriber's copy. Publishing the same id again produces the same copy."""
    tail = bytearray(blake2b(task.id + binding.listener.encode(), digest_size=8).digest())
    tail[0] = 0x80 | tail[0] & 0x3F  # The variant of a UUID.
    has_priority = task.priority != limits.PRIORITY_DEFAULT or "priority" in overrides
    return NewTask(
        family_of(task.id) + tail,
        task.payload,
        task.priority if has_priority else binding.priority,
        task.delay_ms if task.delay_ms or "delay_ms" in overrides else binding.delay_ms,
        task.attempts_max or binding.attempts_max,
        task.not_before_at_ms,
        binding.options if task.options is None else _options(binding, task.options, overrides),
    )


def _options(binding: Binding, published: TaskOptions, overrides: Container[str]) -> TaskOptions:
    fields = structs.asdict(published)
    given = {
        name: value
        for name, value in fields.items()
        if name in overrides or value != getattr(_NO_OPTIONS, name)
    }
    given["name"] = binding.name or published.name
    # Keys are cluster-wide, so without a suffix the copies would conflict with each other.
    for name in ("unique_key", "order_key"):
        if name in given:
            key = f"{given[name]}@{binding.listener}"
            is_short = len(key) <= limits.KEY_CHARACTERS_MAX
            given[name] = key if is_short else blake2b(key.encode(), digest_size=16).hexdigest()
    return structs.replace(binding.options or _NO_OPTIONS, **given)
