"""TCP proxies between clients and nodes, which can partition one worker from the cluster."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from raftq.selftest.chaos.workers.worker import has_connection

_BYTES: Final = 65_536


class Proxies:
    """An async context manager that runs one proxy for each node port.

    The bytes of a partitioned worker are held back, as TCP retransmission would do.
    """

    def __init__(self, nodes: Sequence[int]) -> None:
        self._nodes = nodes
        self._servers: list[asyncio.Server] = []
        self._running: set[asyncio.Task[None]] = set()
        self._cut_off: Path | None = None
        self._healed = asyncio.Event()

    async def __aenter__(self) -> Proxies:
        for node in self._nodes:
            serve = partial(self._accept, node)
            self._servers.append(await asyncio.start_server(serve, "127.0.0.1", 0))
        return self

    async def __aexit__(self, *_: object) -> None:
        for server in self._servers:
            server.close()
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    @property
    def ports(self) -> list[int]:
        return [server.sockets[0].getsockname()[1] for server in self._servers]

    def cut(self, worker: Path) -> None:
        self._cut_off = worker
        self._healed.clear()

    def heal(self) -> None:
        self._cut_off = None
        self._healed.set()

    async def _accept(
        self, node: int, client: asyncio.StreamReader, to_client: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        # asyncio would log the cancellation at shutdown.
        with suppress(asyncio.CancelledError):
            await self._serve(node, client, to_client)
        self._running.discard(task)
        to_client.transport.abort()

    async def _serve(
        self, node: int, client: asyncio.StreamReader, to_client: asyncio.StreamWriter
    ) -> None:
        port: int = to_client.get_extra_info("peername")[1]
        await self._wait_until_open(port)
        try:
            from_node, to_node = await asyncio.open_connection("127.0.0.1", node)
        except OSError:
            return
        copies = [
            asyncio.create_task(self._copy(port, client, to_node)),
            asyncio.create_task(self._copy(port, from_node, to_client)),
        ]
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for copy in copies:
                copy.cancel()
            await asyncio.gather(*copies, return_exceptions=True)
            to_node.transport.abort()

    async def _copy(
        self, port: int, source: asyncio.StreamReader, target: asyncio.StreamWriter
    ) -> None:
        with suppress(ConnectionError):
            while data := await source.read(_BYTES):
                await self._wait_until_open(port)
                target.write(data)
                await target.drain()

    async def _wait_until_open(self, port: int) -> None:
        """Wait while the client with this source port is partitioned."""
        while self._cut_off is not None and has_connection(self._cut_off, port):
            await self._healed.wait()
