"""When a call gives up on one of several groups. Time is simulated."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from tests.support.asyncs import now
from tests.support.fakes.fake_node import (
    FakeCluster,
    Raw,
    Silent,
    run,
    slowly,
    success,
    task_status,
)

from raftq.app.execution.app_attempts import check_still_failed, resolve_prepared
from raftq.app.execution.outcomes import LeaseEnded, RequeueTask
from raftq.client import AsyncClient
from raftq.client.groups.by_task import from_all
from raftq.client.transport.fail_fast import full_timeout
from raftq.protocol.calls import TaskCall
from raftq.protocol.errors import CommitTimeout, NoLeader, NotReady, QueueFull, UnavailableError
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.history import Coverage, ErrorList, ErrorsCall
from raftq.protocol.wire import codec

ID = b"i" * 16


@asynccontextmanager
async def electing(*, has_groups=True, leader=None):
    """Yield a client and the script of a node that rejects calls until the script is cleared."""
    async with FakeCluster(1, leader) as cluster, AsyncClient(cluster.addresses, timeout=20) as it:
        it.directory.home.endpoints.has_groups = has_groups
        cluster["n1"].script.extend([NoLeader("an election")] * 1_000)
        yield it, cluster["n1"].script


async def seconds_to_fail(call, message="^home group: an election$"):
    began_at = now()
    with pytest.raises(NoLeader, match=message):
        await call
    return now() - began_at


def test_only_the_first_read_waits_for_an_election():
    async def main():
        async with electing() as (client, _):
            assert 2.5 < await seconds_to_fail(client.task(ID)) < 3.5
            assert await seconds_to_fail(client.task(ID)) < 0.6
            assert await seconds_to_fail(client.pause_schedule("daily")) < 0.6

    run(main)


def test_a_handshake_does_not_override_the_notification_that_arrives_with_it():
    async def main():
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses, timeout=20) as client:
            client.directory.home.endpoints.has_groups = True
            messages = [[1, 1, None, cluster.greeting("n1")], [2, "leader", [None, 1]]]
            cluster["n1"].hello = Raw(b"".join(map(codec.encode, messages)))
            cluster["n1"].fallback = NoLeader("an election")
            assert await seconds_to_fail(client.task(ID)) < 3.5

    run(main)


def test_a_read_outlasts_an_election_long_after_an_outage():
    async def main():
        async with electing() as (client, script):
            await seconds_to_fail(client.task(ID))
            await asyncio.sleep(10)
            asyncio.get_running_loop().call_later(2, script.clear)
            await client.task(ID)

    run(main)


def test_a_group_that_has_recovered_is_used_at_once():
    async def main():
        async with electing() as (client, script):
            await seconds_to_fail(client.task(ID))
            script.clear()
            await client.task(ID)

    run(main)


def test_a_single_group_keeps_its_timeout_and_message():
    async def main():
        async with electing(has_groups=False) as (client, _):
            assert await seconds_to_fail(client.task(ID), "^an election$") > 19

    run(main)


def test_work_keeps_its_timeout_in_a_group_that_is_down():
    async def main():
        async with electing() as (client, _):
            await seconds_to_fail(client.task(ID))
            assert await seconds_to_fail(client.enqueue("q", b"x")) > 19
            with full_timeout():
                assert await seconds_to_fail(client.task(ID)) > 19

    run(main)


def test_the_cancellation_of_a_prepared_task_keeps_its_timeout():
    invocation = SimpleNamespace(task=SimpleNamespace(_decode_result=bool))

    async def main():
        async with electing() as (client, script):
            asyncio.get_running_loop().call_later(10, script.clear)
            with pytest.raises(LeaseEnded):
                await resolve_prepared(client, SimpleNamespace(task_id=ID), invocation, None)

    run(main)


def test_the_cancellation_of_a_failure_callback_keeps_its_timeout():
    async def main():
        async with electing() as (client, script):
            script.insert(0, task_status(ID, TaskState.DONE))
            asyncio.get_running_loop().call_later(10, script.clear)
            with pytest.raises(RequeueTask, match="has succeeded"):
                await check_still_failed(client, SimpleNamespace(task_id=ID), ID)

    run(main)


def test_an_unknown_outcome_in_one_group_outweighs_a_failure_in_another():
    async def fail(error):
        raise error

    async def main():
        with pytest.raises(CommitTimeout):
            await from_all([fail(NoLeader("group 1")), fail(CommitTimeout("group 2"))])

    run(main)


def test_a_slow_leader_is_not_down():
    async def main():
        async with electing(leader="n1") as (client, script):
            script.clear()
            script.extend([NoLeader("an election"), slowly(10, success), slowly(10, success)])
            await client.task(ID)

    run(main)


def test_a_full_home_group_is_not_named():
    async def main():
        async with electing(leader="n1") as (client, script):
            script.clear()
            script.extend([QueueFull("full")] * 1_000)
            with pytest.raises(QueueFull, match=r"^full$"):
                await client.enqueue("q", b"x")

    run(main)


@asynccontextmanager
async def connected_to_follower():
    """Yield a client that knows from n2 that n1 leads, and has not connected to n1 yet."""
    async with FakeCluster(2) as cluster, AsyncClient(cluster["n2"].address, timeout=20) as client:
        client.directory.home.endpoints.has_groups = True
        await client.task(ID)
        yield client, cluster


def test_a_leader_that_stepped_down_before_the_client_connected_is_down():
    async def main():
        async with connected_to_follower() as (client, cluster):
            await cluster["n2"].stop()
            cluster.leader, cluster["n1"].fallback = None, Silent()
            assert await seconds_to_fail(client.task(ID), "^home group: ") < 4.5

    run(main)


def test_a_survivor_with_an_older_term_can_report_that_the_leader_is_gone():
    async def main():
        async with connected_to_follower() as (client, cluster):
            cluster["n2"].push("leader", ["n1", 5])
            await asyncio.sleep(0.1)
            await cluster["n2"].stop()
            cluster["n1"].fallback = NoLeader("an election")
            asyncio.get_running_loop().call_later(1, cluster["n1"].push, "leader", [None, 4])
            assert await seconds_to_fail(client.task(ID), "^home group: ") < 3.5

    run(main)


def test_a_read_that_needs_no_leader_does_not_end_an_outage():
    async def poll(client):
        while True:
            await client.cluster()
            await asyncio.sleep(0.5)

    def answer(received):
        return success(received) if received.method == "cluster" else NoLeader("an election")

    async def main():
        async with connected_to_follower() as (client, cluster):
            await cluster["n2"].stop()
            cluster.leader, cluster["n1"].fallback = None, answer
            polling = asyncio.create_task(poll(client))
            assert await seconds_to_fail(client.task(ID), "^home group: ") < 3.5
            polling.cancel()

    run(main)


def test_a_follower_that_is_cut_off_does_not_make_a_slow_leader_down():
    async def main():
        async with connected_to_follower() as (client, cluster):
            await client.task(ID)
            cluster["n2"].push("leader", [None, 1])
            await asyncio.sleep(0.1)
            cluster["n2"].fallback = NoLeader("it is cut off")
            cluster["n1"].script.extend([Silent()] * 3)
            await client.task(ID)

    run(main)


@asynccontextmanager
async def found_down_with_a_survivor():
    """Yield a client and the only node that does not hang, where its reads have timed out."""
    async with FakeCluster(3, None) as cluster, AsyncClient(cluster.addresses, timeout=20) as it:
        it.directory.home.endpoints.has_groups = True
        cluster["n1"].fallback = cluster["n2"].hello = cluster["n3"].hello = Silent()
        await seconds_to_fail(it.task(ID), "^home group: ")
        yield it, cluster["n1"]


@pytest.mark.parametrize("reply_seconds", [0, 2])
@pytest.mark.parametrize(
    "read", [AsyncClient.cluster, lambda client: client.task(ID, consistency=Consistency.STALE)]
)
def test_a_survivor_answers_the_reads_that_need_no_leader(read, reply_seconds):
    async def main():
        async with found_down_with_a_survivor() as (client, survivor):
            for _ in range(5):  # Each round could choose the survivor by chance.
                survivor.fallback = slowly(reply_seconds, success)
                assert await read(client)
                survivor.fallback = Silent()
                await seconds_to_fail(client.task(ID), "^home group: ")

    run(main)


@asynccontextmanager
async def found_down_before_a_handshake(leader):
    """Yield a client and a node whose handshake arrived only after a read had given up on it."""
    async with FakeCluster(3, leader) as cluster, AsyncClient(cluster["n1"].address) as client:
        client.directory.home.endpoints.has_groups = True
        cluster["n1"].hello = cluster["n2"].hello = cluster["n3"].hello = Silent()
        await seconds_to_fail(client.task(ID), "^home group: ")
        await asyncio.sleep(1)  # The pending handshake times out.
        await seconds_to_fail(client.task(ID), "^home group: ")
        cluster["n1"].send(codec.encode([1, 1, None, cluster.greeting("n1")]))
        await asyncio.sleep(0.1)
        yield client, cluster["n1"]


@pytest.mark.parametrize("leader", [None, "n2"], ids=["handshake", "notification"])
def test_a_node_is_a_survivor_as_soon_as_it_reports_that_it_has_no_leader(leader):
    async def main():
        async with found_down_before_a_handshake(leader) as (client, survivor):
            if leader:
                survivor.push("leader", [None, 1])
                await asyncio.sleep(0.1)
            assert await client.task(ID, consistency=Consistency.STALE)
            survivor.fallback = NoLeader("an election")
            assert await seconds_to_fail(client.task(ID), "^home group: ") < 0.6

    run(main)


@pytest.mark.parametrize("is_connected", [True, False])
def test_a_node_that_hangs_after_its_report_delays_no_read(is_connected):
    async def main():
        async with found_down_before_a_handshake(None) as (client, former):
            former.fallback = Silent()
            if not is_connected:
                former.break_connections()
            await asyncio.sleep(2)
            assert await seconds_to_fail(client.cluster(), "^home group: ") < 0.6

    run(main)


def test_a_node_without_a_leader_is_no_survivor_if_it_is_not_ready():
    async def main():
        async with found_down_before_a_handshake(None) as (client, starting):
            starting.fallback = NotReady("it is starting")
            began_at = now()
            with pytest.raises(UnavailableError):
                await client.cluster()
            assert now() - began_at < 0.6

    run(main)


def test_a_survivor_answers_a_history_read_after_waiting_for_a_leader():
    async def main():
        async with found_down_with_a_survivor() as (client, survivor):
            errors = ErrorList([], False, Coverage("n1"))
            survivor.fallback = slowly(1, errors)
            assert await client.directory.home.call(ErrorsCall(), 20) == errors

    run(main)


@pytest.mark.parametrize("fault", ["stops", "hangs", "is not ready"])
def test_a_read_that_needs_no_leader_fails_early_if_the_survivor_fails(fault):
    async def main():
        async with found_down_with_a_survivor() as (client, survivor):
            if fault == "stops":
                await survivor.stop()
            elif fault == "hangs":
                survivor.hello = Silent()
            else:
                survivor.fallback = NotReady("its state is disputed")
            began_at = now()
            with pytest.raises(UnavailableError, match=r"^home group: "):
                await client.cluster()
            assert now() - began_at < 3

    run(main)


def test_a_stale_read_that_waits_for_the_log_fails_early_on_a_survivor():
    async def main():
        async with found_down_with_a_survivor() as (client, _):
            call = TaskCall(ID, Consistency.STALE, min_index=7)
            assert await seconds_to_fail(client.directory.home.call(call, 20), "^home") < 0.6

    run(main)
