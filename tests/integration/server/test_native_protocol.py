"""The responses and notifications of the native protocol."""

import asyncio
import gc
from typing import Any
from uuid import UUID, uuid4

import msgpack
import pytest
from tests.support.asyncs import asynchronous, turns, until, within
from tests.support.cycles import cyclic_garbage
from tests.support.fakes.server_bench import NativeClient, ServerBench, error_of, refusal, serving

from raftq.protocol import limits
from raftq.protocol.calls import Call, LeaseCall
from raftq.protocol.errors import NoLeader, RateLimited
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Enqueued, EnqueuedTask, Leased, Reply
from raftq.server.native.connection import NativeConnection, NativeTimeouts

MIB = limits.MIB
ID = UUID(int=1).bytes
SOON = 10.0


@asynchronous
async def test_hello_returns_the_node_and_its_peers() -> None:
    async with serving() as bench:
        client = await bench.native(hello=False)
        kind, call_id, error, reply = await client.hello()
        assert (kind, call_id, error) == (1, 0, None)
        assert reply == [1, "n1", "c", "n1", [], True, True, 0, False]


@asynchronous
async def test_every_method_answers_as_documented() -> None:
    async with serving() as bench:
        client = await bench.native()
        second, third = UUID(int=2).bytes, UUID(int=3).bytes
        new = [
            [ID, b"p1"],
            [second, b"p2", 3, 0, 7],
            [third, b"", 5, 60_000],
        ]
        enqueued = await client.call(1, "enqueue", "q", new)
        assert enqueued[3] == [
            1,
            [[ID, "ready", True], [second, "ready", True], [third, "scheduled", True]],
            1,
        ]
        leased = await client.call(2, "lease", ["q"], 5, 30_000, "w", "r1")
        hints = [False, 0, False, False, False, True, False, True, 0, True]
        assert leased[3] == [
            2,
            [[second, "q", 1, 1, b"p2", 30_000, *hints], [ID, "q", 2, 1, b"p1", 30_000, *hints]],
            False,
        ]
        again = await client.call(3, "lease", ["q"], 5, 30_000, "w", "r1", 0)
        assert again[3] == [2, leased[3][1], True]
        assert (await client.call(4, "extend", [[1, 60_000]]))[3] == [3, [["leased", ""]], 4]
        assert (await client.call(5, "requeue", [[1]]))[3] == [3, [["ready", ""]], 5]
        acked = await client.call(6, "ack", [[1], [2, b"result"], [99]])
        assert acked[3] == [3, [[None, "lease_lost"], ["done", ""], [None, "lease_lost"]], 6]
        leased = await client.call(7, "lease", ["other", "q"], 1, 30_000, "w", "r2")
        assert (await client.call(8, "fail", [[3, "reason"]]))[3] == [3, [["ready", ""]], 8]
        status = (await client.call(9, "task", ID))[3]
        assert status[:4] == [103, ID, "q", "done"] and status[10] == b"result"
        stale = (await client.call(10, "task", ID, "stale"))[3]
        assert (stale[:22], status[20:22]) == ([*status[:21], 0], [8, None])
        queue = (await client.call(11, "queue", "q", "linearizable"))[3]
        assert queue[:3] == [104, "q", 3]
        assert {state: count for state, count in queue[3].items() if count} == {
            "done": 1, "ready": 1, "scheduled": 1,
        }  # fmt: skip
        cluster = (await client.call(12, "cluster"))[3]
        assert cluster[:4] == [105, "c", "n1", "n1"]


@asynchronous
async def test_every_control_method_responds_as_documented() -> None:
    async with serving() as bench:
        client = await bench.native()
        second = UUID(int=2).bytes

        async def answer(method: str, *params: Any) -> Any:
            _, _, error, result = await client.call(1, method, *params)
            assert error is None, (method, error)
            return result

        parts = [["a", [[ID, b"p"]]], ["b", [[second, b"p", 5, 0, 0, 0, {"depends_on": [ID]}]]]]
        created = [[ID, "ready", True], [second, "blocked", True]]
        assert await answer("enqueue_parts", parts) == [1, created, 1]
        assert await answer("edit", ID, 60_000) == [3, [["scheduled", ""]], 2]
        why = await answer("why", second)
        assert why[:3] == [112, second, "blocked"] and why[3][0][0] == "parents"
        assert await answer("confirm", [ID]) == [3, [["scheduled", "conflict"]], 3]
        assert await answer("set_queue", "a", {"paused": True}) == [8, True, 4]
        assert await answer("set_limit", "k", {"concurrency": 1}) == [8, True, 5]
        assert await answer("set_quota", {"tasks_max": 9}) == [8, True, 6]
        schedule = {"queue": "a", "payload": b"p", "every_ms": 60_000}
        assert await answer("set_schedule", "s", schedule) == [8, True, 7]
        queues = await answer("queues")
        assert queues[0] == 113 and [each[1] for each in queues[1]] == ["a", "b"]
        assert queues[1][0][4] == {"paused": True}, "only what is not the default"
        assert await answer("settings") == [
            114,
            {"tasks_max": 9},
            [["k", {"concurrency": 1}, 0, 0, {}, []]],
            None,
        ]
        schedules = await answer("schedules", "s")
        assert schedules[0] == 115 and schedules[1][0][:3] == ["s", schedule, 7]
        assert await answer("delete_schedule", "s") == [8, True, 8]
        page = await answer("tasks", {"queue": "a"}, 0, 10)
        assert (page[0], page[1][0][:2], page[2:]) == (111, [103, ID], [1, None])
        swept = await answer("sweep", "cancel", {"queue": "a"})
        assert swept == [9, 1, None, 2, 9]
        assert (await answer("result", second, 1_000))[3] == "cancelled", "with its parent"
        assert await answer("cancel", [second, bytes(16)]) == [
            3, [["cancelled", ""], [None, "unknown_task"]], 10,
        ]  # fmt: skip


@asynchronous
async def test_every_group_method_responds_as_documented() -> None:
    async with serving() as bench:
        bench.replica.apply([])  # This enables the newest entry version.
        client = await bench.native()

        async def answer(method: str, *params: Any) -> Any:
            _, _, error, result = await client.call(1, method, *params)
            assert error is None, (method, error)
            return result

        assert await answer("groups") == [91, 0, "", [], [], False, None]
        assert await answer("join_group", "home", 2) == [8, True, 2]
        assert await answer("spread_queue", ["a", 1]) == [8, True, 3]
        assert await answer("copy_settings", ["b", 3, {"paused": True}, 0]) == [8, True, 4]
        assert await answer("prefer_leader", "n1") == [8, True, 5]
        assert await answer("watch", ["a"], 1, 30_000, "w", "r") == [2, [], False]
        assert await answer("group_sweep", "cancel", {"queue": "a"}) == [9, 0, None, 0, 6]
        assert await answer("group_delete_queue", "a") == [8, True, 7]
        assert await answer("retire_group") == [8, True, 8]
        queues = [["b", 3, {"paused": True}, 0]]
        assert await answer("groups") == [91, 2, "home", [], queues, True, "n1"]


@asynchronous
async def test_every_connection_is_notified_of_a_new_group() -> None:
    async with serving() as bench:
        bench.replica.apply([])  # This enables the newest entry version.
        client, other = await bench.native(), await bench.native()
        client.send([0, 1, "put_group", [5_000, "home", [1, "extra", ["127.0.0.1:1"], "open"]]])
        assert await other.receive() == [2, "groups", []]


@asynchronous
async def test_a_client_cannot_fire_a_schedule() -> None:
    async with serving() as bench:
        client = await bench.native()
        error_of(await client.call(1, "fire_schedule", "s", 1, 1, 2, None), 1, "unknown_method")


@asynchronous
async def test_a_result_wait_returns_when_the_task_finishes() -> None:
    async with serving() as bench:
        client, worker = await bench.native(), await bench.native()
        await worker.call(1, "enqueue", "q", [[ID, b"p"]])
        client.send([0, 7, "result", [5_000, ID, 60_000]])
        assert (await client.call(8, "queue", "q"))[1] == 8, "the wait blocks no other call"
        await worker.call(2, "lease", ["q"], 1, 30_000, "w", "r")
        await worker.call(3, "ack", [[1, b"result"]])
        kind, call_id, error, status = await client.receive()
        assert (kind, call_id, error) == (1, 7, None)
        assert status[:4] == [103, ID, "q", "done"] and status[10] == b"result"


@asynchronous
async def test_many_pipelined_calls_are_all_answered_by_their_ids(monkeypatch) -> None:
    # On a busy machine, the node would otherwise shed the calls that wait too long.
    monkeypatch.setattr("raftq.protocol.limits.OVERLOAD_WAIT_MS_MAX", 60_000)
    async with serving() as bench:
        client = await bench.native()
        count = 3_000
        for number in range(1, count + 1):
            task = [UUID(int=number).bytes, b"x"]
            client.send([0, number, "enqueue", [60_000, "q", [task]]])
        answered = {(await client.receive())[1] for _ in range(count)}
        assert answered == set(range(1, count + 1))
        assert bench.replica.machine.ready_count("q") == count
        assert len(bench.replica.entries) < count / 10, "commands of one turn share an entry"


@asynchronous
async def test_a_quick_call_overtakes_a_long_poll() -> None:
    async with serving() as bench:
        client = await bench.native()
        client.send([0, 1, "lease", [5_000, ["q"], 1, 1_000, "w", "r", 60_000]])
        assert (await client.call(2, "queue", "q"))[1] == 2
        client.send([0, 3, "enqueue", [5_000, "q", [[ID, b"x"]]]])
        assert {(await client.receive())[1] for _ in range(2)} == {1, 3}


@asynchronous
async def test_bytes_may_come_one_at_a_time() -> None:
    async with serving() as bench:
        client = await bench.native(hello=False)
        for byte in msgpack.packb([0, 7, "hello", [1, "slow"]]):
            client.writer.write(bytes([byte]))
            await client.writer.drain()
            await asyncio.sleep(0)
        assert (await client.receive())[:3] == [1, 7, None]


@asynchronous
async def test_clients_are_notified_of_a_new_leader_and_of_a_shutdown() -> None:
    async with serving() as bench:
        client = await bench.native()
        stranger = await bench.native(hello=False)
        bench.replica.lead(False)
        assert await client.receive() == [2, "leader", ["n2", 2]]
        bench.replica.lead(True)
        assert await client.receive() == [2, "leader", ["n1", 3]]
        drained = asyncio.ensure_future(bench.server.drain(asyncio.get_running_loop().time() + 0.5))
        assert await client.receive() == [2, "shutting_down", []]
        late = await stranger.hello()
        assert late[:3] == [1, 0, None], "no notification precedes the hello"
        assert await stranger.receive() == [2, "shutting_down", []]
        await within(SOON, drained)


@asynchronous
async def test_a_command_whose_leader_changes_goes_to_the_new_one() -> None:
    async with serving() as bench:
        client = await bench.native()
        done = Enqueued([EnqueuedTask(ID, TaskState.READY, False)], 7)

        async def forward(_call: Call, _deadline: float) -> Reply:
            return done

        bench.replica.on_forward = forward
        bench.replica.is_holding = True
        client.send([0, 1, "enqueue", [5_000, "q", [[ID, b"x"]]]])
        await until(lambda: bench.replica.proposed == 1)
        bench.replica.lead(False)
        assert await client.receive() == [2, "leader", ["n2", 2]]
        assert await client.receive() == [1, 1, None, [1, [[ID, "ready", False]], 7]]


@asynchronous
async def test_a_long_poll_continues_on_the_new_leader_for_its_remaining_time() -> None:
    async with serving() as bench:
        client = await bench.native()
        asked: list[Call] = []

        async def forward(call: Call, _deadline: float) -> Reply:
            asked.append(call)
            return Leased([])

        bench.replica.on_forward = forward
        client.send([0, 1, "lease", [5_000, ["q"], 1, 1_000, "w", "r", 60_000]])
        await until(lambda: bench.server.service.waiters.waiting == 1)
        started = asyncio.get_running_loop().time()
        await until(lambda: asyncio.get_running_loop().time() > started + 0.05)
        bench.replica.lead(False)
        assert await client.receive() == [2, "leader", ["n2", 2]]
        assert await client.receive() == [1, 1, None, [2, [], False]]
        (call,) = asked
        assert isinstance(call, LeaseCall)
        assert 30_000 < call.wait_ms <= 59_950
        assert bench.server.service.waiters.waiting == 0


@asynchronous
async def test_a_command_lost_with_its_leader_is_never_reported_as_not_executed() -> None:
    async with serving() as bench:
        client = await bench.native()
        bench.replica.is_holding = True
        client.send([0, 1, "enqueue", [100, "q", [[ID, b"x"]]]])
        await until(lambda: bench.replica.proposed == 1)
        bench.replica.lead(False)  # No new leader follows, so forwarding fails.
        assert (await client.receive())[0] == 2
        error_of(await client.receive(), 1, "commit_timeout")


@asynchronous
async def test_a_rejected_proposal_fails_its_call() -> None:
    async with serving() as bench:
        client = await bench.native()
        bench.replica.propose_error = RateLimited("too many", retry_after_ms=7)
        answer = await client.call(1, "enqueue", "q", [[ID, b"x"]])
        error_of(answer, 1, "rate_limited")
        assert answer[2][2] == {"retry_after_ms": 7}


@asynchronous
async def test_a_bug_is_answered_as_internal_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with serving() as bench:
        client = await bench.native()
        bench.replica.barrier_error = RuntimeError("boom")  # type: ignore[assignment]
        error_of(await client.call(1, "queue", "q"), 1, "internal")
        assert [record.getMessage() for record in caplog.records] == ["call_failed"]
        bench.replica.barrier_error = NoLeader("none")
        client.send([0, 2, "queue", [50, "q"]])
        error_of(await client.receive(), 2, "no_leader")


@asynchronous
async def test_a_call_id_can_be_reused_only_after_its_response() -> None:
    async with serving() as bench:
        client = await bench.native()
        for _ in range(2):
            assert (await client.call(1, "queue", "q"))[1] == 1
        client.send([0, 1, "lease", [5_000, ["q"], 1, 1_000, "w", "r", 60_000]])
        client.send([0, 1, "queue", [1_000, "q"]])
        assert "in use" in refusal(await client.receive(), "invalid_request")
        await until(lambda: bench.server.service.waiters.waiting == 0)


@pytest.mark.parametrize("iterations", range(3))
@asynchronous
async def test_a_poll_is_not_retried_for_a_client_that_left_during_a_leader_change(
    iterations: int,
) -> None:
    async with serving() as bench:
        client = await bench.native()
        client.send([0, 1, "lease", [5_000, ["q"], 1, 1_000, "w", "r", 60_000]])
        await until(lambda: bench.server.service.waiters.waiting == 1)
        (connection,) = bench.server.native.connections
        connection._stream.close()  # pyright: ignore[reportPrivateUsage]
        await turns(iterations)
        bench.server.service.waiters.fail_all()
        await turns(20)
        assert not bench.server.native.connections
        assert bench.server.service.waiters.waiting == 0


@asynchronous
async def test_reading_pauses_while_too_many_calls_run() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "NATIVE_CALLS_IN_FLIGHT_MAX", 10)
        async with serving(native_timeouts=NativeTimeouts()) as bench:
            bench.replica.is_holding = True
            client = await bench.native()
            await _send_in_pieces(client, 30)
            await until(lambda: bench.replica.proposed >= 10)
            await turns(50)
            assert bench.replica.proposed < 30
            await _commit_until_answered(bench, client, 30)
            assert bench.replica.machine.ready_count("q") == 30


async def _send_in_pieces(client: NativeClient, count: int) -> None:
    for _ in range(count):
        client.send([0, uuid4().int % 2**63, "enqueue", [5_000, "q", [[uuid4().bytes, b"x"]]]])
        await client.writer.drain()
        await asyncio.sleep(0.002)


async def _commit_until_answered(bench: ServerBench, client: NativeClient, count: int) -> None:
    async with asyncio.timeout(SOON):
        while count:
            await until(lambda: bench.replica.proposed > 0)
            batch = bench.replica.proposed
            bench.replica.commit()
            for _ in range(batch):
                assert (await client.receive())[2] is None
            count -= batch


@asynchronous
async def test_an_abandoned_call_ends_without_a_response() -> None:
    async with serving() as bench:
        client = await bench.native()
        await client.call(1, "enqueue", "q", [[ID, b"x", 5, 60_000]])
        client.send([0, 2, "result", [5_000, ID, 60_000]])
        client.send([0, 3, "lease", [5_000, ["q"], 1, 30_000, "w", "r", 60_000]])
        service = bench.server.service
        await until(lambda: service.queries.results.waiting and service.waiters.waiting)
        assert await client.call(4, "give_up", [2, 3, 99]) == [1, 4, None, [8, True, 0]]
        await until(lambda: not service.queries.results.waiting and not service.waiters.waiting)
        assert await client.call(5, "give_up", [2, 3]) == [1, 5, None, [8, False, 0]]
        assert (await client.call(2, "queue", "q"))[1] == 2, "the id may be used again"


@asynchronous
async def test_a_malformed_give_up_is_rejected_and_the_stream_continues() -> None:
    async with serving() as bench:
        client = await bench.native()
        for params in (["x"], [["x"]], [[-1]], [[1], 2]):
            answer = await client.call(1, "give_up", *params)
            error_of(answer, 1, "invalid_request")
        assert (await client.call(2, "queue", "q"))[2] is None


@pytest.mark.parametrize("subscribes", [False, True])
@asynchronous
async def test_a_closed_connection_is_freed_without_the_garbage_collector(subscribes):
    """A node hardly ever collects old objects, so a cycle would be a leak."""

    def connections():
        return sum(type(each) is NativeConnection for each in gc.get_objects())

    async with serving() as bench:
        with cyclic_garbage():
            before = connections()
            client = await bench.native()
            if subscribes:
                assert (await client.call(1, "subscribe", 7))[2] is None
            assert connections() == before + 1
            client.writer.close()
            await until(lambda: connections() == before)


@asynchronous
async def test_new_member_is_announced_without_measuring_disk_and_memory() -> None:
    async with serving() as bench:
        client = await bench.native()
        bench.replica.metadata = {"n1": {"native": "a:1"}, "removed": {"native": "b:1"}}
        assert await client.receive() == [2, "member", ["n1", "a:1"]]
        assert bench.status_calls == 1
        assert (await client.hello())[0] == 1
