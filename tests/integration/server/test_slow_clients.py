"""No client can hold a connection forever or occupy all connections."""

import asyncio
from uuid import UUID

import pytest
from tests.support.asyncs import asynchronous, in_virtual_time, turns, until, within
from tests.support.fakes.server_bench import ServerBench, refusal, serving

from raftq.protocol import limits
from raftq.protocol.commands import Enqueue
from raftq.protocol.options import NewTask
from raftq.server.http.listener import HttpTimeouts
from raftq.server.native.connection import NativeTimeouts

SHORT_HTTP_TIMEOUTS = HttpTimeouts(idle=0.2, body=0.2)
SHORT_NATIVE_TIMEOUTS = NativeTimeouts(hello=0.2, idle=0.3)
SOON = 30.0


async def _drip(bench: ServerBench, prefix: bytes, drop: bytes) -> bytes:
    """Send a prefix, and then small pieces until the server closes the connection."""
    reader, writer = await bench.connect(bench.http_port)
    writer.write(prefix)

    async def dripping() -> None:
        while True:
            await asyncio.sleep(0.03)
            writer.write(drop)
            await writer.drain()

    drops = asyncio.ensure_future(dripping())
    received = b""
    try:
        async with asyncio.timeout(SOON):
            while piece := await reader.read(65_536):
                received += piece
        return received
    except ConnectionError:  # The server has closed the connection.
        return received
    finally:
        drops.cancel()
        await asyncio.gather(drops, return_exceptions=True)


@asynchronous
async def test_slow_headers_time_out() -> None:
    async with serving(SHORT_HTTP_TIMEOUTS) as bench:
        assert await _drip(bench, b"GET /livez HTTP/1.1\r\n", b"X-More: x\r\n") == b""


@asynchronous
async def test_a_slow_body_times_out() -> None:
    async with serving(SHORT_HTTP_TIMEOUTS) as bench:
        head = b"POST /v1/queues/q/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n"
        assert await _drip(bench, head, b" ") == b""
        assert bench.replica.entries == []


@asynchronous
async def test_a_slow_rejected_body_times_out() -> None:
    async with serving(SHORT_HTTP_TIMEOUTS) as bench:
        head = b"POST /v1/queues/q/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n"
        assert b" 413 " in await _drip(bench, head, b" ")


@asynchronous
async def test_an_http_client_that_reads_no_response_is_disconnected() -> None:
    async with serving(SHORT_HTTP_TIMEOUTS) as bench:
        bench.replica.apply([Enqueue("q", [NewTask(UUID(int=1).bytes, bytes(12_000_000))])])
        _, writer = await bench.connect(bench.http_port)
        body = b'{"worker":"w","request_id":"same"}'
        head = (
            f"POST /v1/queues/q/leases HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        writer.write(head.encode() + body)
        await until(lambda: bench.server.is_busy)
        await until(lambda: not bench.server.is_busy)
        await until(lambda: not bench.server.http.connections_per_address)


@in_virtual_time
async def test_an_idle_http_connection_is_closed() -> None:
    async with serving(HttpTimeouts(idle=3, body=3)) as bench:
        reader, writer = await bench.connect(bench.http_port)
        writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b" 200 " in await within(SOON, reader.read())


@in_virtual_time
async def test_each_phase_of_a_connection_has_its_own_timeout() -> None:
    async with serving(HttpTimeouts(idle=30, body=5)) as bench:
        reader, writer = await bench.connect(bench.http_port)
        head = b"GET /livez HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n"
        for _ in range(3):
            writer.write(head)
            await asyncio.sleep(3)
            writer.write(b" ")
            assert b" 200 " in await within(SOON, reader.readuntil(b"}"))
            await asyncio.sleep(15)
        writer.write(head)
        assert await within(8, reader.read()) == b""


@in_virtual_time
async def test_a_silent_new_connection_is_closed_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_FIRST_REQUEST_TIMEOUT_MS", 3_000)
    async with serving() as bench:
        reader, _ = await bench.connect(bench.http_port)
        assert await within(SOON, reader.read()) == b""


@asynchronous
async def test_an_idle_connection_holds_nothing_of_its_last_request() -> None:
    async with serving() as bench:
        reader, writer = await bench.connect(bench.http_port)
        bench.replica.apply([Enqueue("q", [NewTask(UUID(int=1).bytes, bytes(30_000))])])
        head = b"POST /v1/queues/q/leases HTTP/1.1\r\nHost: x\r\nContent-Length: 30000\r\n\r\n"
        for body, status in ((b'{"worker":"w"}', b" 200 OK"), (b"malformed", b" 400 Bad")):
            writer.write(head + body.ljust(30_000))
            await within(SOON, reader.readuntil(status))
            await until(lambda: not bench.server.is_busy)
            assert bench.server.service.client_memory.buffered_bytes == 0


@in_virtual_time
async def test_a_long_poll_outlasts_every_timeout_of_http() -> None:
    async with serving(HttpTimeouts(idle=3, body=3)) as bench:
        body = b'{"worker":"w","wait_ms":7000}'
        answer = await within(SOON, bench.http("POST /v1/queues/q/leases HTTP/1.1", body))
        assert b" 200 " in answer and answer.endswith(b'{"leases":[]}')


@asynchronous
async def test_a_poll_ends_when_its_http_client_disconnects() -> None:
    async with serving() as bench:
        _, writer = await bench.connect(bench.http_port)
        body = b'{"worker":"w","wait_ms":60000}'
        head = (
            f"POST /v1/queues/q/leases HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        writer.write(head.encode() + body)
        await until(lambda: bench.server.service.waiters.waiting == 1)
        writer.close()
        await until(lambda: bench.server.service.waiters.waiting == 0)
        await until(lambda: bench.server.service.calls_running == 0)
        await until(lambda: b'code="client_gone"' in bench.server.metrics.page())


@asynchronous
async def test_http_connections_are_limited_per_address() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "CONNECTIONS_PER_ADDRESS_MAX", 2)
        async with serving() as bench:
            for _ in range(3):
                held = [await bench.connect(bench.http_port) for _ in range(2)]
                for reader, writer in held:
                    writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
                    assert b" 200 " in await within(SOON, reader.readline())
                reader, writer = await bench.connect(bench.http_port)
                writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
                answer = await within(SOON, reader.read())
                assert answer.startswith(b"HTTP/1.1 429 ")
                assert b"already has 2 connections from 127.0.0.1" in answer
                for _, writer in held:
                    writer.close()
                await until(lambda: not bench.server.http.connections_per_address)


@asynchronous
async def test_native_connections_are_limited_per_address() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "CONNECTIONS_PER_ADDRESS_MAX", 2)
        async with serving() as bench:
            for _ in range(3):
                held = [await bench.native() for _ in range(2)]
                surplus = await bench.native(hello=False)
                surplus.send([0, 1, "hello", [1, "test"]])
                output = refusal(await surplus.receive(), "rate_limited")
                assert "already has 2 connections from 127.0.0.1" in output
                assert await surplus.is_closed_by_server()
                for client in held:
                    client.writer.close()
                await until(lambda: not bench.server.native.connections)


# ---------------------------------------------------------------- native


@asynchronous
async def test_a_native_client_that_sends_no_hello_is_disconnected() -> None:
    async with serving(native_timeouts=SHORT_NATIVE_TIMEOUTS) as bench:
        silent = await bench.native(hello=False)
        assert await silent.is_closed_by_server()
        dripping = await bench.native(hello=False)
        dripping.writer.write(b"\x94")
        assert await dripping.is_closed_by_server()


@in_virtual_time
async def test_an_idle_native_connection_is_closed_also_after_a_call() -> None:
    async with serving(native_timeouts=NativeTimeouts(hello=3, idle=3)) as bench:
        client = await bench.native()
        assert (await client.call(1, "queue", "q"))[2] is None
        assert await client.is_closed_by_server()


@in_virtual_time
async def test_a_native_client_that_waits_for_an_answer_may_be_silent() -> None:
    async with serving(native_timeouts=NativeTimeouts(hello=3, idle=3)) as bench:
        client = await bench.native()
        answer = await client.call(1, "lease", ["q"], 1, 1_000, "w", "r", 7_000)
        assert answer == [1, 1, None, [2, [], False]]


@asynchronous
async def test_a_client_that_reads_no_responses_is_throttled_and_then_disconnected() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "REPLY_BYTES_MAX", 1_000_000)
        async with serving(native_timeouts=NativeTimeouts(idle=1.5)) as bench:
            bench.replica.apply([Enqueue("q", [NewTask(UUID(int=1).bytes, bytes(4_000_000))])])
            client = await bench.native()
            (connection,) = bench.server.native.connections
            # Each retry of this request returns the same large payload.
            for number in range(1, 40):
                client.send([0, number, "lease", [5_000, ["q"], 1, 60_000, "w", "same", 0]])
                await asyncio.sleep(0.005)
            await turns(50)
            answered = bench.server.native.calls_running
            assert answered == 0
            assert 0 < connection.unsent_bytes < 40 * 4_000_000
            await until(lambda: not bench.server.native.connections)


@asynchronous
async def test_a_poll_ends_when_its_native_client_disconnects() -> None:
    async with serving() as bench:
        client = await bench.native()
        client.send([0, 1, "lease", [5_000, ["q"], 1, 1_000, "w", "r", 60_000]])
        await until(lambda: bench.server.service.waiters.waiting == 1)
        client.writer.close()
        await until(lambda: bench.server.service.waiters.waiting == 0)
        await until(lambda: bench.server.service.calls_running == 0)


@in_virtual_time
async def test_shutdown_waits_for_slow_clients_concurrently() -> None:
    async with serving() as bench:
        bench.replica.apply([Enqueue("q", [NewTask(UUID(int=1).bytes, bytes(8_000_000))])])
        for _ in range(4):
            client = await bench.native()
            client.send([0, 1, "lease", [5_000, ["q"], 1, 60_000, "w", "same", 0]])
        await until(lambda: bench.server.native.calls_running == 0)
        await until(lambda: all(c.unsent_bytes for c in bench.server.native.connections))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftq.server.native.connection._CLOSE_SECONDS", SOON / 2)
            await within(SOON, bench.server.native.close_connections())
