"""The node processes of a chaos run."""

import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Final

from raftq.local_cluster import LocalCluster, NodeProcess, free_ports
from raftq.selftest.chaos.harness.disks import LoopDisk
from raftq.selftest.chaos.harness.network import NamespaceNetwork
from raftq.selftest.chaos.harness.security import Secrets
from raftq.selftest.chaos.harness.shim import Shim

NATIVE_PORT: Final = 7601

STOP_SECONDS: Final = 15.0

_HTTP_PORT: Final = 7611

_PEER_PORT: Final = 7621


class ChaosNode(NodeProcess):
    """A node into which faults can be injected.

    Without a `network` it listens on loopback, and without a `disk` it uses a plain directory.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        number: int,
        network: NamespaceNetwork | None,
        disk: LoopDisk | None,
        shim: Shim | None,
    ) -> None:
        super().__init__(cluster, number)
        self._network = network
        self.disk = disk
        self.shim = shim
        self.lives = 0
        """How many times the process has been started."""
        self.is_wiped = False
        self.is_without_power = False
        self.secrets: Secrets | None = None
        self.on_start: Callable[[ChaosNode], None] = lambda _: None
        if disk is not None:
            self.directory = disk.directory / "data"

    @property
    def native(self) -> str:
        return super().native if self._network is None else self._at(NATIVE_PORT)

    @property
    def http(self) -> str:
        return super().http if self._network is None else self._at(_HTTP_PORT)

    @property
    def peer(self) -> str:
        return super().peer if self._network is None else self._at(_PEER_PORT)

    def _at(self, port: int) -> str:
        assert self._network is not None
        return f"{self._network.address(self.id)}:{port}"

    def command(self) -> list[str]:
        prefix = [] if self._network is None else self._network.prefix(self.id)
        flags = {} if self.secrets is None else self.secrets.flags(self.id)
        return [*prefix, *super().command(), *(f"--{name}={flags[name]}" for name in flags)]

    @property
    def host(self) -> str:
        return self.native.rpartition(":")[0]

    def get(self, path: str) -> tuple[int, bytes] | None:
        if self.secrets is None:
            return super().get(path)
        connection = HTTPSConnection(self.http, timeout=1.0, context=self.secrets.tls())
        try:
            headers = {"Authorization": f"Bearer {self.secrets.token}"}
            connection.request("GET", path, headers=headers)
            answer = connection.getresponse()
            return answer.status, answer.read()
        except (OSError, HTTPException):
            return None
        finally:
            connection.close()

    def environment(self) -> dict[str, str]:
        return {**super().environment(), **({} if self.shim is None else self.shim.environment)}

    def start(self) -> None:
        self.lives += 1
        super().start()
        self.on_start(self)
        self.is_wiped = False

    def signal_all(self, signal_number: signal.Signals) -> None:
        """Send a signal to the process and its snapshot writers."""
        assert self.process is not None
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal_number)

    def kill_at_once(self) -> None:
        self.signal_all(signal.SIGKILL)
        self.kill()

    def kill_alone(self) -> None:
        """SIGKILL only the node, so that its snapshot writer keeps running."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def pause(self) -> None:
        self.signal_all(signal.SIGSTOP)

    def resume(self) -> None:
        if self.is_running:
            self.signal_all(signal.SIGCONT)

    def power_off(self) -> None:
        """Cut the power. The node sends and writes nothing more, not even a TCP reset."""
        assert self.disk is not None
        self.is_without_power = True
        if self._network is not None:
            self._network.unplug(self.id)
        if self.is_running:
            self.pause()
        self.disk.cut_power()
        self.kill_at_once()

    def power_on(self) -> None:
        assert self.disk is not None
        self.disk.unmount()
        self.disk.mount()
        if self._network is not None:
            self._network.plug(self.id)
        self.is_without_power = False
        self.start()

    def wait_exit(self, seconds: float) -> int | None:
        """Return the exit status, or None if the process does not exit in time."""
        assert self.process is not None
        with suppress(subprocess.TimeoutExpired):
            return self.process.wait(seconds)
        return None

    def wipe(self) -> None:
        _remove_all(self.directory)
        self.is_wiped = True


class TwinNode(ChaosNode):
    """A second process with another node's id and host, and an empty data directory."""

    def __init__(
        self, cluster: LocalCluster, of: ChaosNode, network: NamespaceNetwork | None
    ) -> None:
        super().__init__(cluster, int(of.id.removeprefix("n")), network, None, None)
        self.directory = of.directory.with_name(f"{of.id}-twin")
        self.log = cluster.directory / f"{of.id}-twin.log"
        self.secrets = of.secrets
        self._ports: dict[int, int] = dict(
            zip((NATIVE_PORT, _HTTP_PORT, _PEER_PORT), free_ports(3), strict=True)
        )

    def _at(self, port: int) -> str:
        return f"{self._host}:{self._ports[port]}"

    @property
    def _host(self) -> str:
        return "127.0.0.1" if self._network is None else self._network.address(self.id)

    @property
    def native(self) -> str:
        return self._at(NATIVE_PORT)

    @property
    def http(self) -> str:
        return self._at(_HTTP_PORT)

    @property
    def peer(self) -> str:
        return self._at(_PEER_PORT)


def _remove_all(directory: Path) -> None:
    for path, directories, names in os.walk(directory, topdown=False):
        for name in names:
            (Path(path) / name).unlink()
        for name in directories:
            (Path(path) / name).rmdir()


class ChaosCluster(LocalCluster):
    def __init__(
        self,
        directory: Path,
        size: int,
        settings: dict[str, str],
        network: NamespaceNetwork | None,
        disks: dict[str, LoopDisk],
        shims: dict[str, Shim],
    ) -> None:
        super().__init__(directory, size, settings=settings)
        self.members = [
            ChaosNode(self, number, network, disks.get(f"n{number}"), shims.get(f"n{number}"))
            for number in range(1, size + 1)
        ]
        self.nodes = [*self.members]

    def chaos_leader(self) -> ChaosNode | None:
        """Return the leader of the highest term that any reachable node reports."""
        best: tuple[int, str] | None = None
        for node in self.members:
            view = node.view() if node.is_running else None
            if view is not None and (leader := view["leader"]):
                term = view["term"]
                assert isinstance(term, int) and isinstance(leader, str)
                best = max(best or (0, ""), (term, leader))
        return None if best is None else next(n for n in self.members if n.id == best[1])

    def stop_cleanly(self) -> dict[str, int | None]:
        """SIGTERM every node once, followers first, and return their exit codes."""
        leader = self.chaos_leader()
        for node in sorted(self.members, key=lambda node: node is leader):
            node.send(signal.SIGTERM)
        return {node.id: node.wait_exit(STOP_SECONDS) for node in self.members}

    def leader(self) -> NodeProcess | None:
        return self.chaos_leader()
