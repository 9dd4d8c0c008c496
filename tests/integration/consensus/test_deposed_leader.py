"""A leader that was deposed between two ticks proposes nothing any more."""

from pathlib import Path

from tests.support.real_nodes.replicas import Group, run_group, until


def test_entry_proposed_after_contact_from_a_newer_leader_is_not_appended(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        leader = await group.leader()
        replica = leader.running
        peer = next(node for node in group.members if node != leader.node)
        await until(lambda: replica.proposer.is_idle, "the founding of the cluster")
        last_index = replica.log.last_index
        replica.engine.follow_leader(peer, replica.engine.term + 1, 0)
        # The timer may do this before coordination has noticed the newer leader.
        replica.proposer.send_time()
        assert replica.proposer.is_idle
        assert replica.log.last_index == last_index
        await group.leader()

    run_group(tmp_path, body)
