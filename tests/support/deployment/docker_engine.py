"""A Docker engine in its own network namespace, which cannot reach out and leaves nothing behind.

The host's engine, firewall and images are never touched.
"""

import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final
from uuid import uuid4

_PROGRAMS: Final = (
    "dockerd", "docker", "docker-compose", "mmdebstrap", "ip", "nsenter", "setpriv",
)  # fmt: skip
_START_SECONDS: Final = 60.0
_STOP_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.1
USER_ID: Final = 4321
"""The user and group id of an unprivileged user who may use the engine."""
_COMPOSE_PLUGIN: Final = """#!/bin/sh
if [ "$1" = docker-cli-plugin-metadata ]; then
    exec echo '{"SchemaVersion": "0.1.0", "Vendor": "raftq tests"}'
fi
shift
unset DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND
exec docker-compose "$@"
"""
"""Wraps Compose 1, which is not a plugin of `docker`."""


class CannotRun(Exception):
    """No engine can run on this machine. The message explains why."""


def give_to_user(directory: Path) -> None:
    subprocess.run(["chown", "-hR", f"{USER_ID}:{USER_ID}", directory], check=True)


class DockerEngine:
    """A running engine that stores its data in a temporary `directory`. Use it in `with`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._namespace = f"raftq-{uuid4().hex[:8]}"
        self._log = directory / "dockerd.log"
        self._daemon: subprocess.Popen[bytes] | None = None
        self.environment: Final = {
            **{
                name: value
                for name, value in os.environ.items()
                if not name.startswith(("RAFTQ_", "DOCKER_", "COMPOSE_", "XDG_", "MAKE"))
            },
            "HOME": str(directory / "home"),
            "DOCKER_HOST": f"unix://{directory / 'docker.sock'}",
            # The legacy builder needs nothing except the engine.
            "DOCKER_BUILDKIT": "0",
            "COMPOSE_DOCKER_CLI_BUILD": "0",
        }

    def __enter__(self) -> "DockerEngine":
        """Start the engine, or raise CannotRun."""
        missing = [program for program in _PROGRAMS if shutil.which(program) is None]
        if missing:
            raise CannotRun(f"not installed: {', '.join(missing)} (tests/install-tools.sh)")
        if os.geteuid() != 0:
            raise CannotRun("a Docker engine and a network namespace need root")
        self._directory.mkdir(parents=True)
        self._install_compose()
        give_to_user(Path(self.environment["HOME"]))
        try:
            self._start()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop()

    def inside(self, *command: str) -> list[str]:
        """Return a command that runs in the engine's network, where published ports are."""
        return ["nsenter", f"--net=/var/run/netns/{self._namespace}", *command]

    def as_user(self, *command: str) -> list[str]:
        """Return a command that the unprivileged user runs in the engine's network."""
        ids = (f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups")
        return self.inside("setpriv", *ids, *command)

    def docker(self, *arguments: str, timeout: float = 60.0) -> str:
        """Run a docker command and return its output without white space around."""
        return self.run(["docker", *arguments], timeout=timeout)

    def run(self, command: list[str], cwd: Path | None = None, timeout: float = 60.0) -> str:
        """Run a command that talks to the engine, and return its output."""
        done = subprocess.run(
            command, cwd=cwd, env=self.environment, capture_output=True, text=True, timeout=timeout
        )
        assert done.returncode == 0, f"{command}: {done.stdout[-3_000:]}{done.stderr[-3_000:]}"
        return done.stdout.strip()

    def _install_compose(self) -> None:
        """Make `docker compose` run the `docker-compose` on PATH, whatever its version."""
        plugin = Path(self.environment["HOME"], ".docker", "cli-plugins", "docker-compose")
        plugin.parent.mkdir(parents=True)
        if self.run(["docker-compose", "version", "--short"]).startswith("1."):
            plugin.write_text(_COMPOSE_PLUGIN)
        else:
            shutil.copyfile(str(shutil.which("docker-compose")), plugin)
        plugin.chmod(0o755)

    def _start(self) -> None:
        for command in (
            ["ip", "netns", "add", self._namespace],
            self.inside("ip", "link", "set", "lo", "up"),
            self.inside("sysctl", "-qw", "net.ipv4.ip_forward=1"),
        ):
            done = subprocess.run(command, capture_output=True, text=True)
            if done.returncode != 0:
                raise CannotRun(f"{' '.join(command)}: {done.stderr.strip()}")
        options = {
            "--data-root": "data",
            "--exec-root": "exec",
            "--pidfile": "dockerd.pid",
        }
        arguments = [f"{name}={self._directory / path}" for name, path in options.items()]
        arguments += [f"--host={self.environment['DOCKER_HOST']}", f"--group={USER_ID}"]
        # Compose tries to pull an image before it builds it. That ends at a closed loopback port.
        no_registry = {"HTTPS_PROXY": "http://127.0.0.1:9", "HTTP_PROXY": "http://127.0.0.1:9"}
        daemon = self.inside("dockerd", *arguments)
        with self._log.open("wb") as log:
            self._daemon = subprocess.Popen(
                # If the tests are killed, the engine stops its containers and exits too.
                ["setpriv", "--pdeathsig", "TERM", *daemon],
                env={"PATH": os.environ["PATH"], **no_registry},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._wait_until_it_answers(self._daemon)

    def _wait_until_it_answers(self, daemon: subprocess.Popen[bytes]) -> None:
        deadline = time.monotonic() + _START_SECONDS
        while subprocess.run(
            ["docker", "info"], env=self.environment, capture_output=True
        ).returncode:
            if daemon.poll() is not None or time.monotonic() > deadline:
                words = self._log.read_text(errors="replace").strip().splitlines()[-3:]
                raise CannotRun(f"dockerd does not run here: {' | '.join(words)}")
            time.sleep(_POLL_SECONDS)

    def _stop(self) -> None:
        if self._daemon is not None:
            self._daemon.terminate()
            try:
                self._daemon.wait(_STOP_SECONDS)
            except subprocess.TimeoutExpired:
                self._daemon.kill()
                self._daemon.wait()
        for mount in self.mounts():
            subprocess.run(["umount", "--lazy", mount], capture_output=True)
        if Path("/var/run/netns", self._namespace).exists():
            subprocess.run(["ip", "netns", "del", self._namespace], capture_output=True)
        shutil.rmtree(self._directory, ignore_errors=True)

    def mounts(self) -> list[str]:
        """Return the mounts below the engine's directory, innermost first."""
        table = Path("/proc/self/mountinfo").read_text().splitlines()
        points = [line.split()[4] for line in table]
        return [each for each in reversed(points) if each.startswith(f"{self._directory}/")]

    def leftovers(self) -> list[str]:
        """Return whatever remains after the engine has stopped."""
        found = [f"mount {each}" for each in self.mounts()]
        found += [f"namespace {self._namespace}"] * Path("/var/run/netns", self._namespace).exists()
        return (
            found + [f"directory {self._directory}"] * self._directory.exists() + self._processes()
        )

    def _processes(self) -> list[str]:
        """Return the processes whose command line contains the engine's directory."""
        found: list[str] = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:
                continue
            if str(self._directory) in command and int(path.parent.name) != os.getpid():
                found.append(f"process {path.parent.name}: {command}")
        return found
