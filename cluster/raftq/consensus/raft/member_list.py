"""The cluster configuration: its members, their addresses, and which of them vote.

A member list is immutable. Each change creates a new one, which is stored whole in a log entry of
its own type. A *learner* receives the log but, unlike a *voter*, counts towards no quorum.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import msgspec
from msgspec import structs

from raftq.protocol.errors import StorageError

ENTRY_MEMBERS: Final = 17
"""The command type of a log entry that holds a member list."""
_WITHOUT_DIRECTORIES: Final = 1
_FORMAT: Final = 2
REPLACED_MAX: Final = 16
"""How many replaced data directories the list records for each member."""


class Member(msgspec.Struct, array_like=True, frozen=True):
    """A member's peer address, as `host:port`, and whether it votes."""

    address: str
    is_voter: bool
    directory: str = ""
    """The id of its data directory. It is empty until the member has connected to a leader."""
    replaced: tuple[str, ...] = ()
    """The ids of data directories that may never be this member again, oldest first. Releases that
    do not know this field ignore it."""


class _Stored(msgspec.Struct, array_like=True, frozen=True):
    """The stored form of a list. `index` is that of its log entry, or 0 if it has none."""

    format: int
    index: int
    members: dict[str, Member]


@dataclass(frozen=True)
class MemberList:
    """The members of the cluster, by id."""

    members: Mapping[str, Member]

    @cached_property
    def voters(self) -> tuple[str, ...]:
        return tuple(sorted(node for node, member in self.members.items() if member.is_voter))

    @cached_property
    def learners(self) -> tuple[str, ...]:
        return tuple(sorted(node for node, member in self.members.items() if not member.is_voter))

    @property
    def addresses(self) -> dict[str, str]:
        return {node: member.address for node, member in self.members.items()}

    def with_member(self, node: str, member: Member) -> MemberList:
        """Return the list with one member added or replaced."""
        return MemberList({**self.members, node: member})

    def with_directory(self, node: str, directory: str, rivals: Iterable[str] = ()) -> MemberList:
        """Return the list with a member's data directory set.

        Its previous directory and the `rivals`, which used the same node id, count as replaced.
        """
        member = self.members[node]
        known = dict.fromkeys((*member.replaced, *rivals, member.directory))
        replaced = tuple(old for old in known if old not in ("", directory))[-REPLACED_MAX:]
        return self.with_member(
            node, structs.replace(member, directory=directory, replaced=replaced)
        )

    def is_replaced(self, node: str, directory: str) -> bool:
        """Return whether another data directory has permanently replaced this one."""
        member = self.members.get(node)
        return member is not None and directory in member.replaced

    def without(self, node: str) -> MemberList:
        return MemberList({id_: member for id_, member in self.members.items() if id_ != node})

    def entry(self) -> bytes:
        """Return the log entry for this list, without its type byte."""
        return encode_list(0, self)


def encode_list(index: int, members: MemberList) -> bytes:
    """Encode a list with the index of its log entry.

    A list without data directories uses the older format, because old nodes may still be members.
    """
    in_order = dict(sorted(members.members.items()))
    if any(member.directory for member in in_order.values()):
        return msgspec.msgpack.encode(_Stored(_FORMAT, index, in_order))
    plain = {node: (member.address, member.is_voter) for node, member in in_order.items()}
    return msgspec.msgpack.encode((_WITHOUT_DIRECTORIES, index, plain))


def decode_list(data: bytes) -> tuple[int, MemberList]:
    """Return the (index, list) that `encode_list` encoded.

    Raises:
        StorageError: The list is damaged or was written by a newer version. Continuing without
            knowing the members could elect two leaders.
    """
    try:
        stored = msgspec.msgpack.decode(data, type=_Stored)
    except msgspec.MsgspecError as error:
        raise StorageError(f"a member list in the log is unreadable: {error}") from None
    if stored.format not in (_WITHOUT_DIRECTORIES, _FORMAT):
        raise StorageError(
            f"a member list in the log has format {stored.format}, this version knows {_FORMAT}; "
            "upgrade this node"
        )
    return stored.index, MemberList(stored.members)


_TYPE: Final = bytes([ENTRY_MEMBERS])


class MemberHistory:
    """The member lists in the log, oldest first.

    The current list is the newest one in the log, whether or not it is committed. If the log has
    none, the snapshot's list applies, and otherwise the bootstrap list. The commit index is not
    stored, so a node that waited for the commit could campaign after a restart with a list that is
    two changes old. Source: Raft dissertation 4.1.
    """

    def __init__(self, bootstrap: MemberList) -> None:
        self._bootstrap = bootstrap
        self._base: tuple[int, MemberList] = (0, bootstrap)
        self._loaded = self._base
        self._in_log: list[tuple[int, MemberList]] = []
        self._was_cleared = False
        self.current = bootstrap
        self.index = 0
        """The log index of the current list, or 0 for the bootstrap list."""
        self.on_change: Callable[[], None] = lambda: None
        """Called in the middle of a log operation when the current list changes."""

    def at(self, index: int) -> tuple[int, MemberList]:
        """Return the (index, list) that applied at a log index."""
        latest = self._base
        for change in self._in_log:
            if change[0] <= index:
                latest = change
        return latest

    def stored_at(self, index: int) -> bytes:
        """Return the encoded list that applied at a log index, for a snapshot."""
        return encode_list(*self.at(index))

    def _update_current(self) -> None:
        self.index, self.current = self._newest()

    def _newest(self) -> tuple[int, MemberList]:
        return self._in_log[-1] if self._in_log else self._base

    # ------------------------------------------------------------ log events

    def added(self, index: int, command: bytes) -> None:
        """Process an appended entry. Raise `StorageError` if it is an unreadable list."""
        is_list = command[:1] == _TYPE
        if is_list:
            self._in_log.append((index, decode_list(command[1:])[1]))
            self._update_current()
        if is_list or self._was_cleared:
            self._was_cleared = False
            self.on_change()

    def cut_from(self, index: int) -> None:
        """Drop the lists from an index on, because the log was truncated."""
        if self._in_log and self._in_log[-1][0] >= index:
            self._in_log = [change for change in self._in_log if change[0] < index]
            self._update_current()
            self.on_change()

    def dropped_before(self, index: int) -> None:
        """Drop the lists before an index. The newest of them is now in the snapshot."""
        self._base = self.at(index - 1)
        self._in_log = [change for change in self._in_log if change[0] >= index]

    def loaded(self, stored: bytes) -> None:
        """Record the list of a snapshot that is being loaded. `stored` is empty if it has none."""
        self._loaded = decode_list(stored) if stored else (0, self._bootstrap)

    def cleared(self) -> None:
        """Switch to the loaded snapshot's list, because the log was cleared.

        `on_change` is delayed until the next entry, because the engine cannot handle an empty log.
        """
        self._base, self._in_log = self._loaded, []
        self._update_current()
        self._was_cleared = True
