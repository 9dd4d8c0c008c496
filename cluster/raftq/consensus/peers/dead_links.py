"""Ends a connection whose other side is gone, and keeps one whose other side is busy.

A node that loses its network address (a container that moves, a cable that is pulled) sends no
farewell. Left alone, TCP would believe in such a connection for a quarter of an hour, and the node
that dials would not dial again before. The kernel of a node that is only busy still answers.

Linux's TCP_USER_TIMEOUT does not tell the two apart: it also counts the time in which the receiver
has no room (tcp(7)). So it is only the last bound, and the kernel is asked what it has heard.
"""

import asyncio
import socket
import struct
import sys
from typing import Any, Final

DEAD_AFTER_SECONDS: Final = 3
"""Longer than the retransmissions of a lossy network need, shorter than anybody waits."""
UNREAD_SECONDS_MAX: Final = 120
"""How long a node that lives may read nothing of what waits for it."""
_PROBE_SECONDS: Final = 1
_LOOK_SECONDS_MIN: Final = 0.25
_TCP_INFO: Final = struct.Struct("=2xBB48xII")
"""Of `struct tcp_info` in linux/tcp.h: retransmits, probes, last_data_recv, last_ack_recv."""
_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)


def end_when_dead(stream: Any) -> None:
    """Close a stream once the kernel of its other side has answered nothing for a while."""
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
    told = stream.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    retransmits, probes, since_data_ms, since_ack_ms = _TCP_INFO.unpack(told)
    seconds_left = DEAD_AFTER_SECONDS - min(since_data_ms, since_ack_ms) / 1_000
    # Silence alone says nothing: a receiver without room is probed ever more rarely. And the answer
    # to a single probe may be on its way.
    if seconds_left <= 0 and max(retransmits, probes) > 1:
        # What is unsent must not arrive when the network is back.
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        stream.close()
    else:
        asyncio.get_running_loop().call_later(max(seconds_left, _LOOK_SECONDS_MIN), _watch, stream)
