"""Measures event-loop stalls of nodes from the outside.

Every few milliseconds the probe requests each node's cluster view, which the node serves from
memory in one event-loop iteration. The longest response time is the longest stall. The probe can
itself be delayed on a busy machine, so it subtracts the time by which it overslept.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Final, cast

from raftq.client.transport.frames import request_frame
from raftq.common.addresses import parse_address
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits
from raftq.protocol.calls import ClusterCall
from raftq.protocol.versions import NATIVE_PROTOCOL_VERSION
from raftq.protocol.wire import codec

_EVERY_SECONDS: Final = 0.005
_OWN_EVERY_SECONDS: Final = 0.002
_ANSWER_SECONDS: Final = 60
_TIMER_ERROR_SECONDS: Final = 0.005
"""Timers are always slightly late. Subtracting that too would hide much of a long stall."""
_LATE_KEPT: Final = 2_000
_RESPONSE: Final = 1
"""The first field of a response, as opposed to a notification."""


class StallProbe:
    def __init__(self, cluster: LocalCluster) -> None:
        self._addresses = {node.id: parse_address(node.native) for node in cluster.nodes}
        self._slept_late: deque[tuple[float, float]] = deque(maxlen=_LATE_KEPT)
        self.stopping = threading.Event()
        """Any thread can set this to stop `run`."""
        self.longest_ms = dict.fromkeys(self._addresses, 0.0)
        self.answers = dict.fromkeys(self._addresses, 0)

    async def run(self) -> None:
        watching = asyncio.create_task(self._watch_itself())
        # Wait for the last responses, so that a stall in progress is not missed.
        await asyncio.gather(*(self._ask(node) for node in self._addresses))
        watching.cancel()
        await asyncio.wait([watching])

    async def _watch_itself(self) -> None:
        """Record the intervals in which this thread overslept."""
        while True:
            due = time.monotonic() + _OWN_EVERY_SECONDS
            await asyncio.sleep(_OWN_EVERY_SECONDS)
            now = time.monotonic()
            if now - due > _TIMER_ERROR_SECONDS:
                self._slept_late.append((due, now))

    async def _ask(self, node: str) -> None:
        while not self.stopping.is_set():
            try:
                await self._ask_on_one_connection(node)
            except OSError, EOFError:  # A node that is down is not stalled.
                await asyncio.sleep(_EVERY_SECONDS)

    async def _ask_on_one_connection(self, node: str) -> None:
        """Time requests on a raw connection. A client would time out and under-report a stall."""
        asked_at = time.monotonic()
        reader, writer = await asyncio.open_connection(*self._addresses[node])
        unpacker = codec.new_reply_unpacker()

        async def ask(request: bytes) -> None:
            writer.write(request)
            while not any(cast("list[object]", message)[0] == _RESPONSE for message in unpacker):
                data = await reader.read(limits.MIB)
                if not data:
                    raise EOFError
                unpacker.feed(data)

        with closing(writer):
            await ask(codec.encode([0, 0, "hello", [NATIVE_PROTOCOL_VERSION, "bench-probe"]]))
            while True:
                await ask(request_frame(1, _ANSWER_SECONDS * 1_000, ClusterCall()))
                self.answers[node] += 1
                await self._record_latency(node, asked_at, time.monotonic())
                if self.stopping.is_set():
                    return
                asked_at = time.monotonic()

    async def _record_latency(self, node: str, asked_at: float, answered_at: float) -> None:
        await asyncio.sleep(_EVERY_SECONDS)  # Let `_watch_itself` record any oversleeping first.
        waited = waited_ms(asked_at, answered_at, self._slept_late)
        self.longest_ms[node] = max(self.longest_ms[node], waited)


def waited_ms(
    asked_at: float, answered_at: float, slept_late: Iterable[tuple[float, float]]
) -> float:
    """Return the response time, minus the time in which the probe itself was delayed."""
    own = sum(max(min(at, answered_at) - max(due, asked_at), 0.0) for due, at in slept_late)
    return (answered_at - asked_at - own) * 1_000


@contextmanager
def probing(cluster: LocalCluster) -> Generator[StallProbe]:
    """Probe the nodes on a background thread during the block."""
    probe = StallProbe(cluster)
    with ThreadPoolExecutor(1, "stall probe") as executor:
        ending = executor.submit(asyncio.run, probe.run())
        try:
            yield probe
        finally:
            probe.stopping.set()
        ending.result()
    silent = [node for node, count in probe.answers.items() if not count]
    if silent:
        raise RuntimeError(f"{silent[0]} never answered while its stalls were measured")
