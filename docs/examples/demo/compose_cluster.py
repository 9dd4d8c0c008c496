"""A temporary copy of deploy/compose.yaml, which shares nothing with a cluster that you run."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from uuid import uuid4

from raftq.local_cluster import is_free

NODES: Final = ("n1", "n2", "n3")
ROOT: Final = Path(__file__).resolve().parents[3]
COMMAND_SECONDS: Final = 180.0
BUILD_SECONDS: Final = 1_800.0
PORT_PREFIXES: Final = range(21, 32)
"""These give ports from 21601 to 31613, which are below the range of outgoing connections."""
WITHOUT_DOCKER: Final = "`make demo` runs a similar demo without Docker"


class DemoError(Exception):
    """The demo cannot continue. The message explains why."""


class ComposeCluster:
    """A Compose project with a random name, whose secrets are in `directory`."""

    def __init__(self, program: list[str], directory: Path) -> None:
        self.directory: Final = directory
        self.url_file: Final = str(directory / "secrets" / "host.url")
        self.project: Final = f"raftq-demo-{uuid4().hex[:8]}"
        self._command = [*program, "--project-name", self.project, "--file", "compose.yaml"]
        self._environment = {
            **os.environ,
            # A new raftq:latest would upgrade your own cluster at its next `docker compose up`.
            "RAFTQ_IMAGE": "raftq-demo:latest",
            "RAFTQ_SECRETS": str(directory / "secrets"),
            "RAFTQ_PUBLISH": "127.0.0.1",
            "RAFTQ_PORT_PREFIX": str(free_port_prefix()),
            "COMPOSE_PROFILES": "",
        }

    def compose(self, *arguments: str, timeout: float = COMMAND_SECONDS) -> None:
        """Run a Compose command. If it fails, raise DemoError with the end of its output."""
        succeeded, output = run([*self._command, *arguments], timeout, self._environment)
        if not succeeded:
            last_lines = "\n".join(output.splitlines()[-20:])
            raise DemoError(f"`docker compose {' '.join(arguments)}` failed:\n{last_lines}")


@contextmanager
def temporary_cluster() -> Generator[ComposeCluster]:
    """Build the image and start three nodes. Remove the containers and their data at the end."""
    program = find_compose()
    # Docker Desktop and Docker's snap package cannot mount every temporary directory.
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="demo-", dir=ROOT / "build") as directory:
        cluster = ComposeCluster(program, Path(directory))
        print("building the image, which can take a few minutes the first time", flush=True)
        cluster.compose("build", timeout=BUILD_SECONDS)
        try:
            print(f"starting three nodes as the Compose project {cluster.project}", flush=True)
            cluster.compose("up", "--detach", *NODES)
            yield cluster
        finally:
            try:
                cluster.compose("down", "--volumes", "--timeout", "1")
            except DemoError as error:  # This must not replace the demo's result.
                print(f"the project {cluster.project} was not removed: {error}", file=sys.stderr)


def find_compose() -> list[str]:
    """Return the command that runs Compose, or raise DemoError if Docker is not usable."""
    if shutil.which("docker") is None:
        raise DemoError(f"Docker is not installed; install it with Compose. {WITHOUT_DOCKER}.")
    succeeded, output = run(["docker", "ps", "--quiet"])
    if not succeeded:
        raise DemoError(
            f"Docker is not running, or you may not use it:\n{output}\n"
            f"Start Docker, and check that `docker ps` works. {WITHOUT_DOCKER}."
        )
    for program in (["docker", "compose"], ["docker-compose"]):
        if run([*program, "version"])[0]:
            return program
    raise DemoError(f"Docker Compose is not installed; install its plugin. {WITHOUT_DOCKER}.")


def run(
    command: list[str], timeout: float = COMMAND_SECONDS, environment: dict[str, str] | None = None
) -> tuple[bool, str]:
    """Run a command in deploy/, and return whether it succeeded and what it printed."""
    try:
        finished = subprocess.run(
            command,
            cwd=ROOT / "deploy",
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return False, str(error)
    return finished.returncode == 0, finished.stdout.decode(errors="replace").strip()


def free_port_prefix() -> int:
    """Return a value of RAFTQ_PORT_PREFIX whose six ports are free."""
    for prefix in PORT_PREFIXES:
        if all(is_free(prefix * 1_000 + port) for port in (601, 602, 603, 611, 612, 613)):
            return prefix
    raise DemoError("no free ports were found between 21601 and 31613")
