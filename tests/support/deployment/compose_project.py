"""Builds, starts and inspects the project in deploy/compose.yaml."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from tests.support.deployment.docker_engine import DockerEngine, give_to_user
from tests.support.real_nodes.nodes import wait_until

ROOT: Final = Path(__file__).parents[3]
NODES: Final = ("n1", "n2", "n3")
BASE: Final = "raftq-base:bookworm"
_CACHE: Final = ROOT / "build" / "compose-test"
_BUILD_SECONDS: Final = 600.0
_WAIT_SECONDS: Final = 60.0
_PAUSE_SECONDS: Final = 0.25
_CURL: Final = (
    "curl --silent --noproxy '*' --cacert deploy/secrets/ca.crt -w '%{stderr}%{http_code} '"
)
_CLUSTER_URLS: Final = "https://127.0.0.1:761{1,2,3}/v1/cluster"


def patiently(condition: Callable[[], bool], what: str) -> None:
    """Poll slowly for a condition whose check starts a process."""
    wait_until(condition, what, _WAIT_SECONDS, _PAUSE_SECONDS)


def fetch_base() -> Path:
    """Return a base image's file system, which is cached until `make clean`."""
    base = _CACHE / "base.tar"
    if not base.exists():
        _CACHE.mkdir(parents=True, exist_ok=True)
        unfinished = base.with_suffix(".part.tar")
        _script("make-base.sh", str(unfinished))
        unfinished.rename(base)
    return base


def fetch_wheels() -> Path:
    """Return a directory with the build's wheels, which are fetched again if the list has
    changed."""
    wheels = _CACHE / "wheels"
    stamp = _CACHE / "wheels.stamp"
    wanted = (ROOT / "pyproject.toml").read_text() + (ROOT / "deploy/requirements.txt").read_text()
    if not stamp.exists() or stamp.read_text() != wanted:
        shutil.rmtree(wheels, ignore_errors=True)
        wheels.mkdir(parents=True)
        _script("fetch-wheels.sh", str(wheels))
        stamp.write_text(wanted)
    return wheels


def _script(name: str, *arguments: str) -> None:
    pip = str(Path(sys.executable).with_name("pip"))
    subprocess.run(
        [str(ROOT / "deploy" / "offline" / name), *arguments],
        check=True,
        env={**os.environ, "PIP": pip},
        timeout=_BUILD_SECONDS,
    )


def copy_working_tree(directory: Path) -> None:
    """Copy the files that a fresh clone would have if everything were committed."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, directory / name)


def commit_all(directory: Path) -> None:
    """Make a directory a repository with one commit."""
    git = ["git", "-c", "user.name=tests", "-c", "user.email=tests@example.org"]
    for arguments in ("init --quiet", "add --all --force", "commit --quiet --no-gpg-sign -m all"):
        subprocess.run([*git, *arguments.split()], cwd=directory, check=True)


class ComposeProject:
    """A clone in `directory`, in which an unprivileged user runs commands."""

    def __init__(self, engine: DockerEngine, directory: Path) -> None:
        self.engine = engine
        self.directory = directory
        self.secrets = directory / "deploy" / "secrets"
        self.backups = directory / "deploy" / "backups"
        self.override = directory / "deploy" / "compose.override.yaml"
        engine.environment.update(
            RAFTQ_BASE=BASE, PIP_NO_INDEX="1", PIP_FIND_LINKS="/offline", COMPOSE_ANSI="never"
        )

    def prepare(self) -> None:
        """Create the clone with the .venv of `make demo`, and provide what needs the network."""
        copy_working_tree(self.directory)
        wheels = self.directory / "deploy" / "offline" / "wheels"
        shutil.copytree(fetch_wheels(), wheels, dirs_exist_ok=True)
        # The user cannot run the Python of the tests if that is in root's home, as with pyenv.
        outside = self.directory.parent
        subprocess.run(["tar", "-xf", fetch_base(), "-C", outside, "./opt/python"], check=True)
        install = ["make", ".venv/installed", f"PYTHON={outside}/opt/python/bin/python3"]
        subprocess.run(install, cwd=self.directory, check=True, timeout=_BUILD_SECONDS)
        give_to_user(self.directory)
        self.engine.docker("import", str(fetch_base()), BASE, timeout=_BUILD_SECONDS)

    def reset(self) -> None:
        """Remove the containers, volumes, secrets, backups and the override file."""
        profiles = [f"--profile={name}" for name in ("groups", "example", "backups", "tools")]
        self.compose(*profiles, "down", "--volumes", "--remove-orphans", "--timeout=1")
        self.override.unlink(missing_ok=True)
        for directory in (self.secrets, self.backups):
            shutil.rmtree(directory, ignore_errors=True)

    def try_shell(self, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run commands in the clone's root until one fails. A background job ends with them."""
        script = f"trap 'jobs -p | xargs -r kill 2>/dev/null || true' EXIT\n{script}"
        return subprocess.run(
            self.engine.as_user("bash", "-e", "-c", script),
            cwd=self.directory,
            env=self.engine.environment | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_BUILD_SECONDS,
        )

    def shell(self, script: str, **variables: str) -> str:
        """Run commands that must succeed, and return their output."""
        done = self.try_shell(script, **variables)
        assert done.returncode == 0, f"{script}\n{done.stdout[-3_000:]}{done.stderr[-3_000:]}"
        return done.stdout.strip()

    def compose(self, *arguments: str) -> str:
        """Run Compose in deploy/, and return its output."""
        return self.shell(f"cd deploy\ndocker compose {shlex.join(arguments)}")

    def container(self, service: str) -> str:
        return self.compose("ps", "--all", "--quiet", service)

    def inspect(self, service: str, template: str) -> str:
        return self.engine.docker("inspect", "--format", template, self.container(service))

    def is_healthy(self, service: str) -> bool:
        """Return whether the health check has passed."""
        return self.inspect(service, "{{.State.Health.Status}}") == "healthy"

    def wait_healthy(self) -> None:
        """Wait until every node is healthy; print the last log lines if one is not."""
        try:
            for node in NODES:
                patiently(partial(self.is_healthy, node), f"{node} healthy")
        except AssertionError:
            print(self.compose("logs", "--tail=20"))
            raise

    def raftq(self, *arguments: str) -> dict[str, Any]:
        """Run the command line outside the containers, at the published ports."""
        done = self.try_raftq(*arguments)
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return cast("dict[str, Any]", json.loads(done.stdout))

    def try_raftq(self, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run the command line on the host, with these variables or else with host.url."""
        variables = variables or {"RAFTQ_ADDRESSES": str(self.secrets / "host.url")}
        return self.try_shell(f".venv/bin/raftq {shlex.join(arguments)} --json", **variables)

    def wait_for_token(self, token: str, *, is_valid: bool) -> None:
        """Wait until every node accepts the token, or until every node rejects it."""
        request = f"{_CURL} --header 'Authorization: Bearer {token}' {_CLUSTER_URLS}"
        expected = ["200" if is_valid else "401"] * len(NODES)
        patiently(lambda: self.try_shell(request).stderr.split() == expected, str(expected))

    def add_token(self, name: str) -> str:
        """Append a new token to the tokens file, and return it once the nodes accept it."""
        made = self.raftq("token", "new", name)
        self.shell(f"echo '{made['line']}' >>deploy/secrets/tokens")
        self.wait_for_token(made["token"], is_valid=True)
        return made["token"]

    def leader(self) -> str:
        """Wait for a leader and return it."""
        leader = None

        def is_there() -> bool:
            nonlocal leader
            leader = self.leader_now()
            return leader is not None

        patiently(is_there, "a leader")
        return str(leader)

    def leader_now(self) -> str | None:
        done = self.try_raftq("cluster", "status")
        return json.loads(done.stdout)["leader"] if done.stdout else None

    def kill(self, service: str) -> None:
        """Send SIGKILL to a container's first process.

        `docker kill` would count as a deliberate stop, which disables the restart policy.
        """
        pid = self.inspect(service, "{{.State.Pid}}")
        subprocess.run(["kill", "-KILL", pid], check=True)
