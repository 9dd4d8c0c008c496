"""What every row of the table provides, and the clusters on which the rows run."""

from contextlib import ExitStack, closing
from urllib.parse import urlencode

from tests.support.faults.gateway import Gateway
from tests.support.real_nodes.nodes import new_queue, wait_until
from tests.support.real_nodes.secured import SecuredCluster

from raftq import Client
from raftq.local_cluster import LocalCluster

WAIT_SECONDS = 60


def eventually(condition, what):
    """Poll rarely, because all rows wait at once."""
    wait_until(condition, what, WAIT_SECONDS, pause_seconds=0.2)


def new_cluster(stack, directory, *, has_tls, size=3):
    """Return a cluster that has not started yet. It has no history, which saves processes."""
    kind = SecuredCluster if has_tls else LocalCluster
    cluster = kind(directory, size=size, settings={"history-days": "0"})
    stack.callback(cluster.kill_all)
    return cluster


def start_cluster(cluster):
    for node in cluster.nodes:
        if not node.is_running:
            node.start()
    eventually(lambda: all(node.is_ready() for node in cluster.nodes), "the nodes to start")


def url_of(cluster, gateway=None, **options):
    options.setdefault("timeout", f"{WAIT_SECONDS}s")
    credentials = ""
    if isinstance(cluster, SecuredCluster):
        credentials, options["tls_ca"] = f":{cluster.token}@", cluster.ca
    if gateway is not None:
        options["address_map"] = gateway.address_map
    return f"raftq://{credentials}{cluster.addresses}?{urlencode(options)}"


class Row:
    """Connections of one kind, which lead through a gateway of their own.

    `small_work` and `bulk_work` are generators with one `yield`. The part before it prepares the
    work on a healthy network. The part after it runs under the fault, needs the connections under
    test, and asserts that the work was done exactly once.

    Attributes:
        control: A client that bypasses the gateway, to prepare and to check the work.
        stack: Closes everything that the row has started.
    """

    bytes_per_second = 250_000
    """The speed of the slow link."""
    bulk_bytes = 3_000_000
    """What `bulk_work` transfers in both directions together, if it sends nothing twice."""
    uses_any_node = True
    """Whether a lost connection can be replaced by one to another node."""
    sends_requests = True
    survives_pause = False
    """Whether the connections must stay open while the other side is paused."""

    def __init__(self, shared_cluster, directory):
        self.cluster, self.directory = shared_cluster, directory
        self.has_tls = isinstance(shared_cluster, SecuredCluster)
        self.queue = new_queue()
        self.stack = ExitStack()
        self.gateway = None

    def start(self):
        """All rows start concurrently. Call `new_cluster`, which is not thread-safe, earlier."""
        self.gateway = self.new_gateway(node.native for node in self.cluster.nodes)
        self.control = self.new_client()

    def new_gateway(self, targets):
        return self.stack.enter_context(closing(Gateway(targets)))

    def new_client(self, gateway=None):
        return self.stack.enter_context(Client(url_of(self.cluster, gateway), timeout=WAIT_SECONDS))

    def count(self, state):
        return self.control.queue(self.queue).counts[state]

    def connections(self):
        """Return the live connections under test."""
        return self.gateway.live_connections()

    def connections_to_cut(self):
        return self.connections()

    def other_side(self):
        """Return the nodes to pause."""
        return self.cluster.nodes

    def small_work(self):
        raise NotImplementedError

    def bulk_work(self):
        raise NotImplementedError
