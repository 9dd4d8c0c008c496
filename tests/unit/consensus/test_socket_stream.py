"""The stream of connections without TLS."""

import asyncio
import os
import socket
from contextlib import closing, contextmanager

import pytest
from tests.support.asyncs import asynchronous
from tornado.iostream import StreamClosedError

from raftq.consensus.peers.socket_stream import SocketStream


@contextmanager
def pair():
    one, other = map(SocketStream, socket.socketpair())
    with closing(one), closing(other):
        yield one, other


@asynchronous
async def test_large_write_arrives_whole_and_in_order():
    large = os.urandom(2_000_000)
    with pair() as (one, other):
        writes = [one.write(each) for each in (b"ab", large)]
        assert await other.read_bytes(100_002) == b"ab" + large[:100_000]
        writes += [one.write(b"z"), one.write(b"")]
        assert [each.done() for each in writes] == [True, False, False, False]
        assert await other.read_bytes(1_900_001) == large[100_000:] + b"z"
        await asyncio.gather(*writes)
        assert one.write(b"x").done()


@asynchronous
async def test_a_reader_that_stops_fails_or_is_cancelled_leaves_the_rest_unread():
    with pair() as (one, other):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(other.read_bytes(1), 0.01)
        one.write(b"12x45")
        await other.read_while(lambda data: data != b"2", 1)
        with pytest.raises(ValueError, match="x"):
            await other.read_while(int, 1)
        assert await other.read_bytes(9, partial=True) == b"45"


@pytest.mark.parametrize("closer", [0, 1])
@asynchronous
async def test_closing_either_side_fails_all_pending_operations(closer):
    with pair() as streams:
        one = streams[0]
        waiting = [one.write(bytes(2_000_000)), asyncio.create_task(one.read_bytes(1))]
        await asyncio.sleep(0)
        streams[closer].close()
        for each in (*waiting, one.read_bytes(1)):
            with pytest.raises(StreamClosedError):
                await each
        with pytest.raises(StreamClosedError):
            one.write(b"x")
