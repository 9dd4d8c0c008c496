"""Build a node's view of the cluster, including the problems that it has found."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raftq.consensus.health.divergence import dispute_advice
from raftq.consensus.peers.messages import Memory
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.core.machine import Machine
from raftq.protocol.auth.credentials import RENEWAL_ADVICE
from raftq.protocol.diagnosis import (
    AWAY,
    CATCHING_UP,
    LOADING_SNAPSHOT,
    NO_LEADER,
    RESTORE_EFFECT,
    SILENT,
    STATE_DISPUTED,
    catching_up_advice,
    catching_up_text,
)
from raftq.protocol.replies import ClusterStatus, Finding, NodeStatus
from raftq.protocol.upgrades import NODE_BEHIND
from raftq.protocol.values import BACKUP_SHORTAGE_KEY, BackupShortage
from raftq.protocol.versions import ENTRY_VERSION
from raftq.server.admission.memory_advice import memory_advice
from raftq.server.monitoring.metrics import backup_overdue_ms

_SHORTAGE_CHARACTERS_MAX: Final = 500


def cluster_status(replica: RaftReplica, own: Iterable[Finding] = ()) -> ClusterStatus:
    """Return the cluster's status, with this node's `own` findings appended."""
    view, metadata, moved = replica.view(), replica.member_metadata(), _moved(replica)
    knows_roles = not replica.leadership.has_stopped
    nodes = [
        NodeStatus(
            id=node,
            native_address=metadata.get(node, {}).get("native", ""),
            http_address=metadata.get(node, {}).get("http", ""),
            peer_address=moved.get(node, member.address),
            role=_role(node, view.leader, knows_roles and view.reachable.get(node, False)),
            reachable=view.reachable.get(node, False),
            is_voter=member.is_voter,
            trouble=view.problems.get(node, ""),
            version=metadata.get(node, {}).get("version", ""),
        )
        for node, member in sorted(replica.members.members.items())
    ]
    machine = replica.machine
    return ClusterStatus(
        cluster_id=machine.cluster_id or "",
        node=view.node,
        leader=view.leader,
        term=view.term,
        commit_index=view.commit_index,
        applied_index=view.applied_index,
        state_hash=_state_hash(replica),
        nodes=nodes,
        time_ahead_ms=replica.time.ahead_ms,
        findings=[*_cluster_findings(replica, nodes), *_member_findings(replica, nodes), *own],
    )


def _state_hash(replica: RaftReplica) -> str:
    """Return the hash at the applied index, which the state machine may already have passed."""
    recorded = (
        None if replica.is_between_entries else replica.state.hashes.at(replica.applied_index)
    )
    return replica.machine.state_hash if recorded is None else f"{recorded:016x}"


def _role(node: str, leader: str | None, is_known: bool) -> str:
    if node == leader:
        return "leader"
    if not is_known:
        return "unknown"
    return "candidate" if leader is None else "follower"


def _moved(replica: RaftReplica) -> dict[str, str]:
    """Return peer addresses that a member and this node agree on, but the member list lacks."""
    metadata, configured = replica.member_metadata(), replica.config.addresses
    return {
        node: address
        for node, member in replica.members.members.items()
        if (address := metadata.get(node, {}).get("peer"))
        and address == configured.get(node) != member.address
    }


def _cluster_findings(replica: RaftReplica, nodes: list[NodeStatus]) -> Iterator[Finding]:
    if replica.leadership.leader is None:
        yield _no_leader(replica, [node for node in nodes if node.is_voter])
    elif len(replica.members.voters) == 2:
        text = "the cluster has two voters, so it stops if either of them fails"
        advice = "start a third node; see docs/operating/members.md"
        yield Finding("two_voters", text, advice, is_note=True)
    if replica.is_loading_snapshot and not replica.leadership.has_stopped:
        text = f"{replica.config.node} is loading a snapshot"
        yield Finding(LOADING_SNAPSHOT, text, "leave it running", is_note=True)
    if replica.divergence.is_disputed:
        names = ", ".join(sorted([replica.config.node, *replica.divergence.disputing_peers]))
        text = f"the states of {names} differ and none has a majority, so these nodes do not serve"
        yield Finding(STATE_DISPUTED, text, dispute_advice(replica.suggested_winner))
    if replica.divergence.is_outdated:
        yield _outdated(replica.config.node)
    if replica.time.ahead_ms:
        yield Finding(
            "time_ahead",
            f"the cluster's time is {replica.time.ahead_ms / 60_000:,.0f} min ahead of its clocks",
            "if the clocks are right: `raftq cluster reset-time`",
        )
    if replica.is_leader and (overdue_ms := backup_overdue_ms(replica)):
        yield Finding(
            "backup_overdue",
            f"the scheduled backup is {max(overdue_ms // 60_000, 1):,} min overdue",
            "read the log of the backup job; if you stopped it on purpose: `raftq backup silence`",
        )
    if replica.is_leader and (shortage := _backup_shortage(replica)):
        yield Finding(
            "backup_space",
            shortage.text[:_SHORTAGE_CHARACTERS_MAX],
            "free space there, or lower --keep or --free-percent; the next backup or "
            "`raftq backup silence` clears this",
        )
    if replica.leadership.has_founded_lately:
        yield Finding(
            "founded",
            "this cluster was created empty within the last hour",
            "if it should have tasks, stop it and check its volumes; --expect-data prevents this",
            is_note=True,
        )


def _backup_shortage(replica: RaftReplica) -> BackupShortage | None:
    stored = replica.machine.values.by_key.get(BACKUP_SHORTAGE_KEY)
    return None if stored is None else BackupShortage.decode(bytes(stored.value))


def _outdated(node: str) -> Finding:
    text = f"{node} has yet to be rebuilt from the state that won a dispute"
    return Finding("state_outdated", text, f"start {node} and the winner if they are down")


def _no_leader(replica: RaftReplica, voters: list[NodeStatus]) -> Finding:
    membership, node = replica.membership, replica.config.node
    on_probation = set(membership.trust.untrusted)
    if membership.probation.memory is Memory.LOST:
        on_probation.add(node)
    empty = [voter.id for voter in voters if voter.id in on_probation]
    away = ", ".join(voter.id for voter in voters if not voter.reachable)
    text = "a majority of the nodes must be running and reach each other"
    advice = "an election takes a few seconds; try again"
    if away:
        advice = f"bring {away} back, or fix the network"
    if replica.leadership.has_stopped:
        text, advice = f"{node} has stopped", "ask another node, and read the log of this one"
    elif membership.join_advice:
        text = f"{node} is not a member yet"
        advice = f"{membership.join_advice}; if most have lost their data: `raftq restore` a backup"
        advice += f", but {RESTORE_EFFECT}"
    elif 2 * len(empty) >= len(voters):
        text = f"{', '.join(empty)} started empty and may not vote, and the rest are not a majority"
        advice = (
            "stop them and restore their data: mount their volumes, or `raftq restore` "
            "a backup for all members; `raftq recover` creates a backup from a survivor; "
            f"{RESTORE_EFFECT}"
        )
    elif not membership.quorum.is_voter:
        text = f"{node} is not a member yet"
        advice = f"`raftq cluster add {node} {replica.config.addresses.get(node, 'HOST:PORT')}`"
    elif membership.probation.waits_to_found:
        text = f"the empty nodes are waiting a few seconds in case {away} already has a cluster"
    return Finding(NO_LEADER, f"no leader: {text}", advice)


def _member_findings(replica: RaftReplica, nodes: list[NodeStatus]) -> Iterator[Finding]:
    rejections, silent = replica.links.rejections(), replica.leadership.silent()
    if replica.membership.join_advice:
        rejected_by = replica.membership.probation.rejected_by
        rejections = {**dict.fromkeys(rejected_by, "its connection was rejected"), **rejections}
    catching_up = _catching_up(replica, silent)
    yield from catching_up.values()
    for node in nodes:
        has_diverged = node.id in replica.divergence.diverged_peers
        if has_diverged and node.id in replica.divergence.outdated_peers:
            yield _outdated(node.id)
            if node.trouble:
                yield Finding("trouble", f"{node.id}: {node.trouble}", "")
        elif has_diverged:
            text = f"the state of {node.id} has diverged from that of the majority"
            advice = (
                f"rebuild {node.id} on an empty data directory; its log and "
                "docs/operating/troubleshooting.md list the steps"
            )
            if replica.divergence.is_disputed:
                advice = f"resolve the dispute first, and then start {node.id}"
            yield Finding("diverged", text, advice)
        elif node.id in rejections:
            text = f"{replica.config.node} has no link to {node.id}: {rejections[node.id]}"
            yield Finding("refused", text, "look for `peer_refused` in the logs of both")
        elif replica.is_leader and replica.links.is_silent(node.id):
            yield _stalled(node.id)
        elif not node.reachable:
            advice = "start it, or fix the network"
            if replica.is_leader and replica.leadership.has_quorum():
                # Any other node may be the one that is cut off.
                advice += f"; if it is gone: `raftq cluster remove {node.id}`"
            text = f"{node.id} cannot be reached at {node.peer_address}"
            if not node.is_voter and not replica.members.members[node.id].directory:
                text += ": it was added but has never joined, so it has no copy of the data"
            yield Finding(AWAY, text, advice)
        elif node.trouble:
            yield Finding("trouble", f"{node.id}: {node.trouble}", "")
        elif node.id in silent and node.id not in catching_up:
            yield _stalled(node.id)
    for member, address in _moved(replica).items():
        listed = replica.members.members[member].address
        text = f"{member} is at {address}, but the member list has {listed}"
        yield Finding("moved", text, f"`raftq cluster add {member} {address}`")
    if replica.machine.cluster_id is not None:  # An empty node does not know the cluster's format.
        behind, has_leader = replica.membership.behind, replica.leadership.leader is not None
        for node in nodes:
            if node.id in behind:
                yield _node_behind(node, behind[node.id], has_leader=has_leader)


def _stalled(node: str) -> Finding:
    advice = "its process or machine has stalled: restart it"
    return Finding(SILENT, f"{node} does not answer the leader", advice)


def _catching_up(replica: RaftReplica, silent: list[str]) -> dict[str, Finding]:
    """On a leader, report the followers that make progress but answer heartbeats late.

    For a follower on which the quorum does not depend, such as a learner, this is a note.
    """
    findings: dict[str, Finding] = {}
    for peer in replica.membership.quorum.others if replica.is_leader else ():
        is_late = replica.links.is_linked(peer) and not replica.elector.is_responsive(peer)
        if is_late and (activity := replica.router.activity_of(peer)):
            has_acked = replica.progress[peer].match_index > 0  # A new link resets the index.
            text = catching_up_text(peer, replica.leadership.lag(peer), is_exact=has_acked)
            advice = catching_up_advice(activity)
            findings[peer] = Finding(CATCHING_UP, text, advice, is_note=peer not in silent)
    return findings


def _node_behind(node: NodeStatus, entry_version: int | None, *, has_leader: bool) -> Finding:
    """Report a member that may still need an upgrade.

    It is a note, not a problem, because scripts run `doctor` between the restarts of an upgrade.
    """
    if entry_version is None:
        text = f"{node.id} may be behind: it is unreachable, so its version is unknown"
    else:
        state = "behind" if node.reachable else "behind and unreachable"
        text = (
            f"{node.id} is {state}: it runs raftq {node.version or '0.1.0'} with log format "
            f"{entry_version}, and the newest format is {ENTRY_VERSION}"
        )
    action = f"upgrade {node.id}" if node.reachable else f"upgrade and start {node.id}"
    if has_leader and not node.reachable:
        action += ", or remove it"
    advice = f"{action}; the cluster uses new features only once every member has them"
    return Finding(NODE_BEHIND, text, advice, is_note=True)


def memory_finding(node: str, machine: Machine, *, is_stalled: bool) -> Finding:
    """Describe a node whose memory is short. `is_stalled` means that it starts no further task."""
    holders, advice = memory_advice(machine)
    effect = "starts no further ones" if is_stalled else "starts fewer"
    text = f"{node} is short of memory: as the leader it rejects new tasks and {effect}; {holders}"
    return Finding("memory_short", text, advice)


def own_findings(node: str, disk_is_full: bool, expiring: Mapping[str, float]) -> Iterator[Finding]:
    """Yield findings about this node's disk and its `expiring` certificates (days left)."""
    if disk_is_full:
        text = f"the disk of {node} is nearly full: as the leader it rejects new tasks"
        yield Finding("disk_full", text, "enlarge its volume, or process the backlog")
    for which, days in expiring.items():
        when = "has expired" if days < 0 else f"expires in {days:.1f} days"
        yield Finding("certificate", f"the {which} certificate of {node} {when}", RENEWAL_ADVICE)
