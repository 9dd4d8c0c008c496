"""Topics: their messages, which pattern matches which topic, and what a listener's copy is.

A listener is a queue, or a named task in a queue. Replicas apply these rules, so they never change.
"""

from hashlib import blake2b
from typing import Annotated, Final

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
)
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.readable import UuidOf

FAMILY_BYTES: Final = 8
"""The ids of all copies of one task begin alike."""
_UUID_VERSION: Final = 8
_NO_OPTIONS: Final = TaskOptions()


class Binding(Struct, array_like=True, frozen=True):
    """A queue that listens to the topics of a pattern.

    The other fields hold for its copies, unless their publisher says otherwise. With `name` among
    the options, it is a listener beside others of the same queue.
    """

    queue: QueueName
    pattern: TopicPattern
    priority: Priority = limits.PRIORITY_DEFAULT
    delay_ms: DelayMs = 0
    attempts_max: AttemptsMaxOrDefault = 0
    options: TaskOptions | None = None

    @property
    def name(self) -> str | None:
        """Of its copies."""
        return None if self.options is None else self.options.name

    @property
    def listener(self) -> str:
        """Who gets one copy, however many of its patterns match."""
        return self.queue if self.name is None else f"{self.queue}/{self.name}"

    @property
    def key(self) -> str:
        """What tells it from all others, and gives them their order."""
        return f"{self.listener} {self.pattern}"


class Bind(Binding, array_like=True, frozen=True, tag=31, forbid_unknown_fields=True):
    """Add a binding, or replace that of the same listener and pattern."""


class Unbind(Struct, array_like=True, frozen=True, tag=32, forbid_unknown_fields=True):
    """Remove a binding; the copies that it brought stay."""

    queue: QueueName
    pattern: TopicPattern
    name: TaskName | None = None


class Publish(Struct, array_like=True, frozen=True, tag=33, forbid_unknown_fields=True):
    """Enqueue a copy of a task for each listener of a topic, all or none."""

    topic: Topic
    task: NewTask


BindingKey = Annotated[str, Meta(max_length=1_024)]


class BindingsCall(Struct, array_like=True, frozen=True, tag=122, forbid_unknown_fields=True):
    """Read all bindings, or those behind one."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: BindingKey | None = None


class Copy(Struct, array_like=True, frozen=True, gc=False):
    """The task of one listener; `created` is false if it existed."""

    id: TaskId
    state: TaskState
    created: bool
    queue: QueueName
    name: str | None

    uuid = UuidOf("id")


class Published(Struct, array_like=True, frozen=True, tag=10):
    """One task for each listener, perhaps none; `index` is that of the log entry."""

    tasks: list[Copy]
    index: int = 0


class BindingList(Struct, array_like=True, frozen=True, tag=122):
    """Bindings, by their listeners; `next_after` is null when these are the last."""

    bindings: list[Binding]
    next_after: str | None = None


def matches(pattern: str, topic: str) -> bool:
    """Tell whether a pattern matches a topic, in a time that grows with the sum of their words."""
    words = topic.split(".")
    # Bit n: the first n words are matched.
    places = {"*": (1 << len(words)) - 1}
    for at, word in enumerate(words):
        places[word] = places.get(word, 0) | 1 << at
    reached = 1
    for wanted in pattern.split("."):
        reached = reached | -reached if wanted == "#" else (reached & places.get(wanted, 0)) << 1
    return bool(reached >> len(words) & 1)


def family_of(published_id: TaskId) -> bytes:
    """Return how the ids of a published task's copies begin."""
    head = bytearray(blake2b(published_id, digest_size=FAMILY_BYTES).digest())
    head[6] = _UUID_VERSION << 4 | head[6] & 0x0F
    return bytes(head)


def is_copy(task_id: TaskId) -> bool:
    """Tell whether an id is like that of a copy."""
    return task_id[6] >> 4 == _UUID_VERSION


def are_siblings(one: TaskId, other: TaskId) -> bool:
    """Tell whether two ids are like those of copies of one task."""
    return is_copy(one) and one[:FAMILY_BYTES] == other[:FAMILY_BYTES]


def copy_for(binding: Binding, task: NewTask) -> NewTask:
    """Return a listener's copy; publishing the same id again gives the same."""
    tail = bytearray(blake2b(task.id + binding.listener.encode(), digest_size=8).digest())
    tail[0] = 0x80 | tail[0] & 0x3F  # The variant of a UUID.
    return NewTask(
        family_of(task.id) + tail,
        task.payload,
        binding.priority if task.priority == limits.PRIORITY_DEFAULT else task.priority,
        task.delay_ms or binding.delay_ms,
        task.attempts_max or binding.attempts_max,
        task.not_before_at_ms,
        binding.options if task.options is None else _options(binding, task.options),
    )


def _options(binding: Binding, published: TaskOptions) -> TaskOptions:
    fields = structs.asdict(published)
    given = {name: each for name, each in fields.items() if each != getattr(_NO_OPTIONS, name)}
    given["name"] = binding.name or published.name
    # Keys hold in the whole cluster: the copies would refuse, or wait for, each other.
    for name in ("unique_key", "order_key"):
        if name in given:
            key = f"{given[name]}@{binding.listener}"
            is_short = len(key) <= limits.KEY_CHARACTERS_MAX
            given[name] = key if is_short else blake2b(key.encode(), digest_size=16).hexdigest()
    return structs.replace(binding.options or _NO_OPTIONS, **given)
