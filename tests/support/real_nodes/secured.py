"""A real cluster with certificates and tokens that were created by the documented commands."""

import json
import os
from http.client import HTTPException
from pathlib import Path

from tests.support.real_nodes.clusters import raftq_inside

from raftq.cli.readiness import http_connection
from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.protocol.auth.credentials import token_hash

NAME = "app"


def make_certificates(directory: Path, *nodes: str) -> None:
    """Run `raftq certs new`."""
    words = [word for node in nodes for word in ("--node", node)]
    made = raftq_inside("certs", "new", "--out", str(directory), *words)
    assert made.code == 0, made.err


def token_line(name: str, token: str) -> str:
    """Return the line of a tokens file that authorizes a token."""
    return f"{name}:{token_hash(token)}"


def make_token(name: str = NAME, *options: str) -> tuple[str, str]:
    """Run `raftq token new` and return (token, line)."""
    made = json.loads(raftq_inside("token", "new", name, *options, "--json").out)
    return made["token"], made["line"]


def replace(path: Path, text: str) -> None:
    """Replace a file as an editor does."""
    new = path.with_name(path.name + ".new")
    new.write_text(text)
    os.replace(new, path)


class SecuredNode(NodeProcess):
    """A node that requires certificates and tokens."""

    def __init__(self, cluster: "SecuredCluster", number: int) -> None:
        super().__init__(cluster, number)
        self._secured = cluster
        certs = cluster.certs
        self.files = {
            "RAFTQ_PEER_TLS_CA": certs / "ca.crt",
            "RAFTQ_PEER_TLS_CERT": certs / f"{self.id}.crt",
            "RAFTQ_PEER_TLS_KEY": certs / f"{self.id}.key",
            "RAFTQ_CLIENT_TLS_CERT": certs / f"{self.id}.crt",
            "RAFTQ_CLIENT_TLS_KEY": certs / f"{self.id}.key",
            "RAFTQ_TOKENS_FILE": cluster.tokens,
        }

    def environment(self) -> dict[str, str]:
        return super().environment() | {name: str(path) for name, path in self.files.items()}

    def get(self, path: str, token: str | None = None) -> tuple[int, bytes] | None:
        """Return (status, body) of an HTTPS GET, or None if the node does not answer."""
        connection = http_connection(self.http, 5.0, str(self._secured.ca))
        try:
            bearer = f"Bearer {token or self._secured.token}"
            connection.request("GET", path, headers={"Authorization": bearer})
            answer = connection.getresponse()
            return answer.status, answer.read()
        except OSError, HTTPException:
            return None
        finally:
            connection.close()


class SecuredCluster(LocalCluster):
    """Three nodes with everything that docs/operating/security.md advises."""

    def __init__(
        self, directory: Path, settings: dict[str, str] | None = None, size: int = 3
    ) -> None:
        super().__init__(directory, size, settings=settings)
        self.certs = directory / "certs"
        self.ca = self.certs / "ca.crt"
        self.tokens = directory / "tokens"
        make_certificates(self.certs, "n1", "n2", "n3")
        self.token, line = make_token()
        self.tokens.write_text(line + "\n")
        self.secured = [SecuredNode(self, number) for number in range(1, size + 1)]
        self.nodes[:] = self.secured

    @property
    def variables(self) -> dict[str, str]:
        """The environment of a client of this cluster."""
        return {
            "RAFTQ_ADDRESSES": self.addresses,
            "RAFTQ_TOKEN": self.token,
            "RAFTQ_TLS_CA": str(self.ca),
        }
