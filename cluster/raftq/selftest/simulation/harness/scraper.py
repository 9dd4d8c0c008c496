"""Reads and scrapes single nodes at random moments, as dashboards and Prometheus do.

Each node is read at different log indexes, sometimes in the middle of an entry. A query that
changes the state machine therefore makes the replicas diverge, which the checks detect.
"""

from typing import Any, Final

from raftq.selftest.reads import read_everything
from raftq.selftest.simulation.environment.world import World
from raftq.selftest.simulation.harness.node import ObservedReplica, SimNode

_MEAN_INTERVAL_SECONDS: Final = 1.0
_SAMPLE_SIZE: Final = 5


class Scraper:
    """Scrapes one process of a node."""

    def __init__(self, world: World, node: SimNode, replica: ObservedReplica) -> None:
        self._world = world
        self._node = node
        self._replica = replica
        self._random = world.rng(f"{node.name}.{node.starts} scraper")
        self._due_at = self._next_time()

    def scrape_if_due(self) -> None:
        """Render the node's metrics and run all queries, if the next scrape is due."""
        server = self._node.server
        if server is None or self._world.now < self._due_at:
            return
        self._due_at = self._next_time()
        machine: Any = self._replica.machine
        # A scrape takes no virtual time, so its work must not count towards the node's next pause.
        work, machine._table.work = machine._table.work, 0
        server.metrics.page()
        read_everything(machine, _SAMPLE_SIZE)
        machine._table.work = work

    def _next_time(self) -> float:
        return self._world.now + self._random.expovariate(1 / _MEAN_INTERVAL_SECONDS)
