"""A real cluster in which every node has its own tokens file. A token equals its name."""

import signal
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path

from tests.support.real_nodes.nodes import wait_until
from tests.support.real_nodes.secured import replace, token_line

from raftq.local_cluster import LocalCluster, NodeProcess


def line(name: str, options: str = "", *, token: str = "", days: float | None = None) -> str:
    """Return a line of a tokens file. The token expires in `days`, which may be negative."""
    if days is not None:
        options += f":expires={datetime.now(UTC) + timedelta(days=days):%Y%m%dT%H%M%SZ}"
    return token_line(name, token or name) + options


ADMIN = line("admin")


class OwnTokensNode(NodeProcess):
    def __init__(self, cluster: LocalCluster, number: int) -> None:
        super().__init__(cluster, number)
        self.tokens = cluster.directory / f"{self.id}.tokens"
        self.tokens.write_text(ADMIN)

    def environment(self) -> dict[str, str]:
        return super().environment() | {"RAFTQ_TOKENS_FILE": str(self.tokens)}

    def get(self, path: str) -> tuple[int, bytes] | None:
        connection = HTTPConnection(self.http, timeout=30)
        return self._get(connection, path, Authorization="Bearer admin")

    def write_tokens(self, *lines: str) -> None:
        """Replace the file, and wait until the node has read it."""
        before = self._reloads()
        replace(self.tokens, "\n".join(lines))
        self.send(signal.SIGHUP)
        wait_until(lambda: self._reloads() > before, f"{self.id} to read its tokens")

    def _reloads(self) -> int:
        return self.log.read_text().count("tokens_file_re")  # It was read or refused.


class OwnTokensCluster(LocalCluster):
    def __init__(self, directory: Path, size: int = 3) -> None:
        super().__init__(directory, size)
        self.own = [OwnTokensNode(self, number) for number in range(1, size + 1)]
        self.nodes[:] = self.own

    def write_tokens(self, *lines: str) -> None:
        for node in self.own:
            node.write_tokens(*lines)
