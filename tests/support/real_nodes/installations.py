"""Several one-node clusters on loopback that form an installation."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raftq import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.placement import spread_group


@contextmanager
def clusters(directory: Path, count: int, size: int = 1) -> Iterator[list[LocalCluster]]:
    """Start clusters that know nothing of each other."""
    started = []
    with ExitStack() as stack:
        for number in range(count):  # Each takes its ports before the next one chooses its own.
            started.append(cluster := LocalCluster(directory / f"g{number}", size))
            stack.callback(cluster.kill_all)
            cluster.start()
        yield started


@contextmanager
def installation(directory: Path, count: int, *spread: str) -> Iterator[list[LocalCluster]]:
    """Start a home group and `count - 1` open groups, which share some queues."""
    with clusters(directory, count) as started, Client(started[0].addresses) as client:
        for queue in spread:
            client.spread_queue(queue)
        for cluster in started[1:]:
            client.add_group(cluster.addresses)
        yield started


def one_per_group(enqueue: Callable[[], object], groups: set[int]) -> dict[int, object]:
    """Enqueue until each of the groups has a task, and return one result from each."""
    found, deadline = {}, time.monotonic() + 60
    while not groups <= found.keys():
        assert time.monotonic() < deadline, f"only the groups {sorted(found)} received tasks"
        made = enqueue()
        found.setdefault(spread_group(getattr(made.id, "bytes", made.id)), made)
        time.sleep(0.03)
    return found
