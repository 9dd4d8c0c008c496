"""The simulated network: TCP-like connections between processes, and their failures.

The fault model is:

- Each direction of a connection delivers bytes **in order**, in pieces of at most `_PIECE_BYTES`
  with random delays. A link (one direction between two hosts) can be slow.
- A **throttled** link limits the bytes per second of each of its connections.
- A **silenced** connection accepts writes, but never delivers anything again, not even a close or
  a reset. Healing does not revive it, and new connections work. The kernel's keepalive is not
  simulated, so this stands for both a firewall that drops packets and a proxy that swallows them.
- A **partition** blocks links in one or both directions. As with TCP retransmission, bytes arrive
  in order after it heals. Connection attempts get no response until then.
- A **broken** connection loses a random suffix of the bytes in flight in each direction. The ends
  may notice at different times, so one can reconnect while the **old connection still delivers** to
  the other.
- A **killed** process closes its connections. Its last bytes arrive, followed by end of stream.
- A host that **loses power** sends nothing. Its peers keep a half-open connection, which is reset
  when they send on it after the host is back.
- Within a connection, bytes are never corrupted, duplicated or reordered.
- A write completes when at most `SEND_BUFFER_BYTES` are in flight.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from tornado.iostream import StreamClosedError

from raftq.consensus.peers.network import Serve, Stream
from raftq.selftest.simulation.environment.event_loop import SimProcess, World
from raftq.selftest.simulation.environment.goals import Goal

SEND_BUFFER_BYTES: Final = 256 * 1024

_PIECE_BYTES: Final = 2_048

_RETRY_SECONDS: Final = 0.3
"""The interval between connection attempts over a blocked link (SYN retransmission)."""


class ConnectionEnd:
    """One end of a connection; `peer` is the other."""

    def __init__(self, network: SimNetwork, process: SimProcess, host: str, port: int) -> None:
        self.network = network
        self.process = process
        self.host = host
        self.port = port
        """The port that was dialed, which is the same for both ends."""
        self.peer: ConnectionEnd = self
        self.receiver: SimStream | SimTransport | None = None
        """Its `on_data` and `on_end` run on the event loop of this end's process."""
        self.is_closed = False
        self.is_lost = False
        """Whether its host lost the connection without notifying the peer."""
        self.is_held = False
        """Whether delivery is suspended regardless of the link. See `SimNetwork.give_up`."""
        self.is_silenced = False
        self.swallowed_bytes = 0
        """How much this end has sent since it was silenced."""
        self.in_flight_bytes = 0
        self._in_flight: deque[tuple[float, bytes | None]] = deque()
        self._last_at = 0.0
        self._senders: deque[asyncio.Future[None]] = deque()
        """The peer's writes that are waiting for buffer space."""

    def send(self, data: bytes) -> asyncio.Future[None]:
        """Send bytes, and return a future that completes when the buffer accepts them."""
        taken: asyncio.Future[None] = self.process.create_future()
        peer = self.peer
        if self.is_closed or not self.process.is_alive:
            taken.set_result(None)
        elif self.is_silenced:
            self.network.world.reach(Goal.DEAD_CONNECTION)
            self.swallowed_bytes += len(data)
            taken.set_result(None)
        elif peer.is_lost:
            self.network.reset_later(self)
        else:
            for start in range(0, len(data), _PIECE_BYTES):
                peer.carry(data[start : start + _PIECE_BYTES])
            if peer.in_flight_bytes <= SEND_BUFFER_BYTES:
                taken.set_result(None)
            else:
                peer._senders.append(taken)
        return taken

    def close(self) -> None:
        """Close the connection. Bytes that were already sent still arrive."""
        if not self.is_closed:
            self.is_closed = True
            self._in_flight.clear()
            if not self.peer.is_lost:
                self.peer.carry(None)
            self.network.remove(self)

    def carry(self, data: bytes | None) -> None:
        """Schedule the delivery of a piece to this end, or of end of stream if it is None."""
        network = self.network
        if self.is_closed or self.is_silenced:
            return
        sent_at = network.world.now + self.peer.process.spent  # The sender may have been blocked.
        when = max(self._last_at, sent_at + network.delay(self.peer.host, self.host))
        if data and (bytes_per_second := network.bandwidth.get((self.peer.host, self.host))):
            when += len(data) / bytes_per_second
        self._last_at = when
        self._in_flight.append((when, data))
        self.in_flight_bytes += 0 if data is None else len(data)
        network.world.at(when, self.arrive)

    def arrive(self) -> None:
        """Deliver the pieces that are due, unless the link is blocked."""
        network, queue = self.network, self._in_flight
        if not queue or self.is_held or network.is_blocked(self.peer.host, self.host):
            return
        now = network.world.now
        while queue and queue[0][0] <= now:
            data = queue.popleft()[1]
            if data is None:
                self.break_now()
                return
            self.in_flight_bytes -= len(data)
            if not self.is_closed and self.receiver is not None:
                self.process.call_soon(self.receiver.on_data, data)
        while self._senders and self.in_flight_bytes <= SEND_BUFFER_BYTES:
            self.peer.process.call_soon(_complete_write, self._senders.popleft())

    def break_now(self) -> None:
        """Notify this end's process that the connection is closed."""
        if not self.is_closed:
            self.is_closed = True
            self._in_flight.clear()
            self.network.remove(self)
            if self.receiver is not None:
                self.process.call_soon(self.receiver.on_end)

    def silence(self) -> None:
        self.is_silenced = True
        self._in_flight.clear()
        self.in_flight_bytes = 0

    def lose_suffix(self) -> None:
        kept = self.network.random.randint(0, len(self._in_flight))
        while len(self._in_flight) > kept:
            data = self._in_flight.pop()[1]
            self.in_flight_bytes -= 0 if data is None else len(data)

    def delay_all(self, seconds: float) -> None:
        shifted = [(when + seconds, data) for when, data in self._in_flight]
        self._in_flight = deque(shifted)
        for when, _ in shifted:
            self.network.world.at(when, self.arrive)
        self._last_at = max(self._last_at, self.network.world.now) + seconds


def _complete_write(sender: asyncio.Future[None]) -> None:
    if not sender.done():
        sender.set_result(None)


class SimStream:
    """Presents a connection to a node, in place of Tornado's `IOStream`."""

    def __init__(self, end: ConnectionEnd) -> None:
        self._end = end
        end.receiver = self
        self._buffer = bytearray()
        self._reading: tuple[asyncio.Future[bytes], int, bool] | None = None
        self._is_ended = False

    def set_nodelay(self, value: bool) -> None:
        """Do nothing, because Nagle's algorithm is not simulated."""

    def read_bytes(self, num_bytes: int, partial: bool = False) -> asyncio.Future[bytes]:
        future: asyncio.Future[bytes] = self._end.process.create_future()
        assert self._reading is None or self._reading[0].done(), "one read at a time"
        self._reading = (future, num_bytes, partial)
        self._complete_read()
        return future

    def write(self, data: bytes) -> asyncio.Future[None]:
        if self.closed():
            raise StreamClosedError
        return self._end.send(bytes(data))

    def close(self) -> None:
        self._end.close()
        self.on_end()

    def closed(self) -> bool:
        return self._is_ended or self._end.is_closed

    def on_data(self, data: bytes) -> None:
        self._buffer += data
        self._complete_read()

    def on_end(self) -> None:
        self._is_ended = True
        self._complete_read()

    def _complete_read(self) -> None:
        if self._reading is None or self._reading[0].done():
            return
        future, size, partial = self._reading
        if len(self._buffer) >= size or (partial and self._buffer):
            data = bytes(self._buffer[:size])
            del self._buffer[:size]
            self._reading = None
            future.set_result(data)
        elif self._is_ended:
            self._reading = None
            future.set_exception(StreamClosedError())


class SimTransport(asyncio.Transport):
    """Presents a connection to a client, in place of asyncio's transport."""

    def __init__(self, end: ConnectionEnd, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._end = end
        end.receiver = self
        self._protocol = protocol
        self._is_closed = False

    def write(self, data: Any) -> None:
        if not self._is_closed:
            self._end.send(bytes(data))

    def abort(self) -> None:
        self._end.close()
        if not self._is_closed:
            self._is_closed = True
            self._end.process.call_soon(self._protocol.connection_lost, None)

    def close(self) -> None:
        self.abort()

    def is_closing(self) -> bool:
        return self._is_closed

    def on_data(self, data: bytes) -> None:
        if not self._is_closed:
            self._protocol.data_received(data)

    def on_end(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._protocol.connection_lost(None)


class SimNetwork:
    """All connections of a world. `delay_seconds` is the mean delay of one piece."""

    def __init__(self, world: World, delay_seconds: float = 0.0004) -> None:
        self.world = world
        self.random = world.rng("network")
        self.delay_seconds = delay_seconds
        self.hosts_up: set[str] = set()
        self.slow: dict[tuple[str, str], float] = {}
        """The extra delay of each slow link, in seconds."""
        self.bandwidth: dict[tuple[str, str], float] = {}
        """The bytes per second of each connection on a throttled link."""
        self._blocked: set[tuple[str, str]] = set()
        self._ends: dict[ConnectionEnd, None] = {}
        self._listeners: dict[tuple[str, int], tuple[SimProcess, Callable[[SimStream], None]]] = {}

    @property
    def ends(self) -> list[ConnectionEnd]:
        """The ends that are open, oldest first."""
        return list(self._ends)

    def delay(self, source: str, target: str) -> float:
        mean = self.delay_seconds
        return mean / 4 + self.random.expovariate(1 / mean) + self.slow.get((source, target), 0.0)

    def is_blocked(self, source: str, target: str) -> bool:
        return (source, target) in self._blocked

    def block(self, source: str, target: str) -> None:
        self.world.reach(Goal.FAULT)
        self._blocked.add((source, target))

    def unblock(self, source: str, target: str) -> None:
        self._blocked.discard((source, target))
        for end in list(self._ends):
            if (end.peer.host, end.host) == (source, target):
                end.arrive()

    def throttle(self, first: str, second: str, bytes_per_second: float) -> None:
        self.world.reach(Goal.FAULT)
        self.bandwidth[first, second] = self.bandwidth[second, first] = bytes_per_second

    def silence(self, end: ConnectionEnd) -> None:
        """Make a connection carry nothing in either direction, for ever."""
        self.world.reach(Goal.FAULT)
        end.silence()
        end.peer.silence()

    def heal(self) -> None:
        self._blocked.clear()
        self.slow.clear()
        self.bandwidth.clear()
        self.release()
        for end in list(self._ends):
            end.arrive()

    def listen(
        self, address: tuple[str, int], process: SimProcess, accept: Callable[[SimStream], None]
    ) -> None:
        self._listeners[address] = (process, accept)

    def stop_listening(self, process: SimProcess) -> None:
        for address in [a for a, (owner, _) in self._listeners.items() if owner is process]:
            del self._listeners[address]

    def is_reachable(self, source: str, target: str) -> bool:
        is_cut = self.is_blocked(source, target) or self.is_blocked(target, source)
        return target in self.hosts_up and not is_cut

    def open(self, process: SimProcess, host: str, address: tuple[str, int]) -> ConnectionEnd:
        """Connect to a reachable host, or raise ConnectionRefusedError if the port is closed."""
        target, port = address
        listener = self._listeners.get(address)
        if listener is None or not listener[0].is_alive:
            raise ConnectionRefusedError(f"{target}:{port} is closed")
        ours = ConnectionEnd(self, process, host, port)
        theirs = ConnectionEnd(self, listener[0], target, port)
        ours.peer, theirs.peer = theirs, ours
        self._ends[ours] = self._ends[theirs] = None
        listener[0].call_soon(listener[1], SimStream(theirs))
        return ours

    def remove(self, end: ConnectionEnd) -> None:
        self._ends.pop(end, None)

    def reset_later(self, end: ConnectionEnd) -> None:
        """Reset a half-open connection if the host that lost it is reachable again."""
        if end.peer.host in self.hosts_up and not self.is_blocked(end.host, end.peer.host):
            self.world.after(self.delay(end.peer.host, end.host), end.break_now)

    def connections_between(self, first: str, second: str) -> list[ConnectionEnd]:
        """Return both ends of every connection between two machines, oldest first."""
        pairs = {(first, second), (second, first)}
        return [end for end in self._ends if (end.host, end.peer.host) in pairs]

    def break_connections(self, first: str, second: str) -> None:
        for end in self.connections_between(first, second):
            self.world.reach(Goal.FAULT)
            end.lose_suffix()
            end.carry(None)

    def break_one_side(self, first: str, second: str, lag: float) -> None:
        """Break all connections for `first` now, while `second` gets the rest after `lag`."""
        for end in self.connections_between(first, second):
            if end.host == second and not end.is_closed:
                self.world.reach(Goal.FAULT)
                end.delay_all(lag)
                end.carry(None)
                end.peer.break_now()

    def give_up(self, first: str, second: str) -> None:
        """Make `first` drop its connections to `second`, and hold their data until `release`."""
        for end in self.connections_between(first, second):
            if end.host == second and not end.is_closed:
                end.is_held = True
                end.carry(None)
                end.peer.break_now()

    def release(self) -> None:
        """Deliver the data that `give_up` held back."""
        for end in [end for end in self._ends if end.is_held]:
            end.is_held = False
            end.arrive()

    def process_died(self, process: SimProcess, *, sends_fin: bool) -> None:
        """End a process's connections, either with a FIN (killed) or silently (power loss)."""
        self.stop_listening(process)
        for end in [end for end in self._ends if end.process is process]:
            if sends_fin:
                end.close()
            else:
                end.is_closed = end.is_lost = True
                end.peer.lose_suffix()
                self.remove(end)


class HostNetwork:
    """One process's view of the network. It implements the `Network` of `consensus`."""

    def __init__(self, network: SimNetwork, host: str) -> None:
        self._network = network
        self.host = host
        self._random = network.world.rng(f"dial {host}")

    async def dial(self, host: str, port: int) -> Stream:
        return SimStream(await self._connect(host, port))

    def listen(self, host: str, port: int, serve: Serve) -> None:
        process = _running()
        tasks: dict[asyncio.Task[None], None] = {}

        def accept(stream: SimStream) -> None:
            task = asyncio.ensure_future(serve(stream), loop=process)
            tasks[task] = None
            task.add_done_callback(lambda done: tasks.pop(done))

        self._network.listen((host, port), process, accept)

    def stop_listening(self) -> None:
        self._network.stop_listening(_running())

    async def connect_protocol(
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        end = await self._connect(host, port)
        protocol = factory()
        transport = SimTransport(end, protocol)
        protocol.connection_made(transport)
        return transport, protocol

    async def _connect(self, host: str, port: int) -> ConnectionEnd:
        network = self._network
        await asyncio.sleep(network.delay(self.host, host) + network.delay(host, self.host))
        while not network.is_reachable(self.host, host):
            await asyncio.sleep(_RETRY_SECONDS * (0.5 + self._random.random()))
        return network.open(_running(), self.host, (host, port))


def _running() -> SimProcess:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimProcess)
    return loop
