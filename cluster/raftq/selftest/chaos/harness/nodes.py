"""The node processes of a chaos run."""

import json
import os
import shutil
import signal
import ssl
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPSConnection
from pathlib import Path
from typing import Final

from raftq.common.interpreter import module_command
from raftq.local_cluster import LocalCluster, NodeProcess, free_ports
from raftq.selftest.chaos.harness.disks import LoopDisk
from raftq.selftest.chaos.harness.network import NamespaceNetwork
from raftq.selftest.chaos.harness.shim import Shim

_STOP_SECONDS: Final = 15.0
_PORTS: Final = (7601, 7611, 7621)
"""The native, HTTP and peer ports of a node that has its own network namespace."""
_CLIENT = "chaos"


@dataclass(frozen=True, slots=True)
class Secrets:
    """The node certificates and the API token of a chaos run."""

    directory: Path
    token: str = field(repr=False)

    @property
    def ca(self) -> Path:
        return self.directory / "ca.crt"

    def flags(self, node: str) -> dict[str, str]:
        certificate, key = str(self.directory / f"{node}.crt"), str(self.directory / f"{node}.key")
        return {
            "peer-tls-ca": str(self.ca),
            "peer-tls-cert": certificate,
            "peer-tls-key": key,
            "client-tls-cert": certificate,
            "client-tls-key": key,
            "tokens-file": str(self.directory / "tokens"),
        }


def new_secrets(directory: Path, hosts: dict[str, str]) -> Secrets:
    """Create certificates and a token with the CLI, as an operator would."""
    nodes = [f"--node={node}={host}" for node, host in hosts.items()]
    _raftq("certs", "new", "--out", str(directory), *nodes)
    made = json.loads(_raftq("token", "new", _CLIENT, "--json"))
    (directory / "tokens").write_text(made["line"] + "\n")
    return Secrets(directory, made["token"])


def _raftq(*arguments: str) -> str:
    command = [*module_command("raftq.cli.main"), *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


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
        self.prefix = [] if network is None else network.prefix(self.id)
        self.host = "127.0.0.1" if network is None else network.address(self.id)
        self._ports: Sequence[int] = cluster.ports[self.id] if network is None else _PORTS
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
    def required_shim(self) -> Shim:
        assert self.shim is not None, "the fault must declare Need.SHIM"
        return self.shim

    def _address(self, port_index: int) -> str:
        return f"{self.host}:{self._ports[port_index]}"

    def command(self) -> list[str]:
        flags = {} if self.secrets is None else self.secrets.flags(self.id)
        return [*self.prefix, *super().command(), *(f"--{name}={flags[name]}" for name in flags)]

    def get(self, path: str) -> tuple[int, bytes] | None:
        if self.secrets is None:
            return super().get(path)
        tls = ssl.create_default_context(cafile=self.secrets.ca)
        connection = HTTPSConnection(self.http, timeout=1.0, context=tls)
        return self._get(connection, path, Authorization=f"Bearer {self.secrets.token}")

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

    def wait_exit(self, seconds: float = _STOP_SECONDS) -> int | None:
        """Return the exit status, or None if the process does not exit in time."""
        assert self.process is not None
        with suppress(subprocess.TimeoutExpired):
            return self.process.wait(seconds)
        return None

    def wipe(self) -> None:
        shutil.rmtree(self.directory)
        self.directory.mkdir(mode=0o700)
        self.is_wiped = True


class TwinNode(ChaosNode):
    """A second process with another node's id and host, and an empty data directory."""

    def __init__(self, of: ChaosNode) -> None:
        super().__init__(of._cluster, int(of.id.removeprefix("n")), of._network, None, None)
        self.directory = of.directory.with_name(f"{of.id}-twin")
        self.log = of.log.with_name(f"{of.id}-twin.log")
        self.secrets = of.secrets
        self._ports = free_ports(3)


class ChaosCluster(LocalCluster):
    def leader(self) -> NodeProcess | None:
        """Return the leader of the highest term that any reachable node reports."""
        views = [node.view() for node in self.nodes if node.is_running]
        reported = [(view["term"], view["leader"]) for view in views if view and view["leader"]]
        _, leader_id = max(reported, default=(0, None))
        return next((node for node in self.nodes if node.id == leader_id), None)
