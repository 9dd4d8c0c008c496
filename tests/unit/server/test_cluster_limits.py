"""A cluster-wide limit rejects the request that exceeds it, and only while the cause lasts."""

import asyncio

import pytest
from tests.support.asyncs import asynchronous, in_virtual_time
from tests.support.fakes.server_bench import serving
from tests.support.state_machine.machines import task_id
from tests.unit.server.test_first_responses import upgraded_bench
from tests.unit.server.test_service import enqueue

from raftq.client import AsyncClient
from raftq.protocol import limits
from raftq.protocol.calls import LeaseCall
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    DeleteSchedule,
    Enqueue,
    SetLimit,
    SetQueue,
    SetSchedule,
)
from raftq.protocol.errors import DiskFull, InvalidRequest, QueueFull, RateLimited
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Schedule, TaskOptions
from raftq.protocol.topics import Bind, Publish
from raftq.protocol.values import DeleteValues, SetValue, ValuesCall


def value(number):
    return SetValue(str(number), 0, b"123456789")


def schedule(number):
    return SetSchedule(str(number), Schedule("s", b"", every_ms=limits.DAY_MS))


def key_limit(number):
    return SetLimit(str(number), KeyLimit(concurrency=1))


def task(number):
    return enqueue(number, payload=bytes(10), queue="flood")


def child(number):
    options = TaskOptions(depends_on=[task_id(100)])
    return Enqueue("flood", [NewTask(task_id(number), b"", options=options)])


@pytest.mark.parametrize(
    ("name", "limit", "make", "release", "error"),
    [
        ("VALUES_KEPT_MAX", 1, value, DeleteValues(["1"]), QueueFull),
        ("VALUE_BYTES_KEPT_MAX", 15, value, DeleteValues(["1"]), QueueFull),
        ("SCHEDULES_MAX", 1, schedule, DeleteSchedule("1"), InvalidRequest),
        ("LIMITS_MAX", 1, key_limit, SetLimit("1", KeyLimit()), InvalidRequest),
        ("TASKS_LIVE_MAX", 3, task, Cancel([task_id(1)]), QueueFull),
        ("PAYLOAD_BYTES_LIVE_MAX", 5, task, Cancel([task_id(1)]), QueueFull),
        ("CHILDREN_MAX", 1, child, Cancel([task_id(1)]), InvalidRequest),
    ],
)
@asynchronous
async def test_a_limit_rejects_its_caller_lets_workers_continue_and_ends(
    name, limit, make, release, error, monkeypatch
):
    bench = upgraded_bench()
    await bench.execute(enqueue(100, queue="parent"))
    await bench.execute(enqueue(101))
    monkeypatch.setattr(limits, name, limit)
    await bench.execute(make(1))
    with pytest.raises(error, match=r"\d"):
        await bench.execute(make(2))
    await bench.execute(make(1))  # A request that adds nothing still passes.
    (lease,) = (await bench.execute(LeaseCall(["q"], 1, 1_000, "w", "r"))).leases
    await bench.execute(release)
    await bench.execute(make(2))
    assert (await bench.execute(Ack([AckItem(lease.token)]))).items[0].state is TaskState.DONE


@asynchronous
async def test_too_many_waits_for_values_harm_neither_reads_nor_lease_polls(monkeypatch):
    monkeypatch.setattr(limits, "WAITERS_MAX", 1)
    bench = upgraded_bench()
    await bench.execute(value(1))
    waits = [asyncio.ensure_future(bench.execute(ValuesCall(["2"], 0, 4_000))) for _ in range(2)]
    (rejected,), (waiting,) = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    assert isinstance(rejected.exception(), RateLimited)
    assert (await bench.execute(ValuesCall(["1"], 0, 4_000))).values
    assert not (await bench.execute(LeaseCall(["q"], 1, 1_000, "w", "r", 10))).leases
    await bench.execute(value(2))
    assert (await waiting).values
    assert not (await bench.execute(ValuesCall(["3"], 0, 10))).values


@asynchronous
async def test_a_wait_with_an_index_of_another_cluster_misses_no_value():
    bench = upgraded_bench()
    await bench.execute(value(1))
    assert (await bench.execute(ValuesCall(["1"], 3))).values
    assert not (await bench.execute(ValuesCall(["1"], 3, 0, Consistency.STALE))).values
    waiting = asyncio.ensure_future(bench.execute(ValuesCall(["2"], 3, 4_000)))
    while not bench.service.queries.values.waiting:
        await asyncio.sleep(0)
    for number in (2, 3, 4):
        bench.replica.propose(value(number), 0)
        bench.replica.commit()
    assert (await waiting).values


@in_virtual_time
async def test_a_client_waits_for_a_full_key_value_store_instead_of_rereading_its_rejection(
    monkeypatch,
):
    monkeypatch.setattr(limits, "RETRY_AFTER_MS", 1)
    monkeypatch.setattr(limits, "VALUE_BYTES_KEPT_MAX", 15)
    async with serving() as bench, AsyncClient(f"127.0.0.1:{bench.native_port}") as client:
        await client.enqueue("q", b"")
        await client.set_value("1", bytes(9), ttl=None)
        waiting = asyncio.ensure_future(client.set_value("2", bytes(9), ttl=None, timeout=5))
        while len(bench.replica.entries) < 3:
            await asyncio.sleep(0.001)
        await client.delete_values("1")
        assert await waiting


@asynchronous
async def test_a_full_disk_accepts_a_bounded_number_of_control_messages():
    bench = upgraded_bench()
    bench.disk_is_full = True
    await bench.execute(SetQueue("pidbox", QueueChanges(expires_unused_ms=60_000)))
    await bench.execute(Bind("pidbox", "hello"))
    await bench.execute(Publish("hello", NewTask(task_id(1_000), b"")))
    for rejected in (enqueue(1), enqueue(1, queue="pidbox", payload=bytes(20_000))):
        with pytest.raises(DiskFull):
            await bench.execute(rejected)
    for number in range(1, 100):
        await bench.execute(enqueue(number, queue="pidbox"))
    with pytest.raises(DiskFull):
        await bench.execute(enqueue(100, queue="pidbox"))
