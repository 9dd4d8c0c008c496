"""Combine the findings of a Raft group's nodes, each of which knows only its own links.

To a node that is cut off, the cluster has no leader and all other members are away. To the leader,
a follower behind a broken link looks like a frozen process. With the leader's status and the
follower's, these findings can be replaced by one that names the cause. Nodes of every release
report enough for that, except that only newer ones report that they are loading a snapshot.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raftq.protocol.replies import ClusterStatus, Finding
from raftq.protocol.upgrades import NODE_BEHIND

AWAY: Final = "away"
CATCHING_UP: Final = "catching_up"
LOADING_SNAPSHOT: Final = "loading_snapshot"
NO_LEADER: Final = "no_leader"
SILENT: Final = "silent"
STATE_DISPUTED: Final = "state_disputed"
RESTORE_EFFECT: Final = (
    "a restore loses the tasks that were enqueued after the backup, and the tasks and steps that "
    "finished after it run again"
)
"""Accompanies each recommendation of a restore."""
_CONTACT_CODES: Final = (AWAY, SILENT, CATCHING_UP)
"""The findings about a node's contact with another member."""


def subject_of(finding: Finding) -> str:
    """Return the member that a finding is about. In every release, the text starts with its id."""
    return finding.text.partition(" ")[0]


def catching_up_text(node: str, lag: int, *, is_exact: bool = True) -> str:
    entries = "1 log entry" if lag == 1 else f"{max(lag, 0):,} log entries"
    return f"{node} is catching up, and is {'' if is_exact else 'at most '}{entries} behind"


def catching_up_advice(activity: str) -> str:
    return f"it is {activity}: leave it running; if this takes too long, check its network and disk"


def combined_findings(answers: Sequence[ClusterStatus]) -> list[Finding]:
    """Return the findings of all nodes, corrected by the leader's status if that is among them."""
    leader = _leader_among(answers)
    if leader is None:
        findings = [finding for answer in answers for finding in answer.findings]
    else:
        findings = list(_Diagnosis(leader, answers).findings())
    return list(dict.fromkeys(findings))


def _leader_among(answers: Sequence[ClusterStatus]) -> ClusterStatus | None:
    """Return the status of the newest known leader, unless the cluster is split or in a dispute."""
    is_split = len({answer.cluster_id for answer in answers} - {""}) > 1
    if is_split or any(_reports(answer, STATE_DISPUTED) for answer in answers):
        return None
    term = max((answer.term for answer in answers if answer.leader), default=0)
    leaders = (answer for answer in answers if answer.leader == answer.node)
    return next((leader for leader in leaders if leader.term == term), None)


def _reports(answer: ClusterStatus, code: str) -> bool:
    return any(finding.code == code for finding in answer.findings)


def _has_stopped(answer: ClusterStatus) -> bool:
    return any(node.id == answer.node and node.role == "unknown" for node in answer.nodes)


class _Diagnosis:
    """Compares the status of each node with the leader's."""

    def __init__(self, leader: ClusterStatus, answers: Sequence[ClusterStatus]) -> None:
        self._leader = leader
        self._others = [answer for answer in answers if answer.node != leader.node]
        self._members = {node.id: node for node in leader.nodes}
        self._contact = {
            subject_of(finding): finding
            for finding in leader.findings
            if finding.code in _CONTACT_CODES
        }
        """The leader's finding about each member that does not respond to it promptly."""
        self._causes = {
            answer.node: cause for answer in self._others if (cause := self._cause(answer))
        }

    def findings(self) -> Iterator[Finding]:
        yield from (self._contact | self._causes).values()
        for answer in (self._leader, *self._others):
            for finding in answer.findings:
                if finding.code == AWAY:
                    yield from self._missing_link(answer.node, subject_of(finding))
                elif not self._is_superseded(answer, finding):
                    yield finding

    def _cause(self, answer: ClusterStatus) -> Finding | None:
        """Return why a member that is running lacks contact with the leader, if it does."""
        leader, member = self._leader, self._members.get(answer.node)
        if member is None or _has_stopped(answer):
            return None  # Its own findings have the reason.
        contact, follows = self._contact.get(member.id), answer.leader == leader.node
        if contact is None and answer.leader not in (None, answer.node):
            return None
        lag = leader.commit_index - answer.applied_index
        if _reports(answer, LOADING_SNAPSHOT):
            advice = catching_up_advice("loading a snapshot")
        elif contact is not None and contact.code == CATCHING_UP:
            advice = contact.advice
        elif follows and member.reachable and lag > 0:  # An older leader reports this as silence.
            advice = catching_up_advice("receiving data from the leader")
        else:
            return Finding(
                "cut_off",
                f"{member.id} is running, but is cut off from the leader {leader.node}",
                f"check the network between {self._where(member.id)} and "
                f"{self._where(leader.node)}, in both directions; "
                "just after a start or an election, try again",
            )
        is_note = follows and contact is not None and contact.is_note
        return Finding(CATCHING_UP, catching_up_text(member.id, lag), advice, is_note)

    def _missing_link(self, *ends: str) -> Iterator[Finding]:
        """Report a link that is down, unless another finding about one of its ends explains it."""
        problems = self._contact | self._causes
        if any(node in problems and not problems[node].is_note for node in ends):
            return
        if all(map(self._leader_reaches, ends)):
            first, second = sorted(ends)
            yield Finding(
                "no_link",
                f"{first} and {second} cannot reach each other, but the leader reaches both",
                f"check the network between {self._where(first)} and {self._where(second)}",
            )

    def _is_superseded(self, answer: ClusterStatus, finding: Finding) -> bool:
        if finding.code in (NO_LEADER, LOADING_SNAPSHOT):
            return answer.node in self._causes
        if finding.code == NODE_BEHIND:  # It suggests removing a member that this node misses.
            subject = subject_of(finding)
            is_missed = any(node.id == subject and not node.reachable for node in answer.nodes)
            return is_missed and self._leader_reaches(subject)
        return finding.code in _CONTACT_CODES

    def _leader_reaches(self, node: str) -> bool:
        return node in self._members and self._members[node].reachable

    def _where(self, node: str) -> str:
        member = self._members.get(node)  # A leader that is removing itself is not listed.
        return node if member is None else f"{node} at {member.peer_address}"
