"""Gives each test process its own range of loopback ports.

Nothing else can then take the port of a node while it is down. The ranges overlap neither the
ephemeral ports nor those that `LocalCluster` chooses in the programs that the tests start.
"""

import atexit
import itertools
import socket
import sys
from contextlib import suppress
from functools import cache

from raftq import local_cluster

product_free_ports = local_cluster.free_ports
"""The original, which `tests/conftest.py` replaces."""

_PORTS = range(61_000, 65_536) if sys.platform == "linux" else range(33_000, 49_000)
_RANGE_SIZE = 280


@cache
def _own_range():
    """Claim a range by listening on its first port, which also excludes other test runs."""
    for first in _PORTS[:-_RANGE_SIZE:_RANGE_SIZE]:
        with suppress(OSError):
            atexit.register(socket.create_server(("127.0.0.1", first)).close)
            return range(first + 1, first + _RANGE_SIZE)
    raise RuntimeError(f"at most {len(_PORTS) // _RANGE_SIZE} test processes can run at once")


@cache
def _rotation():
    return itertools.cycle(_own_range())


def _is_free(port):
    with suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False


def _next_base(offsets):
    """Return the next port in rotation from which all of the offsets lead to free ports."""
    for base in itertools.islice(_rotation(), _RANGE_SIZE):
        if all(base + offset in _own_range() and _is_free(base + offset) for offset in offsets):
            for _ in range(max(offsets)):
                next(_rotation())
            return base
    raise RuntimeError(f"the ports in {_own_range()} are in use; has a test leaked its servers?")


def free_ports(count):
    """Stand in for `raftq.local_cluster.free_ports`."""
    return [_next_base([0]) for _ in range(count)]


def free_base_port(groups=1):
    """Return a base port for `raftq dev`."""
    parts = itertools.product(range(0, 100 * groups, 100), (0, 10, 20), (1, 2, 3))
    return _next_base([sum(part) for part in parts])
