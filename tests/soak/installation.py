"""The processes of a soak run: two secured groups of three nodes, the workers and the producer."""

import os
import signal
import sqlite3
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path

from tests.soak import ledger, shop, short_limits, vault
from tests.support.processes import descendants, signal_all
from tests.support.real_nodes.secured import SecuredNode, make_certificates, make_token

from raftq import Client, RaftqError
from raftq.common.interpreter import module_command
from raftq.local_cluster import LocalCluster

ROOT = Path(__file__).parents[2]
DEADLINE_SECONDS = 120
"""How long anything may take that should take seconds."""
NODE_SETTINGS = {"snapshot-entries": "3000", "history-mib": "12"}
"""The history fills up in a third of a run. A smaller one trims results that stories still read."""
ROLES = {"admin": "admin", "work": "work", "bridge": "work,operate", "produce": "produce"}


class Stalled(Exception):
    """Something did not happen before its deadline."""


def wait_until(condition, what):
    """Return the first true value of a condition. An error of raftq counts as false."""
    deadline, problem = time.monotonic() + DEADLINE_SECONDS, ""
    while time.monotonic() < deadline:
        try:
            if value := condition():
                return value
        except RaftqError as error:
            problem = f" ({error})"
        time.sleep(0.2)
    raise Stalled(f"waited {DEADLINE_SECONDS} s until {what}{problem}")


class Group(LocalCluster):
    """Three nodes. The first is never killed, so that a leak has the whole run to show."""

    def __init__(self, number, installation):
        program = ("-m", short_limits.NAME, "raftq.node.main")
        super().__init__(installation.directory / f"g{number}", 3, None, NODE_SETTINGS, program)
        self.number = number
        self.certs = installation.directory / "certs"
        self.ca = self.certs / "ca.crt"
        self.tokens = installation.directory / "tokens"
        self.token = installation.tokens["admin"]
        self.nodes[:] = [SecuredNode(self, index) for index in (1, 2, 3)]
        self.expendable = self.nodes[1:]

    def is_healthy(self):
        """Return whether every node is ready and sees three reachable, healthy voters."""
        views = [node.view() if node.is_ready() else None for node in self.nodes]
        return all(
            view
            and view["leader"]
            and all(x["reachable"] and x["is_voter"] and not x["trouble"] for x in view["nodes"])
            for view in views
        )

    def wait_healthy(self):
        wait_until(self.is_healthy, f"group {self.number} is healthy")


_VARIABLES = {
    # Python's own allocator and glibc's per-thread arenas keep the pages of the largest burst of
    # stories so far. With these settings, `keep_releasing_memory` can return them.
    "producer": {"PYTHONMALLOC": "malloc", "MALLOC_ARENA_MAX": "1"},
    "vault": {vault.KEY_VARIABLE: "1"},
}


class Program:
    """A worker or the producer, in a process group of its own."""

    def __init__(self, name, command, installation, role):
        self.name = name
        self.log = installation.directory / f"{name}.log"
        self.process = None
        self._command = [*module_command(command[0]), *command[1:]]
        self._installation = installation
        self._role = role

    @property
    def pid(self):
        return self.process and self.process.pid

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._installation.directory,
                env=self._installation.environment(self._role) | _VARIABLES.get(self.name, {}),
                start_new_session=True,
            )

    def stop(self):
        """Ask the program to finish its work, and return its exit status."""
        self.process.send_signal(signal.SIGTERM)
        wait_until(lambda: not self.is_running, f"{self.name} has stopped")
        return self.process.returncode

    def kill(self):
        if self.process is not None:
            signal_all(descendants(self.pid) if self.is_running else [], signal.SIGKILL)
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self.process.wait()


def _worker(queues, *options):
    return ["raftq.cli.main", "worker", "tests.soak.shop:app", "-q", ",".join(queues), *options]


PROGRAMS = {
    "steady": (
        "work",
        _worker(
            shop.STEADY_QUEUES + shop.SHARED_QUEUES,
            f"--lease={shop.LEASE_SECONDS}s",
            "--children=1",
            "--concurrency=32",
        ),
    ),
    "fragile": (
        "work",
        _worker(
            shop.FRAGILE_QUEUES + shop.SHARED_QUEUES,
            *("--lease=3s", "--children=1", "--max-process-tasks=2000", "--max-child-tasks=200"),
        ),
    ),
    "vault": ("work", ["raftq.cli.main", "worker", "tests.soak.vault:app", "--lease=3s"]),
    "celery": (
        "bridge",
        ["celery", "-A", "tests.soak.bridges.celery_shop", "worker", "--concurrency=1"],
    ),
    "dramatiq": ("work", ["dramatiq", "tests.soak.bridges.dramatiq_shop", "-p1", "-t2"]),
    "django": ("work", ["django", "raftq_worker", "-c1", "-I", "tests.soak.bridges.django_shop"]),
    "producer": ("admin", ["tests.soak.producer"]),
}
"""The role of each program's token, and its module with the arguments."""


class Installation:
    def __init__(self, directory):
        self.directory = directory
        (directory / "markers").mkdir()
        make_certificates(directory / "certs", "n1", "n2", "n3")
        made = {name: make_token(name, "--role", role) for name, role in ROLES.items()}
        self.tokens = {name: token for name, (token, _) in made.items()}
        (directory / "tokens").write_text("".join(f"{line}\n" for _, line in made.values()))
        self.groups = [Group(number, self) for number in (0, 1)]
        self.programs = {
            name: Program(name, command, self, role) for name, (role, command) in PROGRAMS.items()
        }
        self.client = self.new_client()

    def new_client(self):
        home = self.groups[0]
        return Client(home.addresses, token=home.token, tls_ca=home.ca)

    def environment(self, role):
        home = self.groups[0]
        inherited = {key: x for key, x in os.environ.items() if not key.startswith("RAFTQ_")}
        return inherited | {
            "RAFTQ_ADDRESSES": home.addresses,
            "RAFTQ_TOKEN": self.tokens[role],
            "RAFTQ_TLS_CA": str(home.ca),
            "PYTHONPATH": str(ROOT),
            "DJANGO_SETTINGS_MODULE": "tests.soak.bridges.django_settings",
            "SOAK_HTTP": ",".join(node.http for node in home.nodes),
            "SOAK_PRODUCE_TOKEN": self.tokens["produce"],
            ledger.PATH_VARIABLE: str(self.directory / "ledger.jsonl"),
        }

    def run(self, module, *arguments):
        """Run a command as the administrator, and return its output."""
        done = subprocess.run(
            [*module_command(module), *arguments],
            cwd=self.directory,
            env=self.environment("admin"),
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
        if done.returncode:
            raise Stalled(f"{' '.join(arguments)} failed: {done.stderr}{done.stdout}")
        return done.stdout

    def query(self, statement):
        """Run a statement in the shop's database, and return its rows."""
        with closing(sqlite3.connect(self.directory / shop.DATABASE)) as database:
            return database.execute(statement).fetchall()

    @property
    def nodes(self):
        return {f"g{group.number}/{node.id}": node for group in self.groups for node in group.nodes}

    def start_groups(self):
        self.start_nodes()
        self.client.add_group(self.groups[1].addresses)
        for queue in shop.SPREAD_QUEUES:
            self.client.spread_queue(queue)
        self.client.set_queue("search", history="2m")

    def start_programs(self):
        self.run("django", "migrate")
        self.query("CREATE TABLE entries (transfer INTEGER, entry TEXT)")
        *workers, producer = self.programs.values()
        for worker in workers:
            worker.start()
        for name in ("steady", "fragile", "vault"):
            self.wait_announced(self.programs[name])
        wait_until(lambda: len(self.client.bindings()) >= 2, "the topics are bound")
        producer.start()

    def wait_announced(self, worker):
        def is_announced():
            announced = {each.about.process for each in self.client.workers() if each.about}
            return announced & set(descendants(worker.pid))

        wait_until(is_announced, f"the {worker.name} worker has started")

    def start_nodes(self):
        for node in self.nodes.values():
            node.start()
        for group in self.groups:
            group.wait_healthy()

    def kill(self):
        for program in self.programs.values():
            program.kill()
        self.client.close()
        for group in self.groups:
            group.kill_all()
