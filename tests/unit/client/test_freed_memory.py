"""Failures leave no buffers to the garbage collector, which hardly ever runs in a quiet process."""

import asyncio
from contextlib import suppress

import pytest
from tests.support.cycles import cyclic_garbage
from tests.support.fakes.fake_node import Break, FakeCluster, Silent, run

from raftq.client import AsyncClient
from raftq.protocol.errors import Conflict, NoLeader, RaftqError

SCRIPTS = {
    "broken connection": [Break()],
    "timeout": [Silent()],
    "retry": [NoLeader("no")],
    "rejection": [Conflict("no")],
    "deadline": [NoLeader("no")] * 1_000,
}


@pytest.mark.parametrize("failure", [*SCRIPTS, "stopped node"])
def test_a_failed_attempt_leaves_no_buffer_or_payload_in_a_reference_cycle(failure):
    async def main():
        async with FakeCluster(1) as cluster, AsyncClient(cluster["n1"].address) as client:
            await client.enqueue("q", b"x")
            with cyclic_garbage() as garbage:
                if failure in SCRIPTS:
                    cluster["n1"].script.extend(SCRIPTS[failure])
                else:
                    await cluster["n1"].stop()
                with suppress(RaftqError):
                    await client.enqueue("q", b"x")
                await asyncio.sleep(0)  # The callback that resumed this task refers to the error.
            return garbage

    assert not {"Unpacker", "Enqueue", "frame"}.intersection(run(main))
