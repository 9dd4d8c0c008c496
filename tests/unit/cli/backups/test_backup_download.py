"""A backup download keeps a complete file or nothing, and retries when that may help."""

import json
import os
import threading
from collections.abc import Callable, Generator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import typer

from raftq.cli.backups.download import Sources, download
from raftq.protocol import limits
from raftq.storage.backups import BackupMeta, encode_backup

META = BackupMeta(7, 3, "beef", "cafe", "n1", 1_700_000_000_000, "0.1.0")
WHOLE = b"".join(encode_backup(META, [b"x" * 1_000, b"y" * 1_000]))
METADATA = {
    **{"bytes": len(WHOLE), "index": 7, "state_hash": "beef", "cluster_id": "cafe"},
    **{"node": "n1", "taken_at_ms": 1_700_000_000_000},
}
Answer = Callable[[BaseHTTPRequestHandler], None]


def whole(handler: BaseHTTPRequestHandler) -> None:
    send_chunks(handler, WHOLE, is_ended=True)


def cut(handler: BaseHTTPRequestHandler) -> None:
    send_chunks(handler, WHOLE[:500], is_ended=False)


def shortened(handler: BaseHTTPRequestHandler) -> None:
    """Simulate a proxy that terminates a truncated response properly."""
    send_chunks(handler, WHOLE[:-1], is_ended=True)


def damaged(handler: BaseHTTPRequestHandler) -> None:
    send_chunks(handler, WHOLE[:700] + b"?" + WHOLE[701:], is_ended=True)


def something_else(handler: BaseHTTPRequestHandler) -> None:
    send_chunks(handler, b"<html>login</html>", is_ended=True)


def error_response(status: int, code: str) -> Answer:
    def answer(handler: BaseHTTPRequestHandler) -> None:
        body = json.dumps({"code": code, "detail": f"detail of {code}"}).encode()
        handler.send_response(status)
        handler.send_header("Content-Length", str(len(body)))
        handler.end_headers()
        handler.wfile.write(body)

    return answer


def silent(handler: BaseHTTPRequestHandler) -> None:
    handler.rfile.read()  # This returns when the command disconnects.
    handler.close_connection = True


def send_chunks(handler: BaseHTTPRequestHandler, data: bytes, *, is_ended: bool) -> None:
    handler.send_response(200)
    handler.send_header("Transfer-Encoding", "chunked")
    handler.end_headers()
    for start in range(0, len(data), 300):
        piece = data[start : start + 300]
        handler.wfile.write(b"%x\r\n%s\r\n" % (len(piece), piece))
    if is_ended:
        handler.wfile.write(b"0\r\n\r\n")
    handler.close_connection = True


class Node:
    """A fake node that sends the given responses in order and then repeats the last."""

    def __init__(self) -> None:
        self.answers: list[Answer] = []
        self.requests: list[tuple[str, str | None]] = []
        node = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                node.requests.append((self.path, self.headers["Authorization"]))
                answers = node.answers
                (answers.pop(0) if len(answers) > 1 else answers[0])(self)

            def log_message(self, format: str, *args: object) -> None:
                """Keep the test's output clean."""

        self.server = HTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server.server_address[1]}"
        self._thread = threading.Thread(target=self.server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self.server.shutdown()
        self._thread.join()
        self.server.server_close()


@pytest.fixture
def node() -> Generator[Node]:
    node = Node()
    yield node
    node.close()


def fetch(node: Node, file: Path, timeout: float = 20.0) -> dict[str, object]:
    return download(file, lambda: Sources([node.address]), "linearizable", timeout)


def test_complete_backup_gets_its_final_name(node: Node, tmp_path: Path) -> None:
    node.answers = [whole]
    assert fetch(node, tmp_path / "a") == {"file": str(tmp_path / "a"), **METADATA}
    assert (tmp_path / "a").read_bytes() == WHOLE
    assert [path.name for path in tmp_path.iterdir()] == ["a"]
    assert node.requests[0][0].startswith("/v1/backup?consistency=linearizable&timeout_ms=")


@pytest.mark.slow
@pytest.mark.parametrize("answer", [cut, shortened, damaged, something_else])
def test_incomplete_backup_is_downloaded_again_from_the_start(
    node: Node, tmp_path: Path, answer: Answer
) -> None:
    node.answers = [
        answer,
        error_response(503, "no_leader"),
        error_response(429, "rate_limited"),
        whole,
    ]
    fetch(node, tmp_path / "a")
    assert (tmp_path / "a").read_bytes() == WHOLE
    assert len(node.requests) == 4


@pytest.mark.parametrize("answer", [cut, damaged, error_response(503, "not_ready")])
def test_timeout_leaves_no_file(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str], answer: Answer
) -> None:
    node.answers = [answer]
    with pytest.raises(typer.Exit) as caught:
        fetch(node, tmp_path / "a", timeout=0.5)
    assert caught.value.exit_code == 4
    assert "no backup could be taken in time; last error" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        ([silent], "timed out [no_leader]"),
        ([error_response(429, "rate_limited"), silent], "detail of rate_limited [rate_limited]"),
        ([cut, silent], "[not_ready]"),
    ],
)
def test_the_deadline_does_not_hide_why_the_backup_failed(node, tmp_path, capsys, answers, words):
    node.answers = answers
    with pytest.raises(typer.Exit):
        fetch(node, tmp_path / "a", timeout=1.5)
    assert words in " ".join(capsys.readouterr().err.split())


def test_the_node_gives_up_before_the_command_does(node, tmp_path):
    node.answers = [whole]
    fetch(node, tmp_path / "a", timeout=8.0)
    assert int(node.requests[0][0].partition("timeout_ms=")[2]) <= 4_000


def test_permanent_error_is_not_retried(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node.answers = [error_response(401, "forbidden")]
    with pytest.raises(typer.Exit) as caught:
        fetch(node, tmp_path / "a")
    assert caught.value.exit_code == 5 and "detail of forbidden" in capsys.readouterr().err
    assert len(node.requests) == 1 and list(tmp_path.iterdir()) == []


def test_the_next_node_is_asked_when_one_is_gone(node: Node, tmp_path: Path) -> None:
    node.answers = [whole]
    gone = Node()
    gone.close()
    download(tmp_path / "a", lambda: Sources([gone.address, node.address]), "stale", 20.0)
    assert (tmp_path / "a").read_bytes() == WHOLE


def test_the_token_of_the_environment_is_sent(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTQ_TOKEN", "rq_secret")
    node.answers = [whole]
    fetch(node, tmp_path / "a")
    assert node.requests[0][1] == "Bearer rq_secret"


def test_two_commands_never_write_to_one_file(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def another(handler: BaseHTTPRequestHandler) -> None:
        with pytest.raises(typer.Exit):
            fetch(node, tmp_path / "a")
        whole(handler)

    node.answers = [another]
    fetch(node, tmp_path / "a")
    assert "another backup to" in capsys.readouterr().err
    assert (tmp_path / "a").read_bytes() == WHOLE


def test_leftover_temporary_file_is_overwritten(node: Node, tmp_path: Path) -> None:
    (tmp_path / "a.new").write_bytes(b"left behind" * 1_000)
    node.answers = [whole]
    fetch(node, tmp_path / "a")
    assert (tmp_path / "a").read_bytes() == WHOLE


def test_download_does_not_use_the_journal_reserve(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    free = os.statvfs(tmp_path).f_bavail * os.statvfs(tmp_path).f_frsize
    monkeypatch.setattr(limits, "JOURNAL_RESERVE_BYTES", 2 * free)
    node.answers = [whole]
    with pytest.raises(typer.Exit) as caught:
        fetch(node, tmp_path / "a")
    assert caught.value.exit_code == 1
    assert "MiB of a disk are reserved for nodes" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_a_directory_that_cannot_be_written_is_named(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(typer.Exit) as caught:
        fetch(node, tmp_path / "missing" / "a")
    assert caught.value.exit_code == 1 and "missing/a cannot be written" in capsys.readouterr().err
    assert node.requests == []
