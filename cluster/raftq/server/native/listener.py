"""MessagePack-RPC over TCP, as docs/reference/native-protocol.md describes it byte by byte.

Who is connected, and what is told to all of them; what one client says and hears is in
`native_connection`.
"""

import asyncio
from collections import Counter
from collections.abc import Callable

from raftq.consensus.contract import ReplicaView
from raftq.consensus.peers.network import Stream, direct
from raftq.protocol import limits
from raftq.protocol.replies import HelloReply
from raftq.server.authentication import Authenticator
from raftq.server.metrics import Metrics
from raftq.server.native.connection import (
    NativeConnection,
    NativeContext,
    NativeTimeouts,
    refusal_of_stream,
)
from raftq.server.service import Service
from raftq.server.tcp_server import PoliteServer, send_away, too_many_connections


class NativeServer(PoliteServer):
    """Accepts clients.

    Args:
        service: Executes their calls.
        greet: Returns the answer to a hello.
        metrics: Counts calls.
        authenticator: Lets clients in.
        timeouts: Of silent clients.
    """

    def __init__(
        self,
        service: Service,
        greet: Callable[[], HelloReply],
        metrics: Metrics,
        authenticator: Authenticator,
        timeouts: NativeTimeouts | None = None,
    ) -> None:
        super().__init__(max_buffer_size=2 * limits.REQUEST_BYTES_MAX)
        self.authenticator = authenticator
        self._context = NativeContext(
            service, greet, metrics, authenticator, timeouts or NativeTimeouts()
        )
        self.connections: dict[NativeConnection, None] = {}
        self._per_address: Counter[str] = Counter()
        service.on_leader.append(self._tell_leader)
        if authenticator.tokens is not None:
            authenticator.tokens.on_change.append(self._end_revoked)

    async def handle_stream(self, stream: Stream, address: tuple[str, int]) -> None:
        """Serve one connection to its end."""
        host = address[0]
        if self._per_address[host] >= limits.CONNECTIONS_PER_ADDRESS_MAX:
            error = too_many_connections(host)
            self.authenticator.log_refusal("native", error.message, host)
            await send_away(stream, refusal_of_stream(error))
            return
        self._per_address[host] += 1
        connection = NativeConnection(direct(stream), host, self._context)
        self.connections[connection] = None
        try:
            await connection.serve()
        finally:
            del self.connections[connection]
            self._per_address[host] -= 1
            if not self._per_address[host]:
                del self._per_address[host]

    def _end_revoked(self) -> None:
        """Close the connections of clients whose token does not count any more."""
        for connection in list(self.connections):
            connection.end_if_revoked()

    def _tell_leader(self, view: ReplicaView) -> None:
        for connection in self.connections:
            connection.notify("leader", [view.leader, view.term])

    def tell_shutting_down(self) -> None:
        """Ask every client to send its next calls elsewhere."""
        for connection in self.connections:
            connection.notify("shutting_down", [])

    @property
    def calls_running(self) -> int:
        """Calls that are not answered yet."""
        return sum(len(connection.running) for connection in self.connections)

    async def close_connections(self) -> None:
        """Close every connection; what was answered has left."""
        await asyncio.gather(*(connection.close() for connection in list(self.connections)))
