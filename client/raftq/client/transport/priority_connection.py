"""A second connection to a node, on which calls that prevent an expiry overtake bulk data.

TCP delivers in order, so on a slow link a lease could expire while its extension waits behind
large results. The second connection is opened only when such a call finds the main one backlogged.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.client.transport.attempt_timeout import AttemptTimeouts
from raftq.client.transport.connection import ATTEMPT_SECONDS, Connection
from raftq.protocol.calls import AnnounceWorker
from raftq.protocol.commands import Extend
from raftq.protocol.errors import RaftqError
from raftq.protocol.replies import HelloReply

PRIORITY_CALLS: Final = frozenset({Extend, AnnounceWorker})
_IDLE_SECONDS_MAX: Final = 5.0
"""A NAT gateway may have dropped an idle connection, and a short lease cannot wait to find out."""


class PriorityConnection:
    """Opens the second connection on demand, and again after it was lost.

    Args:
        connect: Connects to the address of `main`, with a timeout for each step.
    """

    def __init__(
        self,
        main: Connection,
        *,
        connect: Callable[[float], Awaitable[tuple[Connection, HelloReply]]],
        new_timeouts: Callable[[Connection], AttemptTimeouts],
    ) -> None:
        self.main = main
        self.connect = connect
        self.new_timeouts = new_timeouts
        self.opening: asyncio.Task[None] | None = None
        self._opened: tuple[Connection, AttemptTimeouts] | None = None

    async def get(self, wait_seconds: float) -> tuple[Connection, AttemptTimeouts] | None:
        """Return the connection, or None if the call must use the main one after all."""
        if self._opened is not None:
            connection, _ = self._opened
            idle_seconds = asyncio.get_running_loop().time() - connection.last_received_at
            if connection.is_lost or idle_seconds > _IDLE_SECONDS_MAX:
                connection.close()
                self._opened = None
        if self._opened is None:
            if self.opening is None or self.opening.done():
                self.opening = asyncio.create_task(self._open())
            await asyncio.wait([self.opening], timeout=wait_seconds)
        return self._opened

    async def _open(self) -> None:
        try:
            connection, hello = await self.connect(ATTEMPT_SECONDS + self.main.stall_seconds)
        except RaftqError:  # For example, the node has reached its limit of connections.
            return
        if hello.leader is None:  # A load balancer may have chosen a node that is cut off.
            connection.close()
            return
        connection.shares_link_with = self.main
        self._opened = connection, self.new_timeouts(connection)

    def close(self) -> None:
        if self.opening is not None:
            self.opening.cancel()
        if self._opened is not None:
            self._opened[0].close()
