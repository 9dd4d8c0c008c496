"""A rejection states the limit that was exceeded."""

import asyncio
import logging

import pytest
from tests.support.fakes.fake_node import run
from tests.support.fakes.server_bench import serving

from raftq.client import AsyncClient
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, NoLeader


def test_too_many_follow_ups_are_rejected_with_the_limit_and_the_lease_is_kept() -> None:
    async def main() -> None:
        async with (
            serving() as bench,
            AsyncClient(f"127.0.0.1:{bench.native_port}", timeout=10) as client,
        ):
            await client.enqueue("q", b"")
            (task,) = await client.lease("q", worker="w")
            with pytest.raises(InvalidRequest, match="at most 1000 tasks, not 1001"):
                await client.ack(task.token, follow_ups={"next": [b""] * 1_001})
            body = b'{"follow_ups": [{"queue": "next", "tasks": [%s]}]}' % b",".join(
                [b"{}"] * 1_001
            )
            answer = await bench.http(f"POST /v1/leases/{task.token}/ack HTTP/1.1", body)
            assert answer.startswith(b"HTTP/1.1 400 ") and b"at most 1000 tasks" in answer
            assert await client.ack(task.token, follow_ups={"next": [b""] * 1_000}) == "done"

    asyncio.run(main())


def test_connection_over_the_limit_receives_the_reason(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "CONNECTIONS_PER_ADDRESS_MAX", 1)

    async def main() -> None:
        async with serving() as bench:
            await bench.native()
            with caplog.at_level(logging.WARNING):
                async with AsyncClient(f"127.0.0.1:{bench.native_port}", timeout=2) as client:
                    with pytest.raises(NoLeader, match="has 1 connections from 127"):
                        await client.enqueue("q", b"")
        assert [each.getMessage() for each in caplog.records] == ["client_refused"]

    run(main)


def test_peer_with_a_foreign_protocol_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with serving() as bench:
            client = await bench.native(hello=False)
            client.writer.write(b"PING\r\n")
            assert await client.is_closed_by_server()

    asyncio.run(main())
    (record,) = caplog.records
    assert record.getMessage() == "client_refused"
    assert "must be an array" in record.__dict__["reason"]
