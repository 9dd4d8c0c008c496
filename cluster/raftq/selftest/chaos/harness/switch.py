"""A user-space Ethernet switch that can drop, delay and reorder frames.

Each port is a tap device in a node's network namespace. Frames are forwarded by destination
address, subject to the rule for that link. TCP runs in the kernel, so connections react to loss and
delay as they do in production.

Each JSON line on stdin replaces all rules or silences all open connections, and a line on stdout
confirms it.
"""

import fcntl
import heapq
import os
import selectors
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from random import Random
from time import monotonic
from typing import Final

import msgspec

from raftq.selftest.chaos.harness.middlebox import Middlebox, Silence

_TUNSETIFF: Final = 0x400454CA

_IFF_TAP: Final = 0x0002

_IFF_NO_PI: Final = 0x1000

_FRAME_BYTES: Final = 65_536

_FRAMES_AT_ONCE: Final = 64

_LATE_FRAMES_MAX: Final = 20_000

_QUEUE_SECONDS_MAX: Final = 0.1
"""A link with limited bandwidth drops the frames that would wait for longer."""


class LinkRule(msgspec.Struct, frozen=True):
    """The impairments of one direction of a link."""

    loss: float = 0.0
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    """The maximum random extra delay per frame, which reorders frames."""
    doubled: float = 0.0
    bytes_per_second: float | None = None


Rules = dict[str, LinkRule]
"""Rules by `from>to`. Links without a rule are healthy."""


def mac_of(number: int) -> bytes:
    return bytes([2, 0, 0, 0, 0, number])


class Switch:
    """Forwards frames. `ports` maps names to tap descriptors, in the order of their MACs."""

    def __init__(self, ports: dict[str, int], random: Random) -> None:
        self._ports = ports
        self._names = {mac_of(number): name for number, name in enumerate(ports, 1)}
        self._random = random
        self.rules: Rules = {}
        self._late: list[tuple[float, int, int, bytes]] = []
        self._count = 0
        self._busy_until: dict[tuple[str, str], float] = {}
        self.middlebox = Middlebox()

    def read(self, source: str) -> None:
        descriptor = self._ports[source]
        for _ in range(_FRAMES_AT_ONCE):
            try:
                frame = os.read(descriptor, _FRAME_BYTES)
            except OSError:
                return
            if (responses := self.middlebox.intercept(frame)) is not None:
                for response in responses:
                    _send(descriptor, response)
                continue
            known = self._names.get(frame[:6])
            targets = [known] if known else [name for name in self._ports if name != source]
            for target in targets:
                self._forward(source, target, frame)

    def _forward(self, source: str, target: str, frame: bytes) -> None:
        link = self.rules.get(f"{source}>{target}", LinkRule())
        if self._random.random() < link.loss:
            return
        now = sent_at = monotonic()
        if link.bytes_per_second is not None:
            free_at = max(now, self._busy_until.get((source, target), now))
            if free_at - now > _QUEUE_SECONDS_MAX:
                return
            sent_at = free_at + len(frame) / link.bytes_per_second
            self._busy_until[source, target] = sent_at
        for _ in range(2 if self._random.random() < link.doubled else 1):
            due_at = sent_at + (link.delay_ms + link.jitter_ms * self._random.random()) / 1_000
            if due_at <= now:
                _send(self._ports[target], frame)
            elif len(self._late) < _LATE_FRAMES_MAX:
                self._count += 1
                entry = (due_at, self._count, self._ports[target], frame)
                heapq.heappush(self._late, entry)

    def send_late(self) -> float | None:
        """Send the frames that are due, and return the seconds until the next one, if any."""
        now = monotonic()
        while self._late and self._late[0][0] <= now:
            _, _, descriptor, frame = heapq.heappop(self._late)
            _send(descriptor, frame)
        return max(self._late[0][0] - now, 0.0) if self._late else None


def _send(descriptor: int, frame: bytes) -> None:
    with suppress(OSError):  # The queue is full or the device is down, so the frame is lost.
        os.write(descriptor, frame)


def open_tap(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    request = struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI)
    fcntl.ioctl(descriptor, _TUNSETIFF, request)
    return descriptor


def main(names: Sequence[str]) -> None:
    ports = {name: open_tap(name) for name in names}
    switch = Switch(ports, Random())
    selector = selectors.DefaultSelector()
    selector.register(sys.stdin, selectors.EVENT_READ, None)
    for name, descriptor in ports.items():
        selector.register(descriptor, selectors.EVENT_READ, name)
    decoder: msgspec.json.Decoder[Rules | Silence] = msgspec.json.Decoder(Rules | Silence)
    print("ready", flush=True)
    while True:
        for key, _ in selector.select(switch.send_late()):
            if isinstance(key.data, str):
                switch.read(key.data)
                continue
            line = sys.stdin.buffer.readline()
            if not line:
                return
            command = decoder.decode(line)
            if isinstance(command, Silence):
                switch.middlebox.silence(command)
            else:
                switch.rules = command
            print("ok", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
