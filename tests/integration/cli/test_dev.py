"""`raftq dev` runs a local cluster, restarts killed nodes, and cleans up after itself."""

import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import pytest
from tests.support.fork_server import Program
from tests.support.ports import free_base_port
from tests.support.processes import children_of, exists
from tests.support.real_nodes.clusters import raftq, raftq_inside, start_raftq, wait_until

from raftq.cli.commands.dev import NodeRestarter
from raftq.cli.readiness import ask
from raftq.local_cluster import LocalCluster
from raftq.storage.data_dir import IDENTITY_NAME


class Dev:
    """A running `raftq dev`."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self.directory = directory
        self.base = free_base_port()
        self.process = start_raftq(
            "dev", "--base-port", str(self.base), *arguments, TMPDIR=str(directory)
        )
        self.printed: dict[str, Any] = {}

    def wait_started(self) -> None:
        """Read the JSON that it prints once it serves."""
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"raftq dev exited: {self.process.communicate(timeout=60)[1]}"
        self.printed = json.loads(line)

    def nodes(self) -> list[int]:
        """Return the process ids of its nodes."""
        return children_of(self.process.pid)

    def end(self, number: signal.Signals) -> tuple[int, str]:
        """Send a signal and return (exit code, stderr)."""
        self.process.send_signal(number)
        _, err = self.process.communicate(timeout=60)
        return self.process.returncode, err


@pytest.fixture
def started(tmp_path: Path) -> Generator[Callable[..., Dev]]:
    made: list[Dev] = []

    def start(*arguments: str) -> Dev:
        dev = Dev(tmp_path, *arguments)
        made.append(dev)
        return dev

    yield start
    for dev in made:
        if dev.process.poll() is None:
            dev.process.terminate()
        dev.process.communicate(timeout=60)


def gone(pids: list[int]) -> bool:
    return not any(map(exists, pids))


@pytest.mark.parametrize(
    ("number", "size"), [(signal.SIGINT, 3), (signal.SIGTERM, 1), (signal.SIGHUP, 1)]
)
def test_dev_serves_until_a_signal_and_leaves_nothing_behind(
    started: Callable[..., Dev], tmp_path: Path, number: signal.Signals, size: int
) -> None:
    dev = started("--json", "--nodes", str(size))
    dev.wait_started()
    assert [node["id"] for node in dev.printed["nodes"]] == ["n1", "n2", "n3"][:size]
    assert set(dev.printed) == {"addresses", "leader", "nodes"}
    assert all(set(node) == {"id", "native", "http", "log"} for node in dev.printed["nodes"])
    assert raftq("enqueue", "q", "x", RAFTQ_ADDRESSES=dev.printed["addresses"]).code == 0
    pids = dev.nodes()
    assert len(pids) == size
    code, err = dev.end(number)
    assert (code, err) == (0, "stopping; a second Ctrl-C kills the nodes\n")
    assert gone(pids)
    assert list(tmp_path.iterdir()) == []


def test_killed_or_stopped_nodes_do_not_prevent_shutdown(
    started: Callable[..., Dev], tmp_path: Path
) -> None:
    dev = started("--json")
    dev.wait_started()
    pids = dev.nodes()
    os.kill(pids[0], signal.SIGKILL)
    os.kill(pids[1], signal.SIGSTOP)
    code, err = dev.end(signal.SIGINT)
    assert code == 0 and "stopping" in err
    assert gone(pids)
    assert list(tmp_path.iterdir()) == []


def test_a_signal_during_the_start_leaves_nothing_behind(
    started: Callable[..., Dev], tmp_path: Path
) -> None:
    dev = started("--json")
    wait_until(dev.nodes)
    pids = dev.nodes()
    dev.end(signal.SIGTERM)
    assert gone(pids)
    assert list(tmp_path.iterdir()) == []


def test_dev_prints_instructions_and_pids_and_restarts_a_killed_node(
    started: Callable[..., Dev],
) -> None:
    dev = started("--nodes", "3")
    assert dev.process.stdout is not None
    assert "3 nodes are running" in dev.process.stdout.readline()
    pids = dev.nodes()
    os.kill(pids[0], signal.SIGKILL)
    assert dev.process.stderr is not None
    assert dev.process.stderr.readline().startswith("n1 was killed by signal 9; restarting")
    restarted = dev.process.stderr.readline()
    (new_pid,) = set(dev.nodes()) - set(pids)
    assert restarted == f"n1 restarted, pid {new_pid}\n"
    wait_until(lambda: ask(f"127.0.0.1:{dev.base + 11}", 1.0)[0])
    dev.process.send_signal(signal.SIGINT)
    # `communicate` would not see what was read into the buffer together with the first line.
    out = dev.process.stdout.read()
    assert "export RAFTQ_ADDRESSES=127.0.0.1:" in out
    assert "raftq enqueue notes" in out and "curl" in out
    assert all(f"n{number}  pid {pid} " in out for number, pid in enumerate(pids, 1))
    dev.process.wait(60)
    assert gone([*pids, new_pid])


def test_node_that_cannot_start_is_not_restarted_again(started: Callable[..., Dev]) -> None:
    dev = started("--json", "--nodes", "1")
    dev.wait_started()
    (Path(dev.printed["nodes"][0]["log"]).with_suffix("") / IDENTITY_NAME).write_text("damaged")
    os.kill(dev.nodes()[0], signal.SIGKILL)
    assert dev.process.stderr is not None
    _, restarted, failed = (dev.process.stderr.readline() for _ in range(3))
    assert restarted.startswith("n1 restarted") and "will not be restarted; see " in failed
    assert dev.nodes() == []


def test_node_that_keeps_crashing_at_startup_is_restarted_three_times(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    crash = ("-c", "import os; os.kill(os.getpid(), 9)")
    (node,) = LocalCluster(tmp_path, size=1, program=crash).nodes
    node.start()
    restarter = NodeRestarter(node)
    for now in range(0, 200, 10):
        wait_until(lambda: not node.is_running)
        restarter.poll(now)
    lines = capsys.readouterr().err.splitlines()
    assert sum(line.startswith("n1 restarted") for line in lines) == 3
    assert "will not be restarted" in lines[-1]


def test_a_kept_data_directory_is_used_again(started: Callable[..., Dev], tmp_path: Path) -> None:
    data = tmp_path / "data"
    for state in (True, False):
        dev = started("--json", "--nodes", "1", "--data-dir", str(data))
        dev.wait_started()
        task_id = "01890000-0000-7000-8000-000000000001"
        address = dev.printed["addresses"]
        added = raftq("enqueue", "q", "x", "--id", task_id, "--json", RAFTQ_ADDRESSES=address)
        assert json.loads(added.out)["created"] is state
        dev.end(signal.SIGINT)
    assert [each.name for each in tmp_path.iterdir()] == ["data"]


def test_taken_port_is_rejected_with_advice(tmp_path: Path) -> None:
    base = free_base_port()
    with socket.create_server(("127.0.0.1", base + 12)):
        ended = raftq("dev", "--base-port", str(base), TMPDIR=str(tmp_path))
    assert (ended.code, ended.out) == (1, "")
    assert str(base + 12) in ended.err and "--base-port" in ended.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "arguments", [("--nodes", "2"), ("--nodes", "x"), ("--base-port", "70000")]
)
def test_bad_settings_of_dev_are_usage_errors(arguments: tuple[str, ...]) -> None:
    ended = raftq_inside("dev", *arguments)
    assert (ended.code, ended.out) == (2, "")


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ((), "node_id is missing"),
        (("--node-id", "n 1"), "node_id is 'n 1'"),
        (("--node-id", "n1", "--data-dir", "d", "--cluster", "n1"), "cluster is 'n1'"),
    ],
)
def test_bad_settings_of_a_node_name_the_setting(arguments: tuple[str, ...], named: str) -> None:

    ended = Program.run(
        [sys.executable, "-m", "raftq.node.main", *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={key: value for key, value in os.environ.items() if not key.startswith("RAFTQ_")},
    )
    assert (ended.returncode, ended.stdout) == (2, "")
    assert named in ended.stderr
