"""The messages that join several Raft groups into one installation (entry version 6).

The home group lists the extra groups and holds the settings of spread queues. Groups never talk to
each other: clients copy what an extra group must know. See docs/decisions/groups.md.
"""

from enum import StrEnum
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.fields import (
    ClusterId,
    Consistency,
    Count,
    Index,
    MemberId,
    PeerAddress,
    QueueName,
)
from raftq.protocol.options import QueueSettings

ADDRESSES_MAX: Final = 16
GroupNumber: TypeAlias = Annotated[int, Meta(ge=1, le=limits.GROUPS_MAX - 1)]
Addresses: TypeAlias = Annotated[list[PeerAddress], Meta(min_length=1, max_length=ADDRESSES_MAX)]

# These texts never change: they are replicated state, and released clients match them.
OTHER_GROUP: Final = "belongs to another group"
NEEDS_ALL_GROUPS: Final = "is spread over several groups"
TAKES_NO_TASKS: Final = "this group takes no new tasks"


class GroupState(StrEnum):
    """The stages of an extra group. Producers use only open groups; workers also draining ones."""

    JOINING = "joining"
    OPEN = "open"
    DRAINING = "draining"
    RETIRED = "retired"


class GroupEntry(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """An extra group as the home group lists it."""

    number: GroupNumber
    cluster_id: ClusterId
    addresses: Addresses
    """The native addresses of its members."""
    state: GroupState
    http_addresses: Annotated[list[PeerAddress], Meta(max_length=ADDRESSES_MAX)] = []
    """The HTTP addresses that its members advertised when it was last added."""


class SpreadSettings(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The settings of a spread queue. The home group raises `revision` with each change."""

    queue: QueueName
    revision: Index
    settings: QueueSettings = QueueSettings()
    history_ms: Annotated[int, Meta(ge=0, le=limits.HISTORY_MS_MAX)] | None = None

    def has_values_of(self, other: SpreadSettings) -> bool:
        """Return whether both have the same settings, whatever their revisions."""
        return (self.settings, self.history_ms) == (other.settings, other.history_ms)


class PutGroup(Struct, array_like=True, frozen=True, tag=54, forbid_unknown_fields=True):
    """List an extra group in the home group, or change its entry."""

    installation: ClusterId
    group: GroupEntry
    replaces: GroupEntry | None = None
    """The current entry with this number. The command is rejected if that has changed."""


class JoinGroup(Struct, array_like=True, frozen=True, tag=55, forbid_unknown_fields=True):
    """Turn an unused cluster into an extra group. This is idempotent and permanent."""

    installation: ClusterId
    number: GroupNumber


class RetireGroup(Struct, array_like=True, frozen=True, tag=56, forbid_unknown_fields=True):
    """Make an extra group reject new tasks forever, unless it has unfinished or dead ones."""


class SpreadQueue(Struct, array_like=True, frozen=True, tag=57, forbid_unknown_fields=True):
    """Declare a queue as spread, unless it already is. The home group keeps its own settings."""

    spread: SpreadSettings


class CopySettings(SpreadQueue, tag=58, frozen=True):
    """Store the settings of a spread queue in an extra group, unless it has a newer revision."""


class PreferLeader(Struct, array_like=True, frozen=True, tag=59, forbid_unknown_fields=True):
    """Name the member that should lead this group whenever it is healthy, or none."""

    node: MemberId | None


class GroupsCall(Struct, array_like=True, frozen=True, tag=91, forbid_unknown_fields=True):
    """Read what the responding group knows about its installation."""

    consistency: Consistency = Consistency.LINEARIZABLE


class GroupTable(Struct, array_like=True, frozen=True, tag=91):
    """What one group knows about its installation."""

    number: int = 0
    """The responding group's number. The home group has 0."""
    installation: str = ""
    """The home group's cluster id when the first group was added. A restore keeps it."""
    groups: list[GroupEntry] = []
    """The extra groups in order of their numbers. Only the home group lists them."""
    queues: list[SpreadSettings] = []
    """The spread queues, with the settings that the responding group has."""
    is_retired: bool = False
    preferred_leader: str | None = None

    def entry(self, number: int) -> GroupEntry | None:
        """Return the entry of an extra group, if it is listed."""
        return next((entry for entry in self.groups if entry.number == number), None)

    def spread(self, queue: str) -> SpreadSettings | None:
        """Return the settings of a queue, if it is spread."""
        return next((spread for spread in self.queues if spread.queue == queue), None)


class AssignGroups(Struct, array_like=True, frozen=True, tag=38, forbid_unknown_fields=True):
    """Ask the home group which groups a busy client should use. This does not write to the log."""

    pool: Count
    """The clients with the same number divide the groups among themselves."""
    client: Count
    groups: Annotated[int, Meta(ge=1, le=limits.GROUPS_MAX)]
    """How many groups the client can use."""
    tasks_per_second: Annotated[int, Meta(ge=1, le=2**53)] | None = None
    """None while the client has not measured it, which counts as the pool's average."""


class AssignedGroups(Struct, array_like=True, frozen=True, tag=38):
    """A range of positions in the client's list of groups, which wraps around."""

    first: int
    count: int
    rotates_in_ms: int
    """When `first` increases by one."""
