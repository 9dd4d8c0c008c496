"""Whatever clients make a node hold is bounded for all of them together, and released again."""

import asyncio
import json
from contextlib import asynccontextmanager
from uuid import UUID

import msgpack
import pytest
from tests.support.asyncs import asynchronous, now, until
from tests.support.fakes.server_bench import error_of, refusal, serving

from raftq.protocol import limits
from raftq.protocol.commands import Enqueue, Lease
from raftq.protocol.errors import RateLimited
from raftq.protocol.feeds import (
    Emit,
    FeedBatch,
    FeedCall,
    FeedCursor,
    FeedEntry,
    FeedsCall,
    pack_entries,
    page_of,
)
from raftq.protocol.limits import MIB
from raftq.protocol.options import NewTask
from raftq.server.admission.client_memory import Buffer, ClientMemory

TASK = UUID(int=77)
LEASE = (["q"], 1, 60_000, "w", "same", 0)
ITEMS = 3_000


def post(path, body, missing=0):
    head = f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body) + missing}\r\n\r\n"
    return head.encode() + body


def frame(method, *params):
    return msgpack.packb([0, 1, method, [5_000, *params]])


HOLDERS = {
    "http request": post("/v1/tasks", bytes(MIB), missing=1),
    "http response": post("/v1/queues/q/leases", b'{"worker":"w","request_id":"same"}'),
    "native request": frame("enqueue", "q", [[bytes(16), bytes(MIB)]])[:-1],
    "native response": frame("lease", *LEASE),
}


@pytest.fixture(autouse=True)
def small_budgets(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_BYTES_MAX", MIB)
    monkeypatch.setattr(limits, "CLIENT_STALL_MS", 60_000)


@asynccontextmanager
async def node(payload_bytes=1):
    """Yield a server with one leased task, and check that everything is released at the end."""
    async with serving() as bench:
        bench.replica.apply([Enqueue("q", [NewTask(TASK.bytes, bytes(payload_bytes))])])
        (lease,) = bench.replica.apply([Lease(*LEASE[:-1])]).replies[0].leases
        memory = bench.server.service.client_memory
        yield bench, memory, lease.token
    await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})
    await until(lambda: memory.connections == memory.call_bytes == memory.buffered_bytes == 0)
    assert not memory.large_buffers and not bench.server.http.connections_per_address


async def hold(bench, memory, holder):
    if holder.startswith("http"):
        _, writer = await bench.connect(bench.http_port)
    else:
        writer = (await bench.native()).writer
    writer.write(HOLDERS[holder])
    await until(lambda: memory.buffered_bytes > 2.9 * MIB)
    return writer


@pytest.mark.parametrize("holder", HOLDERS)
@asynchronous
async def test_full_buffers_reject_large_messages_truthfully_and_let_acks_pass(holder):
    async with node(12 * MIB) as (bench, memory, token):
        writer = await hold(bench, memory, holder)
        upload = "POST /v1/tasks HTTP/1.1"
        assert b" 429 " in await bench.http(upload, bytes(MIB))
        assert b" 504 " in await bench.http(f"{upload}\r\nIdempotency-Key: a", bytes(MIB))
        assert b" 429 " in await bench.http("GET /v1/search/export HTTP/1.1")
        producer, worker = await bench.native(), await bench.native()
        producer.writer.write(HOLDERS["native request"][:100_000])
        error_of(await producer.receive(), 1, "rate_limited")
        assert "unfinished requests" in refusal(await producer.receive(), "rate_limited")
        error_of(await worker.call(1, "payload", TASK.bytes), 1, "rate_limited")
        error_of(await worker.call(2, "lease", *LEASE), 2, "commit_timeout")
        assert (await worker.call(3, "ack", [[token]]))[2] is None
        writer.transport.abort()


@pytest.mark.parametrize("holder", HOLDERS)
@asynchronous
async def test_a_stalled_client_is_disconnected_when_another_needs_its_memory(holder, monkeypatch):
    async with node(12 * MIB) as (bench, memory, _):
        await hold(bench, memory, holder)
        monkeypatch.setattr(limits, "CLIENT_STALL_MS", 0)
        assert (await (await bench.native()).call(1, "lease", *LEASE))[2] is None
        await until(lambda: memory.connections == 1)


@asynchronous
async def test_a_call_that_raises_an_unexpected_error_releases_its_budget(monkeypatch):
    async with node() as (bench, memory, token):
        worker = await bench.native()
        monkeypatch.setattr(bench.server.service, "begin", lambda *_: 1 / 0)
        worker.writer.write(frame("ack", [[token]]))
        await until(lambda: not memory.connections)
        assert memory.call_bytes == 0


@asynchronous
async def test_waiting_calls_leave_memory_for_leases_and_acks():
    async with node() as (bench, _, token):
        reader, worker = await bench.native(), await bench.native()
        reader.send(*[[0, n, "feed_head", [5_000, TASK.bytes, "x", 50_000]] for n in range(300)])
        assert (await reader.receive())[2][0] == "rate_limited"
        assert b" 429 " in await bench.http(f"GET /v1/tasks/{TASK}/items?wait_ms=9 HTTP/1.1")
        assert (await worker.call(1, "lease", *LEASE[:-1], 10))[2] is None
        assert (await worker.call(2, "ack", [[token]]))[2] is None


@pytest.mark.parametrize(("memory_bytes", "files_max"), [(300_000, 1_000), (2**30, 3)])
@asynchronous
async def test_both_ports_share_the_limit_on_connections(memory_bytes, files_max):
    async with node() as (bench, memory, _):
        memory.fit_into(memory_bytes, files_max)
        await bench.native()
        await bench.connect(bench.http_port)
        await until(lambda: memory.connections == 2)
        assert b" 429 " in await bench.http("GET /livez HTTP/1.1")
        surplus = await bench.native(hello=False)
        assert "the 2 connections" in refusal(await surplus.receive(), "rate_limited")


@asynchronous
async def test_the_budget_shrinks_while_memory_is_short():
    is_short = True
    memory = ClientMemory(lambda: is_short)
    first, second = Buffer(memory, pytest.fail), Buffer(memory, pytest.fail)
    first.reserve(MIB // 2)
    with pytest.raises(RateLimited):
        second.reserve(MIB)
    is_short = False
    second.reserve(MIB)


@asynchronous
async def test_a_flood_of_requests_is_spread_over_iterations_and_stays_in_order(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_BYTES_MAX", 64 * MIB)
    async with node() as (bench, _, _):
        client, tokens = await bench.native(), range(100, 2_100)
        client.send(*[[0, token, "ack", [50_000, [[token]]]] for token in tokens])
        assert [(await client.receive())[1] for _ in tokens] == list(tokens)
        assert max(map(len, bench.replica.entries)) < 1_000


def emit(bench, token):
    for after in range(0, ITEMS, 1_000):
        values = [msgpack.packb(f"{after + number + 1:100}") for number in range(1_000)]
        entries = pack_entries([FeedEntry("line", value) for value in values])
        bench.replica.apply([Emit([FeedBatch(token, after, entries)])])


@asynchronous
async def test_slow_readers_of_a_feed_hold_little_and_miss_nothing(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_BYTES_MAX", 8 * MIB)
    monkeypatch.setattr(limits, "FEED_PAGES_BYTES_MAX", 1)
    async with node() as (bench, memory, token):
        emit(bench, token)
        streams = [await bench.connect(bench.http_port) for _ in range(30)]
        for _, writer in streams:
            writer.write(f"GET /v1/tasks/{TASK}/feed?after=7 HTTP/1.0\r\nHost: x\r\n\r\n".encode())
        for reader, _ in streams:
            await reader.readuntil(b"id: ")
        assert 0 < memory.buffered_bytes < 5 * MIB
        for reader, _ in (streams[0], streams[-1]):
            for position in range(8, ITEMS + 1):
                await reader.readuntil(b"data: ")
                item = json.loads(await reader.readline())
                assert item["position"] == int(item["value"]) == position


@asynchronous
async def test_native_readers_get_small_pages_while_much_is_unread(monkeypatch):
    async with node() as (bench, _, token):
        emit(bench, token)
        execute = bench.server.service.execute
        whole = await execute(FeedCall(TASK.bytes, 990), now() + 50)
        monkeypatch.setattr(limits, "FEED_PAGES_BYTES_MAX", 0)
        small = page_of(await execute(FeedCall(TASK.bytes, 990), now() + 50), 990).records
        assert 10 < len(small) < 100 and small == page_of(whole, 990).records[: len(small)]
        shared = await execute(FeedsCall([FeedCursor(TASK.bytes, 0, whole.sequence)]), now() + 50)
        assert shared.parts == [(0, None)]
