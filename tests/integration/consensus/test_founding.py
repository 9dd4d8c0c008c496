"""Empty nodes do not found a cluster beside one that a listed member belongs to."""

import asyncio
import shutil
from dataclasses import replace

import pytest
from tests.integration.consensus.test_members import add, enqueue, votes
from tests.support.real_nodes.replicas import SHORT_TIMES, Member, free_ports, run_group, until

from raftq.consensus.background.pausable import pause
from raftq.consensus.members.membership import Membership
from raftq.consensus.peers.messages import Memory
from raftq.consensus.syncobj.engine import Engine
from raftq.node.status import cluster_status


async def list_three(group):
    """Give the single node data, and list two further members from the next start on."""
    await group.propose(enqueue(1))
    for node, port in zip(("n2", "n3"), free_ports(2), strict=True):
        group.ports[node], group.members[node] = port, Member(group, node)
    return group.members.values()


async def start_rejected(member):
    await member.start()
    command = f"raftq cluster add {member.node} 127.0.0.1:{member.group.ports[member.node]}"
    await until(lambda: command in member.running.view().not_ready_reason, "the advice to join")
    assert command in findings(member)["no_leader"].advice


def findings(member):
    return {finding.code: finding for finding in cluster_status(member.running).findings}


def advice(caplog, event):
    return " ".join(record.advice for record in caplog.records if record.msg == event)


def test_single_node_serves_with_a_longer_list_and_logs_how_to_add_the_rest(tmp_path, caplog):
    async def body(group):
        first, *_ = await list_three(group)
        await first.stop()
        await first.start()
        await group.propose(enqueue(2))
        assert first.running.members.voters == ("n1",)
        assert f"add n3 127.0.0.1:{group.ports['n3']}" in advice(caplog, "cluster_setting_differs")

    run_group(tmp_path, body, 1, SHORT_TIMES)


@pytest.mark.parametrize("is_released", [False, True])
def test_rejected_empty_nodes_wait_until_they_are_added(tmp_path, monkeypatch, caplog, is_released):
    def reject_silently(membership, hello, check=Membership.check_hello):
        return (rejection := check(membership, hello)) and replace(rejection, farewell=None)

    if is_released:
        monkeypatch.setattr(Membership, "check_hello", reject_silently)

    async def body(group):
        first, second, third = await list_three(group)
        await start_rejected(second)
        await until(lambda: "add n2" in advice(caplog, "waiting_to_join"), "the log line")
        assert "n1" in findings(second)["refused"].text
        await first.stop()
        if not is_released:
            await second.stop()
            await start_rejected(second)
        await third.start()  # It never meets n1, and asks for the vote of n2.
        await asyncio.sleep(4 * SHORT_TIMES.timeout)
        assert [replica.view().term for replica in group.running] == [0, 0]
        await first.start()
        await add(group, "n2")
        await add(group, "n3")
        await until(lambda: votes(group, "n2") and votes(group, "n3"), "three voters")
        await group.equal()
        await first.stop()
        await group.propose(enqueue(2))
        assert (await group.leader()).running.machine.queue("q").counts["ready"] == 2

    run_group(tmp_path, body, 1, SHORT_TIMES)


def test_node_reveals_its_cluster_while_it_loads_its_snapshot(tmp_path, monkeypatch):
    async def body(group):
        first, second, _ = await list_three(group)
        await add(group, "n2")
        await first.stop()
        await second.start()

        def load_slowly(engine, tick=Engine.tick):
            while engine is first.running.engine and not is_loaded:
                pause()
            tick(engine)

        is_loaded, probation = False, second.running.membership.probation
        monkeypatch.setattr(Engine, "tick", load_slowly)
        starting = asyncio.create_task(first.start())
        try:
            await until(lambda: probation.memory is Memory.LOST, "the probation")
            assert not first.running.links.is_linked("n2")
        finally:
            is_loaded = True
            await starting

    run_group(tmp_path, body, 1, SHORT_TIMES)


def test_cluster_that_was_founded_in_a_members_absence_reports_the_other_one(tmp_path):
    async def body(group):
        first, second, third = await list_three(group)
        await first.stop()
        await second.start()
        await third.start()
        await group.propose(enqueue(2))
        await first.start()
        await until(lambda: "refused" in findings(second), "the finding")
        await until(lambda: first.running.is_leader, "the first cluster")
        assert first.running.machine.cluster_id in findings(second)["refused"].text

    run_group(tmp_path, body, 1, SHORT_TIMES)


def test_nodes_that_were_added_before_they_exist_join_later(tmp_path):
    async def body(group):
        first, second, third = await list_three(group)
        await add(group, "n2")
        await add(group, "n3")
        await first.stop()
        await first.start(joins=True)
        await group.propose(enqueue(2))
        assert "never" in findings(first)["away"].text and "two_voters" not in findings(first)
        await third.start(joins=True)
        await until(lambda: "two_voters" in findings(first), "two voters")
        await second.start(joins=True)
        await until(lambda: votes(group, "n2"), "three voters")
        assert not findings(first).keys() & {"away", "two_voters"}

    run_group(tmp_path, body, 1, SHORT_TIMES)


def test_empty_majority_still_advises_a_restore_after_the_survivor_stops(tmp_path):
    async def body(group):
        await group.propose(enqueue(1))
        await group.equal()
        survivor, *emptied = group.members.values()
        for member in emptied:
            await member.stop()
            shutil.rmtree(tmp_path / member.node)
        for member in emptied:
            await member.start()
            await until(lambda m=member: m.running.links.is_linked("n1"), "the probation")
        await survivor.stop()
        await until(lambda: not emptied[1].running.links.is_linked("n1"), "the loss of the link")
        assert "raftq restore" in findings(emptied[1])["no_leader"].advice

    run_group(tmp_path, body, 3, SHORT_TIMES)
