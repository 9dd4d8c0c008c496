"""The node certificates and the API token of a chaos run."""

import json
import ssl
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from raftq.common.interpreter import module_command

_CLIENT = "chaos"


@dataclass(frozen=True, slots=True)
class Secrets:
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

    def tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.ca)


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
