"""Runs an application of docs/examples as its recipe does, with two workers and a web server."""

import socket
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import httpx2
from tests.support.documentation.manual import DOCS
from tests.support.fork_server import Program
from tests.support.processes import descendants, kill_tree
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.real_nodes.nodes import heal, wait_until

WAIT_SECONDS = 120


class Deployment(ExitStack):
    """The processes of one example. Their logs and the SQLite database are in `directory`."""

    def __init__(self, name, cluster, directory, **environment):
        super().__init__()
        self.name, self.cluster, self.directory = name, cluster, directory
        self.source = DOCS / "examples" / name
        self.environment = ENVIRONMENT | environment
        self.environment["RAFTQ_ADDRESSES"] = cluster.addresses
        self.environment["PYTHONPATH"] = f"{self.source}:{Path(__file__).parent}"
        self.environment.pop("DATABASE_URL", None)
        self.workers = []
        (directory / "breakpoints").mkdir()
        self.callback(self._print_logs)
        heal(cluster)

    def start(self, log, *arguments, cwd=None, **options):
        cwd = cwd or self.directory
        with (self.directory / f"{log}.log").open("ab") as output:
            process = Program(
                [sys.executable, *map(str, arguments)],
                cwd=cwd,
                env=self.environment | {"PWD": str(cwd)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                **options,
            )
        self.callback(kill_tree, process)
        return process

    def run(self, script, *arguments):
        """Run one of the example's scripts to its end."""
        assert self.start(script, self.source / script, *arguments).wait(WAIT_SECONDS) == 0

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    def _print_logs(self):
        """Pytest shows this output if the test fails."""
        for path in sorted(self.directory.glob("*.log")):
            print(f"--- {path.name}\n{path.read_text()[-4000:]}")

    def start_workers(self):
        command = ["-m", "raftq", "worker", f"{self.name}:app", "--include", "breakpoints"]
        self.workers = [self.start(f"worker-{n}", *command, "--lease", "4s") for n in (1, 2)]

    def start_web_server(self):
        """Start Uvicorn on a socket that outlives it, and wait until it responds."""
        self._listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        client = httpx2.Client(base_url=self.url, timeout=WAIT_SECONDS, trust_env=False)
        client.headers["Connection"] = "close"
        self.http = self.enter_context(client)
        self._serve()

    def restart_web_server(self):
        kill_tree(self._web_server)
        self._serve()

    def _serve(self):
        descriptor = self._listener.fileno()
        command = ["-m", "uvicorn", f"{self.name}_api:api", "--fd", descriptor]
        self._web_server = self.start("web", *command, pass_fds=[descriptor])
        self.http.get("/openapi.json").raise_for_status()

    def rows(self, query):
        path = self.directory / f"{self.name}.sqlite3"
        with closing(sqlite3.connect(path, timeout=WAIT_SECONDS)) as database:
            return database.execute(query).fetchall()

    def set_breakpoint(self, pattern):
        """Stop the workers at the first event that matches. See breakpoints.py."""
        draft = self.directory / "breakpoint"
        draft.write_text(pattern)
        draft.rename(self.directory / "breakpoints" / "next")

    def wait_for_breakpoint(self):
        """Return the worker that has reached the breakpoint."""
        path = self.directory / "stopped.pid"
        wait_until(lambda: path.exists() and "\n" in path.read_text(), "a breakpoint", WAIT_SECONDS)
        pid = int(path.read_text())
        (worker,) = (worker for worker in self.workers if pid in descendants(worker.pid))
        return worker

    def kill_leader_and_stopped_worker(self):
        """Send SIGKILL to both, and wait for a new leader. The breakpoint stays in force."""
        worker = self.wait_for_breakpoint()
        self.cluster.wait_leader(WAIT_SECONDS).kill()
        kill_tree(worker)
        self.cluster.wait_leader(WAIT_SECONDS)

    def resume(self):
        (self.directory / "stopped.pid").unlink()
        (self.directory / "stopped").unlink()
