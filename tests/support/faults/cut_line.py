"""A proxy that breaks the connection instead of forwarding a response, so the outcome is
unknown."""

import asyncio
from types import TracebackType
from typing import Final, cast

from raftq.protocol.wire import codec

_FIRST_CALL_ID: Final = 2
"""The first request is the hello."""


class CutLine:
    """Forwards everything except responses to calls. Use it in `async with`."""

    def __init__(self, node: str) -> None:
        self._host, _, port = node.rpartition(":")
        self._port = int(port)
        self._server: asyncio.Server | None = None
        self._running: set[asyncio.Task[None]] = set()
        self.cuts = 0

    async def __aenter__(self) -> "CutLine":
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._server is not None
        self._server.close()
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    @property
    def address(self) -> str:
        assert self._server is not None
        host, port = self._server.sockets[0].getsockname()
        return f"{host}:{port}"

    async def _serve(self, client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        node, to_node = await asyncio.open_connection(self._host, self._port)
        asking = asyncio.create_task(_copy(client, to_node))
        try:
            await self._answer(node, to_client)
        finally:
            asking.cancel()
            to_node.transport.abort()
            to_client.transport.abort()
            self._running.discard(task)

    async def _answer(self, node: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        unpacker = codec.new_reply_unpacker()
        while data := await node.read(65_536):
            unpacker.feed(data)
            for message in cast("list[list[int]]", unpacker):
                if message[0] == 1 and message[1] >= _FIRST_CALL_ID:
                    self.cuts += 1
                    return
            to_client.write(data)


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    while data := await source.read(65_536):
        target.write(data)
