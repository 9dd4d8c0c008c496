"""Links survive transient failures, such as a MemoryError or a bug in a callback."""

import asyncio
from collections.abc import Callable
from random import Random

import pytest
from tests.support.asyncs import until
from tests.support.real_nodes.replicas import free_ports

from raftq.consensus.peers.messages import PeerHello, PeerMessage, TimeoutNow
from raftq.consensus.peers.network import Stream, TornadoNetwork
from raftq.consensus.peers.tcp_links import Rejection, TcpLinks
from raftq.protocol.versions import PEER_PROTOCOL_VERSION


class Receiver:
    def __init__(self, node: str) -> None:
        self._node = node
        self.received: list[PeerMessage] = []

    def hello_for(self, peer: str) -> PeerHello:
        return PeerHello(PEER_PROTOCOL_VERSION, self._node, peer, "c1", "boot", {})

    def check_hello(self, hello: PeerHello) -> Rejection | None:
        return None

    def on_rejected(self, peer: str) -> None: ...

    def on_link_up(self, peer: str, hello: PeerHello) -> None: ...
    def on_link_down(self, peer: str) -> None: ...
    def on_congestion(self, peer: str, is_congested: bool) -> None: ...

    def on_messages(self) -> None: ...

    def on_message(self, peer: str, message: PeerMessage) -> None:
        self.received.append(message)


class ForgetfulNetwork(TornadoNetwork):
    """A network whose first calls raise MemoryError."""

    def __init__(self, failures: int) -> None:
        super().__init__()
        self.failures = failures

    async def dial(self, host: str, port: int) -> Stream:
        if self.failures:
            self.failures -= 1
            raise MemoryError
        return await super().dial(host, port)


async def linked(body: Callable[[TcpLinks, Receiver], None], failures: int = 0) -> None:
    """Link n1 and n2, let a body do something with n2's side, and wait for n2's next message."""
    ports = free_ports(2)
    addresses = {f"n{n}": ("127.0.0.1", port) for n, port in enumerate(ports, 1)}
    receivers = {node: Receiver(node) for node in addresses}
    links = {
        node: TcpLinks(
            node,
            address,
            Random(1),
            ForgetfulNetwork(failures if node == "n2" else 0),
        )
        for node, address in addresses.items()
    }
    for node in links:
        links[node].set_peers({peer: [at] for peer, at in addresses.items() if peer != node})
    try:
        for node, each in links.items():
            await each.start(receivers[node])
        await until(
            lambda: all(each.reachable()[p] for each in links.values() for p in each.reachable())
        )
        body(links["n2"], receivers["n1"])

        def is_received() -> bool:
            links["n2"].send("n1", TimeoutNow(7))
            return TimeoutNow(7) in receivers["n1"].received

        await until(is_received)
    finally:
        for each in links.values():
            await each.stop()


def test_link_reconnects_after_a_failed_write(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(links: TcpLinks, _: Receiver) -> None:
        link = links._links["n1"]

        def fail(_data: bytes) -> None:
            raise MemoryError

        monkeypatch.setattr(link._stream, "write", fail)
        links.send("n1", TimeoutNow(6))

    asyncio.run(linked(fail_once))


def test_peer_reconnects_after_failed_dial() -> None:
    asyncio.run(linked(lambda _links, _receiver: None, failures=1))
