"""Closes a connection early if not even the peer's kernel responds.

A node that loses its address, for example when a container moves or a cable is pulled, sends no
FIN. TCP would keep such a connection for a quarter of an hour, and the dialing node would not
reconnect before then. The kernel of a busy node, in contrast, still acknowledges packets. So does a
proxy, which is why `keepalive.py` has the general rule. This check is quicker, and also works with
peers whose release sends no keepalives.

Linux's TCP_USER_TIMEOUT cannot distinguish the two, because it also counts time during which the
receive window is zero (tcp(7)). It is therefore only a backstop, and this module polls TCP_INFO.
"""

import asyncio
import socket
import struct
import sys
from typing import Any, Final

DEAD_AFTER_SECONDS: Final = 3
"""Longer than the retransmissions on a lossy network take, and shorter than callers wait."""
UNREAD_SECONDS_MAX: Final = 120
"""How long a live peer may leave pending data unread."""
_PROBE_SECONDS: Final = 1
_POLL_SECONDS_MIN: Final = 0.25
_TCP_INFO: Final = struct.Struct("=2xBB48xII")
"""Fields of `struct tcp_info` (linux/tcp.h): retransmits, probes, last_data_recv, last_ack_recv."""
_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)


def end_when_dead(stream: Any) -> None:
    """Close a stream once the peer's kernel has not responded for `DEAD_AFTER_SECONDS`."""
    if stream.closed():
        return
    connection = stream.socket
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", _PROBE_SECONDS),
        ("TCP_KEEPALIVE", _PROBE_SECONDS),  # The same, on macOS.
        ("TCP_KEEPINTVL", _PROBE_SECONDS),
        ("TCP_KEEPCNT", DEAD_AFTER_SECONDS // _PROBE_SECONDS),
        ("TCP_USER_TIMEOUT", UNREAD_SECONDS_MAX * 1_000),
    ):
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    _watch(stream)


def _watch(stream: Any) -> None:
    if sys.platform != "linux" or stream.closed():
        return
    info = stream.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    retransmits, probes, since_data_ms, since_ack_ms = _TCP_INFO.unpack(info)
    seconds_left = DEAD_AFTER_SECONDS - min(since_data_ms, since_ack_ms) / 1_000
    # Silence alone proves nothing, because a zero window is probed ever more rarely. The response
    # to a single probe may also still be in flight.
    if seconds_left <= 0 and max(retransmits, probes) > 1:
        # Unsent data must not arrive when the network recovers.
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        stream.close()
    else:
        asyncio.get_running_loop().call_later(max(seconds_left, _POLL_SECONDS_MIN), _watch, stream)
