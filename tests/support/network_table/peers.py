"""The rows of the links between nodes. Each has a cluster whose peer addresses are a gateway's."""

import os

from tests.support.network_table.clients import Producer
from tests.support.network_table.row import Row, eventually, new_cluster, start_cluster
from tests.support.real_nodes.history import finish
from tests.support.real_nodes.nodes import make_leader

_EVICTING_NODE = """
from raftq.protocol import limits
limits.RESULT_BYTES_KEPT_MAX, limits.TOMBSTONES_KEPT_MAX, limits.TOMBSTONE_MS_MIN = 1_000, 1, 0
from raftq.node.main import main
main()
"""


class PeerRow(Row):
    """The two links of the follower n1. `client` can reach only that node."""

    uses_any_node = False
    survives_pause = True

    def __init__(self, shared_cluster, directory):
        super().__init__(shared_cluster, directory)
        self.cluster = new_cluster(self.stack, directory, has_tls=self.has_tls)

    def start(self):
        self.follower, *self.others = nodes = self.cluster.nodes
        self.gateway = self.new_gateway(node.peer for node in nodes)
        members = [f"{node.id}={self.gateway.routes[node.peer]}" for node in nodes]
        self.cluster.settings["cluster"] = ",".join(members)
        self.start_nodes()
        firewall = self.new_gateway(node.native for node in self.others)
        firewall.rejected = set(firewall.routes)
        self.control, self.client = self.new_client(), self.new_client(firewall)

    def start_nodes(self):
        start_cluster(self.cluster)

    def connections(self):
        return [
            link
            for link in super().connections()
            if link.target == self.follower.peer or link.is_dialed_by(self.follower.pid)
        ]

    def other_side(self):
        return self.others

    def settle(self):
        """Wait until n1 follows, every pair of nodes has a link, and none has entries to send."""
        eventually(lambda: len(self.gateway.live_connections()) == 3, "a link for each pair")
        if self.cluster.wait_leader() is self.follower:
            make_leader(self.control, self.others[0])
        self.await_replication()

    def await_replication(self):
        def have_applied_the_same():
            views = [node.view() for node in self.cluster.nodes]
            return all(views) and len({view["applied_index"] for view in views}) == 1

        eventually(have_applied_the_same, "all nodes to apply the log")


class PeerProducer(PeerRow, Producer):
    def _enqueue_once(self, size_bytes):
        self.settle()
        yield from super()._enqueue_once(size_bytes)
        self.await_replication()


class RaftPeers(PeerProducer):
    def connections_to_cut(self):
        return self.gateway.live_connections()

    def other_side(self):
        return [self.follower]

    def enqueue(self, size_bytes):
        self.control.enqueue(self.queue, os.urandom(size_bytes))


class ForwardedCalls(PeerProducer):
    bulk_payload_bytes = 2_000_000
    bulk_bytes = 2 * bulk_payload_bytes  # The payload returns to the follower as a log entry.


class HistoryPeers(PeerRow):
    """The follower keeps no history, so it asks its peers for the record of an evicted task."""

    _RESULT_BYTES = 1_000_000
    bytes_per_second, bulk_bytes = 150_000, 2 * _RESULT_BYTES  # Both peers answer.

    def start_nodes(self):
        self.cluster.program = ("-c", _EVICTING_NODE)
        self.follower.start()
        del self.cluster.settings["history-days"]
        super().start_nodes()

    def _read_record(self, result_bytes):
        result = os.urandom(result_bytes)
        (task_id,) = finish(self.control, self.queue, [b"x"], result)

        def is_evicted():
            finish(self.control, "filler", [b"x"] * 3, bytes(1_001))
            return not list(self.control.tasks(queue=self.queue, states=["done"]))

        eventually(is_evicted, "the eviction of the task")
        self.settle()
        yield
        assert self.client.record(task_id).result == result

    def small_work(self):
        return self._read_record(100)

    def bulk_work(self):
        return self._read_record(self._RESULT_BYTES)
