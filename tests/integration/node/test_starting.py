"""A node that cannot start exits with a specific status and one clear message."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from tests.support.real_nodes.nodes import call, raw_socket, wait_until

from raftq.local_cluster import LocalCluster, NodeProcess, free_ports
from raftq.storage.data_dir import DataDir

pytestmark = pytest.mark.fresh_processes

ENVIRONMENT = {key: value for key, value in os.environ.items() if not key.startswith("RAFTQ_")}


class Outcome:
    """The result of one attempt to start a node."""

    def __init__(self, *arguments: str) -> None:
        command = [sys.executable, "-m", "raftq.node.main", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=30, env=ENVIRONMENT)
        self.code = done.returncode
        self.output = done.stdout
        self.lines = done.stderr.splitlines()

    @property
    def message(self) -> str:
        """The final error message."""
        assert self.lines[-1].startswith("raftqd: "), self.lines
        assert not any("Traceback" in line for line in self.lines), self.lines
        return self.lines[-1]


def arguments(
    directory: Path, node: str = "n1", members: tuple[str, ...] = ("n1",), **settings: str
) -> list[str]:
    native, http, *peers = free_ports(2 + len(members))
    ports = dict(zip(members, peers, strict=True))
    values = {
        "node-id": node,
        "data-dir": str(directory),
        "native": f"127.0.0.1:{native}",
        "http": f"127.0.0.1:{http}",
        "peer": f"127.0.0.1:{ports[node]}",
        "cluster": ",".join(f"{name}=127.0.0.1:{port}" for name, port in ports.items()),
        **settings,
    }
    return [part for name, value in values.items() for part in (f"--{name}", value)]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """A node alone, with one task, that runs during these tests."""
    with LocalCluster(tmp_path_factory.mktemp("starting"), size=1) as cluster:
        (node,) = cluster.nodes
        body = {"tasks": [{"payload": "secret-payload-of-the-task"}]}
        assert call(node, "POST", "/v1/queues/q/tasks", body).status == 201
        yield node


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of a cleanly stopped single node with some tasks."""
    directory = tmp_path_factory.mktemp("stopped")
    with LocalCluster(directory, size=1) as cluster:
        (node,) = cluster.nodes
        for _ in range(5):
            body = {"tasks": [{"id": str(uuid4()), "payload": "x" * 1_000}]}
            assert call(node, "POST", "/v1/queues/q/tasks", body).status == 201
    return directory / "n1"


RELOADED_WHILE_IT_STARTS = """
import os, signal
from raftq.node.main import main
from raftq.storage.data_dir import DataDir
really_open = DataDir.open
def open_and_signal(*arguments, **settings):
    os.kill(os.getpid(), signal.SIGHUP)
    return really_open(*arguments, **settings)
DataDir.open = open_and_signal
main()
"""


def test_reload_signal_during_startup_is_handled_afterwards(tmp_path: Path) -> None:
    command = [sys.executable, "-c", RELOADED_WHILE_IT_STARTS, *arguments(tmp_path / "n1")]
    log = tmp_path / "log"
    with log.open("wb") as output:
        node = subprocess.Popen(command, stdout=output, stderr=output, env=ENVIRONMENT)
    try:
        wait_until(
            lambda: "certificates_read" in log.read_text() or node.poll() is not None, "it", 60
        )
        assert "node_started" in log.read_text()
    finally:
        node.terminate()
        assert node.wait(30) == 0, log.read_text()


def test_a_wrong_setting_is_code_2_and_named(tmp_path: Path) -> None:
    wrong = Outcome(*arguments(tmp_path, http="7611"))
    assert wrong.code == 2
    assert "http is '7611' (from --http); expected host:port" in wrong.message
    missing = Outcome("--node-id", "n1")
    assert missing.code == 2
    assert "data_dir is missing: set --data-dir, RAFTQ_DATA_DIR" in missing.message
    assert not list(tmp_path.iterdir()), "nothing is written before the settings are right"


def test_help_and_version_are_code_0() -> None:
    assert Outcome("--version").output.startswith("raftqd 0.")
    assert "--election-timeout-ms" in Outcome("--help").output


def test_a_directory_in_use_is_code_4_and_names_the_process(running: NodeProcess) -> None:
    second = Outcome(*arguments(running.directory))
    assert second.code == 4
    assert running.process is not None
    assert f"{running.directory} is in use by process {running.process.pid}" in second.message
    assert call(running, "GET", "/readyz").status == 200


def test_a_directory_of_another_node_is_code_4(stopped: Path) -> None:
    other = Outcome(*arguments(stopped, node="n2", members=("n2",)))
    assert other.code == 4
    assert "belongs to node n1" in other.message and "node n2" in other.message


def test_an_unused_directory_of_other_members_is_code_4(tmp_path: Path) -> None:
    DataDir.open(tmp_path, node_id="n1", members=["n1"]).close()
    other = Outcome(*arguments(tmp_path, members=("n1", "n2", "n3")))
    assert other.code == 4
    assert "members n1" in other.message and "n1, n2, n3" in other.message


def test_directory_with_foreign_files_is_code_4(tmp_path: Path) -> None:
    (tmp_path / "holiday.jpg").write_bytes(b"x")
    foreign = Outcome(*arguments(tmp_path))
    assert foreign.code == 4
    assert "holiday.jpg" in foreign.message


def test_a_directory_that_cannot_be_made_is_code_4(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"x")
    blocked = Outcome(*arguments(file / "data"))
    assert blocked.code == 4
    assert "data_dir" in blocked.message and str(file) in blocked.message


@pytest.mark.parametrize("listener", ["native", "http", "peer"])
def test_a_taken_address_is_code_3_and_named(
    running: NodeProcess, tmp_path: Path, listener: str
) -> None:
    address = {"native": running.native, "http": running.http, "peer": running.peer}[listener]
    taken = Outcome(*arguments(tmp_path), f"--{listener}", address)
    assert taken.code == 3
    assert f"{listener} is {address}" in taken.message
    assert "in use" in taken.message


def test_damage_in_the_middle_is_code_5_with_path_offset_and_advice(
    stopped: Path, tmp_path: Path
) -> None:
    directory = tmp_path / "n1"
    shutil.copytree(stopped, directory)
    segment = min((directory / "journal").iterdir())
    content = bytearray(segment.read_bytes())
    content[len(content.rstrip(b"\0")) // 2] ^= 0xFF  # The segment ends in preallocated zeros.
    segment.write_bytes(content)
    damaged = Outcome(*arguments(directory))
    assert damaged.code == 5
    assert str(segment) in damaged.message
    assert re.search(r"at byte \d+", damaged.message)
    assert "start the node with an empty one" in damaged.message
    assert segment.read_bytes() == content, "nothing is repaired behind the operator's back"


LOG_KEYS = {"ts", "level", "event", "node"}


def test_logs_are_json_lines_with_fixed_keys_and_no_payloads(running: NodeProcess) -> None:
    call(running, "POST", "/v1/queues/q/tasks", b'{"tasks":[{"payload":"secret-payload"')
    call(running, "POST", "/v1/queues/q/tasks", {"tasks": [{"payload": 1, "secret-payload": 2}]})
    lease = {"worker": "w", "lease_ms": 60_000}
    (leased,) = call(running, "POST", "/v1/queues/q/leases", lease).json["leases"]
    result = {"result": "secret-payload"}
    assert call(running, "POST", f"/v1/leases/{leased['token']}/ack", result).status == 200
    text = running.log.read_text()
    assert "secret-payload" not in text
    lines = [json.loads(line) for line in text.splitlines()]
    assert lines
    for line in lines:
        assert set(line) >= LOG_KEYS, line
        assert line["node"] == "n1"
        assert line["level"] in {"debug", "info", "warning", "error", "critical"}
        assert line["ts"].endswith("Z")
    assert "node_started" in {line["event"] for line in lines}


def test_a_client_that_goes_away_is_no_error_in_the_log(running: NodeProcess) -> None:
    for address in (running.native, running.http, running.peer):
        for data in (b"", b"\x00\x01garbage\r\n\r\n", b"GET /v1/cluster HTTP/1.1\r\n\r\n"):
            with raw_socket(address) as sock:
                sock.sendall(data)
    assert call(running, "GET", "/readyz").status == 200
    levels = [json.loads(line)["level"] for line in running.log.read_text().splitlines()]
    assert not {"error", "critical"} & set(levels)


def test_pythonoptimize_does_not_disable_asserts_in_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    with LocalCluster(tmp_path, size=1) as cluster:
        process = cluster.nodes[0].process
        assert process is not None
        environment = Path(f"/proc/{process.pid}/environ").read_bytes()
    assert b"PYTHONOPTIMIZE" not in environment
