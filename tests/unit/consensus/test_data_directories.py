"""When two processes use one node id, only the listed data directory counts."""

import pytest
from tests.support.fakes.raft_pieces import voter_list

from raftq.consensus.members.data_directories import DataDirectories, is_listed
from raftq.consensus.members.removal_notices import RemovalNotices
from raftq.consensus.peers.messages import Memory, NotMember
from raftq.consensus.raft.member_list import (
    REPLACED_MAX,
    Member,
    MemberList,
    decode_list,
    encode_list,
)
from raftq.protocol import limits

PLAIN = voter_list({"n1": "a:1", "n2": "b:1", "n3": "c:1"})
NAMED = PLAIN.with_directory("n1", "one").with_directory("n2", "two").with_directory("n3", "three")
AWAY_SECONDS = limits.DIRECTORY_REPLACED_AFTER_MS / 1_000


class Met:
    """A leader's view of the directories, with a manual clock."""

    def __init__(self) -> None:
        self.now = 100.0
        self.linked = {"n2", "n3"}
        self.directories = DataDirectories(lambda: self.now)

    def named(self, members: MemberList) -> MemberList:
        return self.directories.named(members, self.linked.__contains__)


@pytest.fixture
def met() -> Met:
    return Met()


def test_a_list_without_directories_is_written_as_every_released_version_reads_it() -> None:
    assert encode_list(5, PLAIN).startswith(b"\x93\x01\x05\x83\xa2n1\x92\xa3a:1\xc3")
    assert decode_list(encode_list(5, PLAIN)) == (5, PLAIN)
    assert decode_list(encode_list(5, NAMED)) == (5, NAMED)
    assert encode_list(5, NAMED).startswith(b"\x93\x02")


def test_a_list_learns_the_directories_of_the_members_that_are_linked(met: Met) -> None:
    met.directories.meet("n2", "two", Memory.KEPT, 0)
    met.directories.meet("n3", "three", Memory.FRESH, 0)
    met.linked = {"n2"}
    assert met.named(PLAIN) == PLAIN.with_directory("n2", "two")
    met.linked = {"n2", "n3"}
    assert met.named(PLAIN) == PLAIN.with_directory("n2", "two").with_directory("n3", "three")


def test_responses_from_an_unlisted_directory_do_not_count(met: Met) -> None:
    met.directories.meet("n2", "two", Memory.KEPT, 0)
    met.directories.meet("n3", "old", Memory.KEPT, 0)
    assert met.directories.others(NAMED) == ("n3",)
    assert met.directories.others(PLAIN) == ()
    assert is_listed(NAMED, "n3", "three") and is_listed(NAMED, "n9", "any")
    assert not is_listed(NAMED, "n3", "")  # A released version has no directory id.


def test_empty_directory_replaces_one_that_has_long_been_unreachable(met: Met) -> None:
    met.directories.meet("n3", "new", Memory.LOST, 0)
    assert met.named(NAMED) == NAMED
    met.now += AWAY_SECONDS - 1
    assert met.named(NAMED) == NAMED
    met.directories.meet("n3", "three", Memory.KEPT, 0)  # It was only restarted.
    assert met.named(NAMED) == NAMED
    met.directories.meet("n3", "new", Memory.LOST, 0)
    met.now += AWAY_SECONDS - 1
    assert met.named(NAMED) == NAMED
    met.now += 1
    met.named(NAMED)
    met.now += AWAY_SECONDS
    assert met.named(NAMED) == NAMED.with_directory("n3", "new")


def test_directory_with_old_state_replaces_nothing(met: Met) -> None:
    met.directories.meet("n3", "old", Memory.KEPT, 0)
    met.named(NAMED)
    met.now += 10 * AWAY_SECONDS
    assert met.named(NAMED) == NAMED


def test_peer_with_a_newer_list_is_not_considered_replaced(met: Met) -> None:
    met.directories.meet("n2", "old", Memory.KEPT, 3)
    met.directories.meet("n3", "newer", Memory.KEPT, 9)
    assert met.directories.replaced(7, NAMED) == ["n2"]


def test_notice_from_a_lagging_follower_removes_no_node() -> None:
    notices = RemovalNotices("n3")
    four = NAMED.with_member("n4", Member("d:1", True))
    assert not notices.record("n1", NotMember("c", 8), four, 5, 2)
    assert not notices.record("n1", NotMember("c", 8), four, 5, 2)
    notices.discard("n1")
    assert not notices.record("n2", NotMember("c", 8), four, 5, 2)


def test_notice_from_a_leader_or_a_majority_removes_a_node() -> None:
    assert RemovalNotices("n3").record("n1", NotMember("c", 8, term=2), NAMED, 5, 2)
    assert not RemovalNotices("n3").record("n1", NotMember("c", 8, term=1), NAMED, 5, 2)
    notices = RemovalNotices("n3")
    assert not notices.record("n1", NotMember("c", 8), NAMED, 5, 2)
    assert notices.record("n2", NotMember("c", 8), NAMED, 5, 2)


def test_node_with_a_newer_list_ignores_a_removal_notice() -> None:
    assert not RemovalNotices("n3").record("n1", NotMember("c", 5, term=2), NAMED, 5, 2)


def replace_n3(met: Met, members: MemberList, directory: str) -> MemberList:
    met.directories.meet("n3", directory, Memory.LOST, 0)
    met.named(members)
    met.now += AWAY_SECONDS
    named = met.named(members)
    met.named(named)
    return decode_list(encode_list(7, named))[1]


def test_a_directory_replaced_on_probation_is_not_listed_again_by_any_leader(met: Met) -> None:
    members = replace_n3(met, replace_n3(met, NAMED, "first"), "second")
    assert members.members["n3"].directory == "second"
    next_leader = Met()
    assert replace_n3(next_leader, members, "first") == members
    assert next_leader.directories.replaced(7, members) == ["n3"]
    assert replace_n3(next_leader, members, "third").members["n3"].directory == "third"


def test_a_directory_that_was_replaced_before_it_was_listed_is_recorded(met: Met) -> None:
    met.directories.meet("n3", "first", Memory.FRESH, 0)
    members = replace_n3(met, NAMED, "second")
    assert replace_n3(Met(), members, "first") == members


def test_the_record_of_replaced_directories_is_bounded() -> None:
    members = NAMED
    for number in range(2 * REPLACED_MAX):
        members = members.with_directory("n3", f"d{number}")
    assert len(members.members["n3"].replaced) == REPLACED_MAX
    assert members.is_replaced("n3", f"d{2 * REPLACED_MAX - 2}")


def test_a_directory_stops_even_if_it_holds_the_list_that_replaces_it() -> None:
    notice = NotMember("c", 5, term=2, is_replaced=True)
    assert RemovalNotices("n3").record("n1", notice, NAMED, 5, 2)
    assert not RemovalNotices("n3").record("n1", notice, NAMED, 6, 2)
