"""A local cluster and the processes of its nodes."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final, Self

from raftq._aliases import released_names
from raftq.client.arguments.iterables import in_order
from raftq.common.interpreter import module_command
from raftq.common.paths import expand_home
from raftq.common.platforms import require_posix
from raftq.local_cluster.interrupts import interrupts_held
from raftq.local_cluster.ports import free_ports, is_free

NODE_PROGRAM: Final = ("-m", "raftq.node.main")
_POLL_SECONDS: Final = 0.02
_STOP_SECONDS: Final = 15.0
_PUBLIC_MODULE: Final = "raftq.local_cluster"


@released_names(folder="directory")
class NodeProcess:
    """One `raftqd` process of a `LocalCluster`, which can be killed and started again.

    Attributes:
        id: The node id: "n1", "n2" and so on.
        directory: The node's data directory.
        log: The file that receives the node's stdout and stderr.
        process: The most recently started process, or None before the first start.
    """

    __module__ = _PUBLIC_MODULE

    def __init__(self, cluster: LocalCluster, number: int) -> None:
        self._cluster = cluster
        self.id = f"n{number}"
        self.directory = cluster.directory / self.id
        self.log = cluster.directory / f"{self.id}.log"
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def native(self) -> str:
        """The `host:port` address of the native protocol."""
        return self._address(0)

    @property
    def http(self) -> str:
        """The `host:port` address of the HTTP API and the dashboard."""
        return self._address(1)

    @property
    def peer(self) -> str:
        """The `host:port` address to which the other nodes connect."""
        return self._address(2)

    def _address(self, port_index: int) -> str:
        return f"127.0.0.1:{self._cluster.ports[self.id][port_index]}"

    @property
    def is_running(self) -> bool:
        """Whether the process has been started and has not exited."""
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int | None:
        """The id of the most recently started process, or None before the first start."""
        return None if self.process is None else self.process.pid

    def start(self) -> None:
        """Start the process without waiting for it to be ready. It appends to its log file."""
        with self.log.open("ab") as log, interrupts_held():
            self.process = subprocess.Popen(
                self.command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.environment(),
                start_new_session=True,  # Ctrl-C reaches only the parent, which stops the nodes.
            )

    def command(self) -> list[str]:
        """Return the command line of the process."""
        members = ",".join(f"{node.id}={node.peer}" for node in self._cluster.nodes)
        settings = {
            "node-id": self.id,
            "data-dir": str(self.directory),
            "native": self.native,
            "http": self.http,
            "peer": self.peer,
            "cluster": members,
            **self._cluster.settings,
        }
        match self._cluster.program:
            case ["-m", module, *arguments]:
                command = [*module_command(module), *arguments]
            case program:
                command = [sys.executable, *program]
        for name, value in settings.items():
            command += [f"--{name}", value]
        return command

    def environment(self) -> dict[str, str]:
        """Return the environment of the process, which omits this one's node settings."""
        return {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("RAFTQ_") or name == "RAFTQ_HTTP_ALLOWED_HOSTS"
        }

    def kill(self) -> None:
        """Send SIGKILL and wait until the process has exited."""
        self._end(signal.SIGKILL)

    def stop(self) -> int:
        """Send SIGTERM, followed by SIGKILL after 15 seconds, and return the exit status."""
        return self._end(signal.SIGTERM)

    def send(self, signal_number: signal.Signals) -> None:
        """Send a signal to the running process."""
        assert self.process is not None
        self.process.send_signal(signal_number)

    def _end(self, signal_number: signal.Signals) -> int:
        if self.process is None:
            return 0
        if self.process.poll() is None:
            self.process.send_signal(signal_number)
            self.process.send_signal(signal.SIGCONT)  # A stopped process must resume to handle it.
        try:
            code = self.process.wait(_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            code = self.process.wait()
        with suppress(ProcessLookupError, PermissionError):
            # A killed node's snapshot writer survives, and would recreate the directory.
            os.killpg(self.process.pid, signal.SIGKILL)
        return code

    def get(self, path: str) -> tuple[int, bytes] | None:
        """Return (status, body) of an HTTP GET, or None if the node does not answer in a second.

        Proxy settings in the environment are ignored.
        """
        return self._get(HTTPConnection(self.http, timeout=1.0), path)

    def _get(
        self, connection: HTTPConnection, path: str, **headers: str
    ) -> tuple[int, bytes] | None:
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read()
        return None

    def view(self) -> dict[str, object] | None:
        """Return this node's `GET /v1/cluster`, or None if it does not answer."""
        found = self.get("/v1/cluster")
        if found is None or found[0] != 200:
            return None
        view: dict[str, object] = json.loads(found[1])
        return view

    def is_ready(self) -> bool:
        """Return whether the node's `/readyz` check succeeds."""
        found = self.get("/readyz")
        return found is not None and found[0] == 200

    def last_words(self) -> str:
        """Return the last 2,000 characters of the log."""
        with suppress(OSError):
            return self.log.read_text("utf-8", "replace")[-2_000:]
        return ""


@released_names(folder="directory")
class LocalCluster:
    """A cluster of real `raftqd` processes on the loopback interface.

    As a context manager, it starts the nodes, waits until they are ready, and stops them on exit.
    Otherwise, call `start` and `stop`. The data is not deleted.

    Example:
        >>> import tempfile
        >>> from pathlib import Path
        >>> from raftq.client import Client
        >>> with tempfile.TemporaryDirectory() as data, LocalCluster(Path(data)) as cluster:
        ...     cluster.wait_leader().kill()
        ...     with Client(cluster.addresses) as client:
        ...         print(client.enqueue("mail", b"hello").state)
        ready

    Args:
        folder: The directory for the nodes' data and logs. It is created if necessary.
        size: The number of nodes. Defaults to 3.
        base_port: Node N uses this port + N for the native protocol, + 10 + N for HTTP and + 20 + N
            for peers. By default, free ports are chosen.
        settings: Additional `raftqd` flags without their leading dashes, such as `{"log-level":
            "debug"}`. None by default.
        program: The Python arguments that run a node. Defaults to `-m raftq.node.main`.

    Attributes:
        nodes: The `NodeProcess` of each node.
        directory: The value of the first argument.
    """

    __module__ = _PUBLIC_MODULE

    def __init__(
        self,
        folder: Path,
        size: int = 3,
        base_port: int | None = None,
        settings: dict[str, str] | None = None,
        program: Sequence[str] = NODE_PROGRAM,
    ) -> None:
        require_posix("`LocalCluster`")
        self.directory = expand_home(folder)
        self.settings = settings or {}
        self.program: Sequence[str] = in_order("program", program)
        self.directory.mkdir(parents=True, exist_ok=True)
        ids = [f"n{number}" for number in range(1, size + 1)]
        if base_port is None:
            free = free_ports(3 * size)
            self.ports = {
                node: (free[3 * i], free[3 * i + 1], free[3 * i + 2]) for i, node in enumerate(ids)
            }
        else:
            self.ports = {
                node: (base_port + i, base_port + 10 + i, base_port + 20 + i)
                for i, node in enumerate(ids, 1)
            }
        self.nodes = [NodeProcess(self, number) for number in range(1, size + 1)]

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.kill_all()  # Do not leak the nodes that did start.
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self.stop()

    @property
    def addresses(self) -> str:
        """The nodes' native addresses, separated by commas, to pass to a client or an App."""
        return ",".join(node.native for node in self.nodes)

    def start(self) -> None:
        """Start every node and wait until all are ready.

        Raises:
            RuntimeError: A node exited or was not ready in time. The message includes its log.
        """
        for node in self.nodes:
            node.start()
        self.wait_ready()

    def wait_ready(self, seconds: float = 20.0) -> None:
        """Wait up to `seconds` (20 by default) until every node that was started is ready.

        Raises:
            RuntimeError: A node exited or was not ready in time. The message includes its log.
        """
        deadline = time.monotonic() + seconds
        waiting = [node for node in self.nodes if node.process is not None]
        while True:
            waiting = [node for node in waiting if not node.is_ready()]
            if not waiting:
                return
            for node in waiting:
                if not node.is_running:
                    raise RuntimeError(f"{node.id} exited:\n{node.last_words()}")
            if time.monotonic() > deadline:
                raise RuntimeError(f"{waiting[0].id} is not ready:\n{waiting[0].last_words()}")
            time.sleep(_POLL_SECONDS)

    def stop(self) -> None:
        """Stop every node gracefully. Followers stop first, to avoid leadership transfers."""
        leader = self.leader()
        running = [node for node in self.nodes if node.is_running]
        for node in sorted(running, key=lambda node: node is leader):
            node.send(signal.SIGTERM)
        for node in running:
            node.stop()

    def kill_all(self) -> None:
        """Kill every node with SIGKILL and wait until all have exited."""
        for node in self.nodes:
            if node.is_running:
                node.send(signal.SIGKILL)
        for node in self.nodes:
            node.kill()

    def leader(self) -> NodeProcess | None:
        """Return the leader according to the first node that knows one, or None.

        Just after a kill, this can still be the dead node. `wait_leader` returns a running one.
        The result is also None if the leader is an added member that is not in `nodes`.
        """
        for node in self.nodes:
            if node.is_running and (view := node.view()) is not None and view["leader"]:
                return next((each for each in self.nodes if each.id == view["leader"]), None)
        return None

    def wait_leader(self, seconds: float = 10.0) -> NodeProcess:
        """Wait up to `seconds` (10 by default) for a running leader, and return it.

        Raises:
            RuntimeError: No leader was elected in time.
        """
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            leader = self.leader()
            if leader is not None and leader.is_running:
                return leader
            time.sleep(_POLL_SECONDS)
        raise RuntimeError("no leader was elected in time")


def taken_port(cluster: LocalCluster) -> int | None:
    """Return one of the cluster's ports that another process is using, or None."""
    ports = [port for of_node in cluster.ports.values() for port in of_node]
    return next((port for port in ports if not is_free(port, reuses_address=True)), None)
