"""The messages with which a subscriber requests and receives task events.

A subscription belongs to its connection and is never forwarded to another node. Every node produces
the same events at the same positions, so a subscriber can resume on any node.
"""

import re
from typing import Annotated, Final, NamedTuple, TypeAlias

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, RateLimited
from raftq.protocol.fields import (
    Count,
    Index,
    QueueName,
    TaskId,
    TaskState,
    TimeOf,
    TimeoutMs,
    UuidOf,
)

SUBSCRIBE: Final = "subscribe"
UNSUBSCRIBE: Final = "unsubscribe"
EVENT: Final = "event"
EVENT_MARK: Final = "event_mark"
EVENTS_END: Final = "events_end"

WHOLE: Final = 2**62
"""A count that exceeds the number of events in any entry."""
_INTEGER_MAX: Final = 2**63 - 1
_POSITION: Final = re.compile("([0-9]{1,19})(?:-([0-9]{1,16}))?")
PositionText: TypeAlias = Annotated[str, Meta(pattern=f"^{_POSITION.pattern}$")]


class Position(NamedTuple):
    """A subscriber's place: after all entries before `log_index`, and `seen` events into that
    one."""

    log_index: int
    seen: int = WHOLE

    @classmethod
    def after(cls, index: int, number: int | None = None) -> Position:
        """Return the position after an entry, or after its event `number`, counted from 0."""
        return cls(index, WHOLE if number is None else number + 1)

    @classmethod
    def parse(cls, text: str) -> Position:
        """Parse a position such as `17` or `17-3`; raise InvalidRequest if it is malformed."""
        match = _POSITION.fullmatch(text)
        if match is None or int(match[1]) > _INTEGER_MAX:
            raise InvalidRequest(
                f"{text!r:.60} is not a position; expected a log index such as 17, or one of "
                "its events, such as 17-3"
            )
        return cls.after(int(match[1]), None if match[2] is None else int(match[2]))

    @property
    def number(self) -> int | None:
        """The last event seen in the entry, counted from 0, or None for the whole entry."""
        return None if self.seen == WHOLE else self.seen - 1

    @property
    def text(self) -> str:
        """`17` for the position after entry 17, and `17-3` for the position after its event 3."""
        return str(self.log_index) if self.seen == WHOLE else f"{self.log_index}-{self.seen - 1}"


class Subscribe(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Subscribe to the events that match all given filters. The reply is `Subscribed`.

    The client chooses the `subscription` number, which must be unique on its connection.
    """

    timeout_ms: TimeoutMs
    subscription: Annotated[int, Meta(ge=0, le=_INTEGER_MAX)]
    queue: QueueName | None = None
    states: Annotated[list[TaskState], Meta(max_length=len(TaskState))] = []
    """An empty list matches all states."""
    task_id: TaskId | None = None
    after_index: Index | None = None
    """Start after this log entry. None starts now."""
    after_number: Count | None = None
    """Start after this event of the entry, counted from 0. None starts after the whole entry."""


class Unsubscribe(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """End a subscription. The reply is `Done`."""

    timeout_ms: TimeoutMs
    subscription: Annotated[int, Meta(ge=0, le=_INTEGER_MAX)]


class Subscribed(Struct, array_like=True, frozen=True, tag=120):
    """The position after which a new subscription starts."""

    index: int
    number: int | None = None


class TaskEvent(Struct, array_like=True, frozen=True, gc=False):
    """A task has entered a state."""

    index: int
    """The index of the log entry that caused the event."""
    number: int
    """The event's position within that entry, from 0."""
    at_ms: int
    """The cluster's wall time, in milliseconds since 1970."""
    task_id: TaskId
    queue: str
    state: TaskState
    name: str | None = None

    uuid = UuidOf("task_id")
    at = TimeOf("at_ms")

    @property
    def position(self) -> Position:
        """The position after this event."""
        return Position(self.index, self.number + 1)


def too_many_subscriptions(whose: str) -> RateLimited:
    """Return the error for a `client` or `connection` that exceeds the subscription limit."""
    return RateLimited(
        f"this {whose} has {limits.SUBSCRIPTIONS_PER_CLIENT_MAX} subscriptions to events already: "
        "end some, or follow several tasks with one",
        retry_after_ms=limits.RETRY_AFTER_MS,
    )
