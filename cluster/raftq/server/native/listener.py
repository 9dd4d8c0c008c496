"""The listener for the native protocol, which docs/development/native-protocol.md specifies.

It tracks the open connections and broadcasts notifications. `connection` serves each client.
"""

import asyncio
from collections import Counter

from raftq.consensus.contract import Replica
from raftq.consensus.peers.network import Stream, clear_traceback, direct
from raftq.protocol import limits
from raftq.server.closing import close_with_message
from raftq.server.native.connection import (
    NativeConnection,
    NativeContext,
    encode_error,
)
from raftq.server.tornado_internals import DrainingTcpServer


class NativeServer(DrainingTcpServer):
    """Accepts native connections."""

    def __init__(self, context: NativeContext) -> None:
        super().__init__(max_buffer_size=2 * limits.REQUEST_BYTES_MAX)
        self._context = context
        self.connections: dict[NativeConnection, None] = {}
        self._per_address: Counter[str] = Counter()
        self._member_addresses: dict[str, str | None] = {}
        context.service.notify_clients = self.notify_all
        if context.authenticator.tokens is not None:
            context.authenticator.tokens.on_change.append(self._end_revoked)

    async def handle_stream(self, stream: Stream, address: tuple[str, int]) -> None:
        host, memory = address[0], self._context.service.client_memory
        if error := memory.add_connection(host, self._per_address):
            self._context.authenticator.log_rejection("native", error.message, host)
            await close_with_message(stream, encode_error(error))
            return
        connection = NativeConnection(direct(stream), host, self._context)
        self.connections[connection] = None
        try:
            await connection.serve()
        finally:
            del self.connections[connection]
            clear_traceback(stream)
            memory.remove_connection(host, self._per_address)

    def _end_revoked(self) -> None:
        for connection in list(self.connections):
            connection.end_if_revoked()

    def notify_all(self, method: str, *params: object) -> None:
        for connection in self.connections:
            connection.notify(method, list(params))

    def notify_new_members(self, replica: Replica) -> None:
        """Send clients the addresses that are new since the previous call."""
        previous, metadata = self._member_addresses, replica.member_metadata()
        members = sorted(replica.view().reachable)
        self._member_addresses = {node: metadata.get(node, {}).get("native") for node in members}
        for node, address in self._member_addresses.items():
            if address and address != previous.get(node):
                self.notify_all("member", node, address)

    @property
    def calls_running(self) -> int:
        return sum(len(connection.running) for connection in self.connections)

    async def close_connections(self) -> None:
        await asyncio.gather(*(connection.close() for connection in list(self.connections)))
