"""The tutorial's files and commands work in order and print the documented output.

An `sh` block keeps running in a terminal of its own. A `console` block lists commands with their
output, in which `...` stands for anything.
"""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest
from tests.support.documentation.manual import Page
from tests.support.ports import free_base_port
from tests.support.real_nodes import nodes
from tests.support.real_nodes.clusters import ENVIRONMENT, raftq_inside, wait_until

from raftq.local_cluster import free_ports

PAGE = Page("getting-started/tutorial.md")
WAIT_SECONDS = 60


class Reader:
    """Types the tutorial's commands, with free ports and a tenth of the pages."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.base_port = free_base_port()
        (self.site_port,) = free_ports(1)
        self.addresses = ",".join(f"127.0.0.1:{self.base_port + n}" for n in (1, 2, 3))
        self.environment = ENVIRONMENT | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "RAFTQ_ADDRESSES": self.addresses,
            "TMPDIR": str(directory),
            "no_proxy": "127.0.0.1",
        }
        self.processes: list[subprocess.Popen[bytes]] = []
        for name, source in PAGE.files.items():
            (directory / name).write_text(self.adapt(source))

    def adapt(self, text: str) -> str:
        text = re.sub(r"\b60(\d)\b", r"6\1", text)
        text = re.sub(r"\b8000\b", str(self.site_port), text)
        return text.replace("raftq dev", f"raftq dev --base-port {self.base_port}")

    def start(self, script: str) -> None:
        """Run a script in a new terminal. Its last command replaces the shell."""
        *setup, last = script.splitlines()
        with (self.directory / f"terminal{len(self.processes)}").open("wb") as output:
            process = subprocess.Popen(
                ["sh", "-ec", "\n".join([*setup, f"exec {last}"])],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.processes.append(process)

    def output(self, terminal: int) -> str:
        return (self.directory / f"terminal{terminal}").read_text()

    def finish(self, terminal: int) -> str:
        assert self.processes[terminal].wait(WAIT_SECONDS) == 0, self.output(terminal)
        return self.output(terminal)

    def run(self, command: str) -> str:
        self.start(command)
        return self.finish(len(self.processes) - 1)

    def leader(self) -> str:
        status = raftq_inside("cluster", "status", "--json", RAFTQ_ADDRESSES=self.addresses)
        return json.loads(status.out)["leader"]

    def close(self) -> None:
        for process in reversed(self.processes):
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGCONT)
            process.wait(WAIT_SECONDS)


@pytest.fixture
def reader(tmp_path):
    reader = Reader(tmp_path)
    yield reader
    reader.close()


def matches(documented: str, printed: str) -> bool:
    pattern = re.escape(" ".join(documented.split())).replace(re.escape("..."), ".*")
    return re.fullmatch(pattern, " ".join(printed.split())) is not None


def test_no_task_is_lost_when_the_reader_kills_the_leader(reader):
    cluster, site, worker = map(reader.adapt, PAGE.blocks("sh"))
    reader.start(cluster)
    reader.start(site)
    wait_until(lambda: "Try a failover" in reader.output(0), WAIT_SECONDS)
    reader.start(worker)
    wait_until(lambda: "worker_ready" in reader.output(2), WAIT_SECONDS)
    with urlopen(f"http://127.0.0.1:{reader.base_port + 11}/", timeout=10) as dashboard:
        assert dashboard.headers.get_content_type() == "text/html"

    session = reader.adapt("".join(PAGE.blocks("console")))
    crawl = killed = None
    for step in re.split(r"^\$ ", session, flags=re.M)[1:]:
        command, _, documented = step.partition("\n")
        if command.endswith("&"):
            crawl = len(reader.processes)
            reader.start(command.removesuffix("&"))
            wait_until((reader.directory / "site" / "10.txt").exists)
            reader.processes[crawl].send_signal(signal.SIGSTOP)  # It must not finish early.
            printed = ""
        elif "PID" in command:
            killed = reader.leader()
            (pid,) = re.findall(rf"{killed}  pid (\d+)", reader.output(0))
            printed = reader.run(f"sh -c '{command.replace('PID', pid)}'")
            assert reader.processes[crawl].poll() is None, "the leader was killed too late"
            reader.processes[crawl].send_signal(signal.SIGCONT)
        elif command == "wait":
            printed = reader.finish(crawl)
        else:
            if command == "raftq doctor":  # A reader is slower than the restart of a node.
                nodes.wait_until(lambda: is_healthy(reader), "the restart", WAIT_SECONDS, 0.5)
            printed = reader.run(command)
        assert matches(documented, printed), f"$ {command}\n{printed}"
    assert f"{killed} was killed by signal 9" in reader.output(0)


def is_healthy(reader: Reader) -> bool:
    return raftq_inside("doctor", RAFTQ_ADDRESSES=reader.addresses).out.startswith("all is well")
