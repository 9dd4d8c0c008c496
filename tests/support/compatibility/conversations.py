"""Records requests to a node with the responses that programs rely on.

Each file in `tests/fixtures/contract` has requests (`> …`) with their responses below. The test
replays the requests. `python -m tests.support.compatibility.conversations` rewrites the responses,
so the git diff shows what programs will notice.

Timestamps, addresses, hashes and log indexes are masked. The OpenAPI document is split into lines
so that a diff is readable.
"""

import ast
import re
import socket
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgpack
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.nodes import call

from raftq.local_cluster import LocalCluster, NodeProcess

DIRECTORY: Final = Path(__file__).parents[2] / "fixtures" / "contract"
_MASKS: Final = (
    (re.compile(r"\b1[6-9]\d{11}\b"), "<instant>"),
    (re.compile(r"(True\]\], )\d{6,}"), r"\1<bytes>"),
    (re.compile(r"127\.0\.0\.1:\d+"), "<address>"),
    (
        re.compile(
            r'("(?:index|applied_index|commit_index|revision|term|until|disk_free_bytes)":)\d+'
        ),
        r"\1<n>",
    ),
    (re.compile(r'("(?:lag_ms|lease_left_ms)":)\d+'), r"\1<ms>"),
    (re.compile(r'("(?:state_hash|cluster_id)":)"\w+"'), r"\1<hash>"),
    (re.compile(r'("version":)"[^"]+"'), r"\1<version>"),
    (re.compile(r"'\d+\.\d+\.\d+'"), "<version>"),
    (re.compile(r"'[0-9a-f]{16,32}'"), "<hash>"),
    (re.compile(r'(\},|\],)(?="(?:/|get|put|post|patch|delete|\w+Answer|\w+Body))'), r"\1\n"),
)


def _masked(text: str) -> str:
    for pattern, mask in _MASKS:
        text = pattern.sub(mask, text)
    return text


def ask_http(node: NodeProcess) -> Callable[[str], str]:
    """Return a function that sends `POST /path {"json": …}` or `POST /path Name:value {…}`."""

    def answer(request: str) -> str:
        method, path, *rest = request.split(" ", 2)
        body = rest[0] if rest else ""
        headers = dict[str, str]()
        while match := re.match(r"([A-Z][\w-]+):(\S+) ?", body):
            headers[match[1]] = match[2]
            body = body[match.end() :]
        found = call(node, method, path, body.encode() if body else None, headers)
        kind = found.headers.get("content-type", "")
        retry = " retry" if "retry-after" in found.headers else ""
        return _masked(f"{found.status} {kind}{retry}\n{found.body.decode()}".strip())

    return answer


def ask_native(sock: socket.socket) -> Callable[[str], str]:
    """Return a function that sends `method [timeout_ms, field, …]`, given as Python literals."""
    answers = msgpack.Unpacker(raw=False, strict_map_key=False)
    ids = iter(range(1_000))

    def answer(request: str) -> str:
        method, _, params = request.partition(" ")
        sock.sendall(msgpack.packb([0, next(ids), method, ast.literal_eval(params)]))
        while True:
            for message in answers:
                return _masked(repr(message))
            received = sock.recv(65_536)
            assert received, f"the node closed the connection after {request}"
            answers.feed(received)

    return answer


def requests_of(name: str) -> list[str]:
    lines = (DIRECTORY / name).read_text().splitlines()
    return [line.removeprefix("> ") for line in lines if line.startswith("> ")]


def converse(requests: list[str], ask: Callable[[str], str]) -> str:
    return "\n".join(f"> {request}\n{ask(request)}\n" for request in requests)


def conversations() -> dict[str, str]:
    """Return every conversation, with the answers of a new node."""
    found = dict[str, str]()
    with tempfile.TemporaryDirectory() as directory:
        with LocalCluster(Path(directory) / "http", size=1) as cluster:
            found["http.txt"] = converse(requests_of("http.txt"), ask_http(cluster.wait_leader()))
        with LocalCluster(Path(directory) / "native", size=1) as cluster:
            # Responses contain log indexes, and a timer appends the member list after the founding.
            wait_until(lambda: cluster.nodes[0].view()["applied_index"] >= 5)
            host, _, port = cluster.wait_leader().native.rpartition(":")
            with socket.create_connection((host, int(port)), 30) as sock:
                found["native.txt"] = converse(requests_of("native.txt"), ask_native(sock))
    return found


if __name__ == "__main__":
    for name, text in conversations().items():
        (DIRECTORY / name).write_text(text)
