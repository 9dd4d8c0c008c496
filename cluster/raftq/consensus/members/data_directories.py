"""Identifies a member by its data directory as well as by its node id.

Two processes can use one id. A dead node may have been replaced and then return when a partition
heals or a virtual machine resumes, or a node of another cluster may have a wrong address. If both
voted and acknowledged, quorums would no longer overlap. The member list therefore records each
member's directory, and responses from any other directory do not count.

An empty directory may replace the listed one, on probation, once the leader has been unable to
reach the listed one for a while. The new list is committed without the new directory's ack, so
every later election involves a voter that has the list and rejects the old directory.

A directory that was still on probation when it was replaced is indistinguishable from any other
empty one. The list therefore also records each member's replaced directories, which can never
return.
"""

from collections.abc import Callable
from typing import NamedTuple

from raftq.consensus.peers.messages import Memory
from raftq.consensus.raft.member_list import REPLACED_MAX, MemberList
from raftq.protocol import limits


class _Hello(NamedTuple):
    directory: str
    memory: Memory
    members_index: int
    at: float


class DataDirectories:
    """The data directories that have connected to this node, by node id."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._hellos: dict[str, _Hello] = {}
        """The latest hello under each node id."""
        self._rivals: dict[str, list[str]] = {}
        """The empty directories that have connected under each node id, oldest first."""
        self._away_since: dict[str, float] = {}
        """Since when a directory other than the listed one has been connected under each id."""

    def meet(self, peer: str, directory: str, memory: Memory, members_index: int) -> None:
        """Record a peer's hello."""
        self._hellos[peer] = _Hello(directory, memory, members_index, self._clock())
        if memory is not Memory.KEPT:
            earlier = [rival for rival in self._rivals.get(peer, ()) if rival != directory]
            self._rivals[peer] = [*earlier, directory][-REPLACED_MAX:]

    def is_another(self, peer: str, members: MemberList) -> bool:
        """Return whether a peer last connected with a directory other than the listed one."""
        hello = self._hellos.get(peer)
        return hello is not None and not is_listed(members, peer, hello.directory)

    def was_met(self, peer: str, directory: str) -> bool:
        """Return whether this directory was the last to connect under a node id."""
        hello = self._hellos.get(peer)
        return hello is not None and hello.directory == directory

    def others(self, members: MemberList) -> tuple[str, ...]:
        """Return the members that last connected with a directory other than the listed one."""
        others = [
            peer
            for peer, member in members.members.items()
            if peer in self._hellos and member.directory not in ("", self._hellos[peer].directory)
        ]
        return tuple(others)

    def replaced(self, index: int, members: MemberList) -> list[str]:
        """Return the peers that last connected with a directory that the list at `index`
        replaced."""
        others = [(peer, self._hellos[peer]) for peer in self.others(members)]
        return [
            peer
            for peer, hello in others
            if members.is_replaced(peer, hello.directory)
            or (hello.memory is Memory.KEPT and hello.members_index < index)
        ]

    def unaccepted(self, members: MemberList) -> list[str]:
        """Return the unlisted peers that a leader would have listed by now if it accepted them."""
        before = self._clock() - 1.5 * limits.DIRECTORY_REPLACED_AFTER_MS / 1_000
        return [peer for peer in self.others(members) if self._hellos[peer].at < before]

    def named(self, members: MemberList, linked: Callable[[str], bool]) -> MemberList:
        """On a leader, return the list updated with new and replacement directories."""
        now = self._clock()
        named = members
        for peer, member in members.members.items():
            hello = self._hellos.get(peer)
            if hello is None or hello.directory in ("", member.directory) or not linked(peer):
                self._away_since.pop(peer, None)
                continue
            away_ms = (now - self._away_since.setdefault(peer, now)) * 1_000
            is_new = hello.memory is not Memory.KEPT and hello.directory not in member.replaced
            if not member.directory or (is_new and away_ms >= limits.DIRECTORY_REPLACED_AFTER_MS):
                named = named.with_directory(peer, hello.directory, self._rivals.get(peer, ()))
        return named


def is_listed(members: MemberList, node: str, directory: str) -> bool:
    """Return whether a list has this directory for a node, or has none for it."""
    member = members.members.get(node)
    return member is None or member.directory in ("", directory)
