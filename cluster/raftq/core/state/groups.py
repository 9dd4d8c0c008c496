"""The part of the state that concerns other Raft groups. It is empty in most clusters."""

from msgspec import Struct

from raftq.protocol.groups import GroupEntry, GroupState
from raftq.protocol.placement import spread_group


class Groups(Struct, array_like=True):
    """See `GroupTable` for the fields."""

    number: int = 0
    installation: str = ""
    extra: dict[int, GroupEntry] = {}
    revisions: dict[str, int] = {}
    """The revision of the settings of each spread queue."""
    is_retired: bool = False
    preferred_leader: str | None = None

    @property
    def live(self) -> list[int]:
        """The numbers of the listed extra groups that may hold unfinished tasks."""
        states = (GroupState.OPEN, GroupState.DRAINING)
        return sorted([number for number, each in self.extra.items() if each.state in states])

    def other_group(self, task_id: bytes) -> int | None:
        """Return the number of the listed extra group that an id names, if it names one."""
        group = spread_group(task_id) if self.extra else None
        return group if group in self.extra else None
