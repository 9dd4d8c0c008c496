"""One live link per pair of nodes, over byte streams: framing, handshake and reconnection.

The node with the greater id dials. The other one dials too after a delay, because the first may not
know yet that it is a member. A peer's new connection supersedes the old one, which is closed and
never read again, because its late messages could be acks from a previous process. The frames of one
event-loop iteration share a write. A malformed frame closes its connection and changes nothing.
`keepalive.py` describes when a silent link is replaced.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from msgspec import structs
from tornado.iostream import StreamClosedError

from raftq.consensus.peers.keepalive import KeepaliveSchedule, LinkActivity
from raftq.consensus.peers.link_log import LinkLog
from raftq.consensus.peers.messages import (
    FRAME_HEADER,
    Keepalive,
    LinkMessage,
    NotMember,
    PeerHello,
    PeerMessage,
    decode_message,
    encode_frame,
    starts_reply,
)
from raftq.consensus.peers.network import (
    Network,
    Stream,
    clear_traceback,
    finish_handshake,
    read_while,
    write_out,
)
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.versions import PEER_PROTOCOL_VERSION

_log = logging.getLogger(__name__)

_DIAL_TIMEOUT_SECONDS = 1.0
"""For DNS and TCP. A slower lookup is ready at a later dial. TLS falls under the hello timeout."""
_DIAL_PAUSE_SECONDS = 0.1
_DIAL_PAUSE_MAX_SECONDS = 1.0
_FALLBACK_DIAL_SECONDS = 2.0
"""How long the node with the smaller id waits to be dialled."""
_HELLO_BYTES_MAX = 4 * limits.KIB
_PROGRESS_BYTES = 64 * limits.KIB
"""A leader that cannot deliver this much of a frame per election timeout is replaced."""
_DRAIN_SECONDS = 0.5
_TLS_RECORD_START = b"\x16\x03"
"""The first bytes of a TLS handshake, where a hello would have its length."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why a peer is rejected, and the message that it is sent before the connection closes."""

    reason: str
    """Empty if there is nothing for an operator to fix."""
    farewell: PeerMessage | None = None


class LinkReceiver(Protocol):
    """Receives link events on the event loop. A superseded link delivers nothing."""

    def hello_for(self, peer: str) -> PeerHello: ...

    def check_hello(self, hello: PeerHello) -> Rejection | None:
        """Return why the sender of this hello must be rejected, or None to accept it."""
        ...

    def on_rejected(self, peer: str) -> None:
        """Called when a peer closes the connection instead of answering this node's hello."""
        ...

    def on_link_up(self, peer: str, hello: PeerHello) -> None: ...
    def on_link_down(self, peer: str) -> None: ...
    def on_message(self, peer: str, message: PeerMessage) -> None: ...
    def on_messages(self) -> None:
        """Called after the last `on_message` of each read from a link."""
        ...

    def on_frame_progress(self, peer: str) -> None:
        """Called when a further part of a large, incomplete frame has arrived."""
        ...

    def on_congestion(self, peer: str, is_congested: bool) -> None:
        """Called when a peer's send buffer becomes too full, and when it has drained."""
        ...


class TcpLinks:
    """Connections to all other members, and from nodes that know a newer member list."""

    def __init__(
        self,
        node: str,
        listen: tuple[str, int],
        random: Random,
        network: Network,
        *,
        proven_node: Callable[[Stream], str] | None = None,
    ) -> None:
        self._node = node
        self._listen = listen
        self._random = random
        """Adds jitter to reconnects."""
        self._network = network
        self._proven_node = proven_node
        """Returns the authenticated node id of a new connection, or raises `InvalidRequest`. None
        if peers are not authenticated."""

        self._peers: dict[str, Sequence[tuple[str, int]]] = {}
        self._links: dict[str, _Link] = {}
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._ending: set[asyncio.Task[None]] = set()  # Cancelled dialers that have yet to finish.
        self._receiver: LinkReceiver | None = None
        self._link_log = LinkLog()
        self.keepalives = KeepaliveSchedule()
        self._is_corked = False  # Whether a caller will `flush`, so `send` need not schedule it.
        self._unflushed: list[_Link] = []

    @property
    def receiver(self) -> LinkReceiver:
        assert self._receiver is not None
        return self._receiver

    async def start(self, receiver: LinkReceiver) -> None:
        """Listen, and keep dialing the peers."""
        self._receiver = receiver
        host, port = self._listen
        self._network.listen(host, port, self._accept)
        for peer in self._peers:
            self._start_dialling(peer)

    def set_peers(self, peers: Mapping[str, Sequence[tuple[str, int]]]) -> None:
        """Keep links to these nodes, given the addresses to try, and close those to former
        peers."""
        before, self._peers = self._peers, dict(peers)
        for peer in [peer for peer in before if peer not in peers]:
            self.end(peer)
            dialler = self._dialers.pop(peer, None)
            if dialler is not None:
                dialler.cancel()
                self._ending.add(dialler)
                dialler.add_done_callback(self._ending.discard)
        if self._receiver is not None:
            for peer in [peer for peer in peers if peer not in before]:
                self._start_dialling(peer)

    def end(self, peer: str) -> None:
        """Flush and close the link to a node, if there is one."""
        link = self._links.get(peer)
        if link is not None:
            link.flush()  # This sends only what can be sent immediately.
            link.close()

    def _start_dialling(self, peer: str) -> None:
        dialler = asyncio.create_task(self._dial_forever(peer), name=f"dial {peer}")
        self._dialers[peer] = dialler

    async def stop(self) -> None:
        """Stop listening and dialing, and close the links after a brief drain."""
        self._network.stop_listening()
        diallers = [*self._dialers.values(), *self._ending]
        for dialler in diallers:
            dialler.cancel()
        await asyncio.gather(*diallers, return_exceptions=True)
        links = list(self._links.values())
        await asyncio.gather(*(link.drain() for link in links))
        for link in links:
            link.close()
        await asyncio.sleep(0)  # Let the readers of the closed connections finish.

    def send(self, peer: str, message: PeerMessage) -> bool:
        """Queue a message, or return False if there is no link. A link preserves order."""
        link = self._links.get(peer)
        if link is None:
            return False
        link.send(message)
        return True

    def cork(self) -> None:
        """Announce a `flush` in this callback, so that `send` need not schedule one."""
        self._is_corked = True

    def flush(self) -> None:
        """Write the queued messages now, instead of at the end of this event-loop iteration."""
        self._is_corked = False
        try:
            while self._unflushed:
                link = self._unflushed.pop(0)
                if link.is_congested:  # It would be sent as much again in this iteration.
                    asyncio.get_running_loop().call_soon(link.flush)
                else:
                    link.flush()
        finally:
            if self._unflushed:  # A link that failed must not strand the others.
                asyncio.get_running_loop().call_soon(self.flush)

    def schedule_flush(self, link: _Link) -> None:
        if not self._is_corked and not self._unflushed:
            asyncio.get_running_loop().call_soon(self.flush)
        self._unflushed.append(link)

    def check_liveness(self, now: float) -> None:
        """Send keepalives and close dead links, if that is due. Call it several times a second."""
        if self.keepalives.start_check(now):
            limit_seconds = self.keepalives.silence_limit_seconds(now)
            for link in list(self._links.values()):
                link.check_liveness(limit_seconds, self._link_log)

    def set_may_block(self, may_block: bool) -> None:
        """Announce at once that this node may block for a long time, or that it no longer may."""
        if may_block != self.keepalives.may_block:
            self.keepalives.may_block = may_block
            seconds = self.keepalives.silence_limit_seconds(asyncio.get_running_loop().time())
            for link in list(self._links.values()):
                link.send_keepalive(seconds)
                link.flush()

    def is_linked(self, peer: str) -> bool:
        return peer in self._links

    def is_reply_arriving(self, peer: str) -> bool:
        """Return whether a peer's reply to a forwarded call has partly arrived."""
        return peer in self._links and self._links[peer].is_reply_arriving

    def is_silent(self, peer: str) -> bool:
        """Return whether a peer has no link because it sends nothing, as a frozen process does."""
        return peer in self._link_log.silent_peers

    def rejections(self) -> Mapping[str, str]:
        """Return why the latest connection with each disconnected peer was rejected."""
        unlinked = self._peers.keys() - self._links.keys()
        return {peer: why for peer, why in self._link_log.rejections.items() if peer in unlinked}

    def reachable(self) -> Mapping[str, bool]:
        """Return for each peer, and each linked node, whether a link to it is up."""
        peers = dict.fromkeys(self._peers, False)
        return peers | dict.fromkeys(self._links, True)

    # ------------------------------------------------------------ connections

    async def _dial_forever(self, peer: str) -> None:
        pause = _DIAL_PAUSE_SECONDS
        attempts = 0
        failing_since: float | None = None
        while True:
            addresses = self._peers[peer]
            if peer > self._node:
                await asyncio.sleep(_FALLBACK_DIAL_SECONDS * (1 + self._random.random()))
                if peer in self._links:
                    failing_since = None
                    continue
            if not addresses:
                await asyncio.sleep(_DIAL_PAUSE_MAX_SECONDS)  # The peer has no known address.
                continue
            address = addresses[attempts % len(addresses)]
            attempts += 1
            try:
                async with asyncio.timeout(_DIAL_TIMEOUT_SECONDS):
                    stream = await self._network.dial(*address)
                failing_since = None
                if await self.run(stream, peer):
                    pause = _DIAL_PAUSE_SECONDS
            except (OSError, StreamClosedError, TimeoutError) as error:
                failing_since = failing_since or asyncio.get_running_loop().time()
                self._link_log.unreachable(peer, address, error, failing_since)
                pause = min(2 * pause, _DIAL_PAUSE_MAX_SECONDS)
            except Exception:  # For example, a transient MemoryError. The dialer must survive.
                _log.exception("link_failed", extra={"peer": peer})
                pause = _DIAL_PAUSE_MAX_SECONDS
            await asyncio.sleep(pause * (0.5 + self._random.random()))

    async def _accept(self, stream: Stream) -> None:
        await self.run(stream, None)

    async def run(self, stream: Stream, dialled: str | None) -> bool:
        """Exchange hellos and read until the connection closes. Return whether it became a link.

        `dialled` is the peer that this node dialed, or None for an accepted connection.
        """
        stream.set_nodelay(True)
        try:
            async with asyncio.timeout(limits.HELLO_TIMEOUT_MS / 1_000):
                hello = await self._exchange_hello(stream, dialled)
        except (InvalidRequest, StreamClosedError, OSError) as error:
            self._link_log.rejected(dialled or "unknown", error)
            stream.close()
            return False
        except asyncio.CancelledError:
            stream.close()
            raise
        link = _Link(hello, stream, self)
        self._link_log.linked(link.peer)
        self._supersede(link)
        self.receiver.on_link_up(hello.sender, hello)
        try:
            await link.read_forever()
        except InvalidRequest as error:
            self._link_log.rejected(hello.sender, error)
        except StreamClosedError:
            pass
        finally:
            self._drop(link)
            clear_traceback(stream)
        return True

    async def _exchange_hello(self, stream: Stream, dialled: str | None) -> PeerHello:
        if dialled is not None:
            await finish_handshake(stream)
            self._require_proof(stream, dialled)
            await write_out(stream, self._hello_frame(dialled))
        try:
            header = await stream.read_bytes(FRAME_HEADER.size)
        except StreamClosedError as error:
            if dialled is not None and error.real_error is None:
                self.receiver.on_rejected(dialled)
            raise
        (size,) = FRAME_HEADER.unpack(header)
        if size > _HELLO_BYTES_MAX:
            if header.startswith(_TLS_RECORD_START):
                raise InvalidRequest("it speaks TLS, and this node has no peer_tls_ settings")
            raise InvalidRequest(f"a hello of {size} bytes is too large: this is not a raftq peer")
        hello = decode_message(await stream.read_bytes(size))
        if isinstance(hello, NotMember) and dialled is not None:
            self.receiver.on_message(dialled, hello)
            raise InvalidRequest(f"{dialled} does not know this node as a member")
        if not isinstance(hello, PeerHello):
            raise InvalidRequest("the first message was not a hello")
        if dialled is None:
            self._require_proof(stream, hello.sender)
        self._check(hello, dialled)
        rejection = self.receiver.check_hello(hello)
        if rejection is None and dialled is None:
            await write_out(stream, self._hello_frame(hello.sender))
            # It may have been removed during the write.
            rejection = self.receiver.check_hello(hello)
        if rejection is not None:
            if rejection.farewell is not None and dialled is None:
                await write_out(stream, bytes(encode_frame(rejection.farewell)))
            raise InvalidRequest(rejection.reason)
        return hello

    def _hello_frame(self, peer: str) -> bytes:
        seconds = self.keepalives.silence_limit_seconds(asyncio.get_running_loop().time())
        hello = structs.replace(self.receiver.hello_for(peer), silence_limit_seconds=seconds)
        return bytes(encode_frame(hello))

    def _require_proof(self, stream: Stream, node: str) -> None:
        """Reject a connection whose certificate belongs to a different node."""
        proven = node if self._proven_node is None else self._proven_node(stream)
        if proven != node:
            raise InvalidRequest(f"it should be {node}, and its certificate is that of {proven}")

    def _check(self, hello: PeerHello, dialled: str | None) -> None:
        if hello.version != PEER_PROTOCOL_VERSION:
            raise InvalidRequest(
                f"{hello.sender} speaks peer protocol {hello.version}, this node "
                f"{PEER_PROTOCOL_VERSION}"
            )
        if hello.receiver != self._node or hello.sender == self._node:
            raise InvalidRequest(
                f"{hello.sender} looks for {hello.receiver}; this is {self._node}: check the "
                "cluster setting of both"
            )
        if dialled is not None and hello.sender != dialled:
            raise InvalidRequest(f"{hello.sender} answers at the address of {dialled}")

    def _supersede(self, link: _Link) -> None:
        old = self._links.pop(link.peer, None)
        if old is not None:
            old.close()
            self.receiver.on_link_down(link.peer)
        self._links[link.peer] = link

    def _drop(self, link: _Link) -> None:
        link.close()
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            self.receiver.on_link_down(link.peer)

    def is_current(self, link: _Link) -> bool:
        return self._links.get(link.peer) is link


class _Link:
    """One established connection to a peer."""

    def __init__(self, hello: PeerHello, stream: Stream, links: TcpLinks) -> None:
        self.peer = hello.sender
        self._activity = LinkActivity(hello.silence_limit_seconds)
        self._stream = stream
        self._links = links
        self._receiver = links.receiver
        self._outbox: list[bytearray] = []
        self._buffer = bytearray()
        self._unsent_bytes = 0
        self.is_congested = False

    @property
    def is_reply_arriving(self) -> bool:
        # Without keepalives, nothing would end the wait for a reply that has stopped moving.
        return bool(self._activity.peer_limit_seconds) and starts_reply(self._buffer)

    def check_liveness(self, own_limit_seconds: int, log: LinkLog) -> None:
        activity = self._activity
        if not activity.peer_limit_seconds:
            return
        activity.silent_checks += 1
        has_sent, activity.has_sent = activity.has_sent, False
        if activity.is_dead:
            log.silent(self.peer, activity.peer_limit_seconds)
            self.close()
        elif not has_sent or activity.announced_limit_seconds != own_limit_seconds:
            self.send_keepalive(own_limit_seconds)

    def send_keepalive(self, own_limit_seconds: int) -> None:
        if self._activity.peer_limit_seconds:
            self._activity.announced_limit_seconds = own_limit_seconds
            self.send(Keepalive(own_limit_seconds))

    def send(self, message: LinkMessage) -> None:
        """Queue a frame for the write at the end of this event-loop iteration."""
        if not self._outbox:
            self._links.schedule_flush(self)
            self._activity.has_sent = True
        frame = encode_frame(message)
        self._outbox.append(frame)
        self._unsent_bytes += len(frame)
        if self._unsent_bytes > limits.PEER_BUFFER_BYTES_MAX:
            self._report_congestion()

    def flush(self) -> None:
        outbox, self._outbox = self._outbox, []
        if not outbox or self._stream.closed():
            return
        try:
            data = b"".join(outbox)
            written = self._stream.write(data)
        except StreamClosedError:
            return
        except BaseException:
            self.close()  # Frames were lost, so only a new link is safe.
            raise
        size = len(data)
        if written.done():
            self._on_written(size)
        else:
            written.add_done_callback(lambda _: self._on_written(size))

    def _on_written(self, size: int) -> None:
        self._unsent_bytes -= size
        if self.is_congested:
            self._report_congestion()

    def _report_congestion(self) -> None:
        bound = limits.PEER_BUFFER_BYTES_MAX
        congested = self._unsent_bytes > (bound // 2 if self.is_congested else bound)
        if congested != self.is_congested and self._links.is_current(self):
            self.is_congested = congested
            self._receiver.on_congestion(self.peer, congested)

    async def read_forever(self) -> None:
        """Deliver messages until the connection closes or is superseded.

        Raises:
            StreamClosedError: The connection closed.
            InvalidRequest: The peer sent a malformed frame.
        """
        await read_while(self._stream, self._take)

    def _take(self, data: bytes) -> bool:
        self._activity.silent_checks = 0
        links = self._links
        links.cork()
        try:
            self._deliver(data)
        finally:
            links.flush()
            self._receiver.on_messages()
        return links.is_current(self)

    def _deliver(self, data: bytes) -> None:
        buffer, offset = self._buffer, 0
        buffer += data
        while len(buffer) - offset >= FRAME_HEADER.size:
            (size,) = FRAME_HEADER.unpack_from(buffer, offset)
            if size > limits.PEER_FRAME_BYTES_MAX:
                raise InvalidRequest(f"a frame of {size} bytes is over the limit")
            end = offset + FRAME_HEADER.size + size
            if len(buffer) < end:
                break
            # A copy, because forwarded calls keep a reference to the frame they came in.
            message = decode_message(bytes(memoryview(buffer)[offset + FRAME_HEADER.size : end]))
            offset = end
            if isinstance(message, Keepalive):
                self._activity.peer_limit_seconds = message.silence_limit_seconds
            elif self._links.is_current(self):
                self._receiver.on_message(self.peer, message)
        del buffer[:offset]
        earlier_bytes = max(len(buffer) - len(data), 0)
        has_progressed = len(buffer) // _PROGRESS_BYTES > earlier_bytes // _PROGRESS_BYTES
        if has_progressed and self._links.is_current(self):
            self._receiver.on_frame_progress(self.peer)

    async def drain(self) -> None:
        """Wait briefly for the queued frames to be sent."""
        self.flush()
        with contextlib.suppress(StreamClosedError, TimeoutError):
            async with asyncio.timeout(_DRAIN_SECONDS):
                await write_out(self._stream, b"")

    def close(self) -> None:
        self._stream.close()
