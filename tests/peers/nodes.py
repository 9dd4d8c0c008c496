"""Installs other revisions of raftq, and starts the nodes of any version."""

import sys
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.peers.processes import output_of, process
from tests.support.real_nodes.secured import SecuredCluster

from raftq.local_cluster import LocalCluster, NodeProcess, free_ports


@dataclass(frozen=True)
class Layout:
    """The nodes, and how callers reach them. TLS and the delay also apply between the nodes."""

    nodes: int = 3
    is_http: bool = False
    has_tls: bool = False
    delay_ms: float = 0


@cache
def install(revision: str) -> str:
    """Install a revision with this Python and the same pins, and return its interpreter."""
    commit = output_of("git", "rev-parse", "--verify", f"{revision}^{{commit}}").strip()
    directory = Path("build", "peers", commit).absolute()
    archive, source, environment = directory / "tar", directory / "source", directory / "venv"
    python, uv = environment / "bin" / "python", (sys.executable, "-m", "uv", "--quiet")
    source.mkdir(parents=True, exist_ok=True)
    output_of("git", "archive", "--format=tar", "--output", archive, commit)
    output_of("tar", "-xf", archive, "-C", source)
    output_of(*uv, "venv", "--clear", "--python", sys.executable, environment)
    pins = ("--constraint", "requirements-dev.txt")
    output_of(*uv, "pip", "install", "--python", python, *pins, source, "pydantic", "celery")
    return str(python)


class _DelayedNode(NodeProcess):
    """A node whose native and peer addresses are those of a proxy."""

    def __init__(self, cluster, number):
        super().__init__(cluster, number)
        self._own_native, self._own_peer = free_ports(2)
        native, _, peer = cluster.ports[self.id]
        self.routes = [f"{native}:{self._own_native}", f"{peer}:{self._own_peer}"]

    def command(self):
        command = [*super().command(), "--advertise-native", self.native]
        command[command.index("--native") + 1] = f"127.0.0.1:{self._own_native}"
        command[command.index("--peer") + 1] = f"127.0.0.1:{self._own_peer}"
        return command


def _run_with(python: str, node: NodeProcess) -> None:
    command = [python, *node.command()[1:]]
    node.command = lambda: command


@contextmanager
def running(python: str, layout: Layout, directory: Path) -> Generator[dict[str, object]]:
    """Run the nodes of an interpreter's raftq, and yield the fields of `Setup` that locate them."""
    cluster = (SecuredCluster if layout.has_tls else LocalCluster)(directory, size=layout.nodes)
    with ExitStack() as stack:
        if layout.delay_ms:
            cluster.nodes = [_DelayedNode(cluster, n) for n in range(1, layout.nodes + 1)]
            routes = [route for node in cluster.nodes for route in node.routes]
            proxy = [sys.executable, "-m", "tests.peers.delay", layout.delay_ms, *routes]
            stack.enter_context(process(directory, *proxy))
        for node in cluster.nodes:
            _run_with(python, node)
        stack.callback(cluster.kill_all)  # A graceful shutdown would only take time.
        cluster.start()
        access = {"ca": str(cluster.ca), "token": cluster.token} if layout.has_tls else {}
        if layout.is_http:
            access["http"] = cluster.wait_leader().http
        pids = [node.pid for node in cluster.nodes]
        yield {"address": cluster.addresses, "node_pids": pids, "access": access}
