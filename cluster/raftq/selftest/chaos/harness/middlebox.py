"""Makes the open TCP connections that cross the switch carry nothing, while new ones work.

A firewall that has lost its state drops their segments. A proxy whose other side is gone still
acknowledges them, so the sender's kernel considers the connection healthy. The switch imitates that
proxy by writing the acknowledgements itself, so nodes and clients keep their usual addresses.
"""

import socket
import struct
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

_HEADERS: Final = struct.Struct("!12x3sxH5xB2x4s4sHHIIBB")
"""Fields of Ethernet, IPv4 (RFC 791) and TCP (RFC 9293). See `parse_segment` for their names."""
_PLAIN_IPV4: Final = b"\x08\x00\x45"
"""The EtherType of IPv4, and the first byte of a header without options."""
_IP_BYTES: Final = 20
_TCP_BYTES: Final = 20
_SEQUENCES: Final = 2**32
_FIN, _SYN, _RST, _ACK = 0x01, 0x02, 0x04, 0x10


class Silence(StrEnum):
    DROPPED = "dropped"
    SWALLOWED = "swallowed"


class Segment(NamedTuple):
    source: tuple[bytes, int]
    target: tuple[bytes, int]
    sequence: int
    acknowledged: int
    flags: int
    length: int
    """How many sequence numbers it takes: one for each byte, and one for SYN or FIN."""


@dataclass(slots=True)
class _Direction:
    next_sequence: int
    silence: Silence | None = None


class Middlebox:
    """Tracks both directions of every connection of a round."""

    def __init__(self) -> None:
        self._directions: dict[tuple[tuple[bytes, int], tuple[bytes, int]], _Direction] = {}

    def silence(self, silence: Silence) -> None:
        for direction in self._directions.values():
            direction.silence = silence

    def intercept(self, frame: bytes) -> list[bytes] | None:
        """Return None if a frame may pass, and otherwise the frames that its sender receives."""
        segment = parse_segment(frame)
        if segment is None:
            return None
        key = segment.source, segment.target
        if segment.flags & _SYN or key not in self._directions:  # A port can be used again.
            self._directions[key] = _Direction(segment.sequence)
        direction = self._directions[key]
        # A keepalive probe is empty too, but it repeats an old sequence number.
        is_bare_ack = segment.length == 0 and segment.sequence == direction.next_sequence
        end = (segment.sequence + segment.length) % _SEQUENCES
        if (end - direction.next_sequence) % _SEQUENCES < _SEQUENCES // 2:
            direction.next_sequence = end
        if direction.silence is None:
            return None
        if direction.silence is Silence.DROPPED or is_bare_ack or segment.flags & _RST:
            return []
        return [frame[6:12] + frame[:6] + frame[12:14] + _ack(segment, direction.next_sequence)]


def parse_segment(frame: bytes) -> Segment | None:
    if len(frame) < _HEADERS.size:
        return None
    kind, packet_bytes, protocol, source, target, *tcp = _HEADERS.unpack_from(frame)
    if kind != _PLAIN_IPV4 or protocol != socket.IPPROTO_TCP:
        return None
    from_port, to_port, sequence, acknowledged, offset, flags = tcp
    length = packet_bytes - _IP_BYTES - 4 * (offset >> 4) + bool(flags & (_SYN | _FIN))
    return Segment((source, from_port), (target, to_port), sequence, acknowledged, flags, length)


def _ack(segment: Segment, next_sequence: int) -> bytes:
    """Return the IP packet that acknowledges a segment, with the largest receive window."""
    (source, from_port), (target, to_port) = segment.target, segment.source
    hosts, offset, window, ttl = source + target, _TCP_BYTES // 4 << 4, 0xFFFF, 64
    ip = struct.pack("!BxH4xBB", _PLAIN_IPV4[-1], _IP_BYTES + _TCP_BYTES, ttl, socket.IPPROTO_TCP)
    tcp = struct.pack(
        "!HHIIBBH", from_port, to_port, segment.acknowledged, next_sequence, offset, _ACK, window
    )
    pseudo_header = hosts + struct.pack("!HH", socket.IPPROTO_TCP, _TCP_BYTES)
    return ip + _checksum(ip + hosts) + hosts + tcp + _checksum(pseudo_header + tcp) + bytes(2)


def _checksum(data: bytes) -> bytes:
    """The one's complement sum of 16-bit words (RFC 1071) is the remainder modulo 0xFFFF."""
    return (-int.from_bytes(data) % 0xFFFF).to_bytes(2)
