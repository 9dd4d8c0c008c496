"""The membership messages that a node sends when a peer connects."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import cast

from tests.support.fakes.raft_pieces import voter_list

from raftq.consensus.guards.elector import Elector
from raftq.consensus.guards.message_guard import Guard
from raftq.consensus.guards.probation import Probation
from raftq.consensus.members.data_directories import DataDirectories
from raftq.consensus.members.membership import Introduction, Membership
from raftq.consensus.peers.messages import (
    Memory,
    NotMember,
    PeerHello,
    PeerMessage,
    ProbationEnded,
    ProbationProven,
)
from raftq.consensus.peers.tcp_links import TcpLinks
from raftq.consensus.raft.member_list import ENTRY_MEMBERS, MemberHistory, MemberList
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol.versions import ENTRY_VERSION

ADDRESSES = {"n1": "a:1", "n2": "b:1", "n3": "c:1"}
THREE = voter_list(ADDRESSES)


class Disk:
    """The stored state of n3, which is on probation."""

    cluster_id = "c1"
    is_on_probation = True
    votes_after_term = 0

    def begin_probation(self) -> None:
        self.is_on_probation = True

    def end_probation(self, term: int) -> None:
        self.is_on_probation, self.votes_after_term = False, term


def entry(members: MemberList) -> bytes:
    """Return the log entry for a member list."""
    return bytes([ENTRY_MEMBERS]) + members.entry()


def ignore(_what: object) -> None:
    """Stand in for engine and link methods that these tests do not observe."""


def membership(
    sent: list[tuple[str, PeerMessage]], end: Callable[[str], None] = lambda _: None
) -> Membership:
    """Return the membership of n3, which follows n1 in term 5 and is connected only to n1."""

    def send(peer: str, message: PeerMessage) -> bool:
        sent.append((peer, message))
        return True

    def stop_with(error: BaseException) -> None:
        raise error

    log = SimpleNamespace(last_index=9, sync_each=False)
    engine = SimpleNamespace(
        log=log,
        set_quorum=ignore,
        commit_index=9,
        term=5,
        leader="n1",
        is_leader=False,
    )
    disk = Disk()
    return Membership(
        Introduction("n3", "directory 3", "boot", {}, {}),
        MemberHistory(THREE),
        disk,
        Probation(disk, term=lambda: 5),
        cast(Engine, engine),
        cast(Elector, SimpleNamespace()),
        cast(Guard, SimpleNamespace()),
        cast(TcpLinks, SimpleNamespace(reachable=lambda: {"n1": True}, end=end, set_peers=ignore)),
        ProgressTracker(),
        DataDirectories(lambda: 0.0),
        send=send,
        stop_with=stop_with,
        applied_version=lambda: ENTRY_VERSION,
    )


def test_peer_that_connects_as_probation_ends_is_notified() -> None:
    sent: list[tuple[str, PeerMessage]] = []
    of_n3 = membership(sent)
    hello = of_n3.introduce("n2")
    of_n3.on_message("n1", ProbationProven(5))
    assert hello.memory is Memory.LOST and sent == [("n1", ProbationEnded())]
    sent.clear()
    of_n3.meet("n2", PeerHello(1, "n2", "n3", "c1", "boot", {}))
    assert sent == [("n2", ProbationEnded())]


def test_node_on_probation_does_not_announce_its_end() -> None:
    sent: list[tuple[str, PeerMessage]] = []
    membership(sent).meet("n2", PeerHello(1, "n2", "n3", "c1", "boot", {}))
    assert not sent


def test_guest_with_an_outdated_list_is_notified_of_its_removal() -> None:
    sent: list[tuple[str, PeerMessage]] = []
    ended: list[str] = []
    of_n3 = membership(sent, ended.append)
    hello = PeerHello(1, "n4", "n3", "c1", "boot", {}, members_index=4)
    of_n3.follow()
    assert of_n3.check_hello(hello) is None, "it may be the leader that brings the newer list"
    of_n3.meet("n4", hello)
    of_n3.follow()
    assert not sent and not ended
    of_n3.history.added(6, entry(THREE))
    of_n3.follow()
    assert (sent, ended) == ([("n4", NotMember("c1", 6))], ["n4"])


def test_guest_in_the_newer_list_stays_connected() -> None:
    ended: list[str] = []
    of_n3 = membership([], ended.append)
    of_n3.meet("n4", PeerHello(1, "n4", "n3", "c1", "boot", {}, members_index=4))
    of_n3.history.added(6, entry(voter_list({**ADDRESSES, "n4": "d:1"})))
    of_n3.follow()
    assert not ended
