"""Linux namespaces in which programs can act as root without any privilege on the host.

The sandbox has its own user, network, mount, UTS, IPC and pid namespaces. Its users are mapped to
unprivileged ids, so the kernel rejects changes to the host's cgroups, sysctls and files. No network
interface leads outside. When its first process exits, the kernel ends all others and removes the
mounts, interfaces and firewall rules.
"""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

_FIRST_HOST_ID = 1_900_000_000
"""The host's id of the sandbox's root. It is above the ranges of /etc/subuid and systemd."""
_ID_COUNT = 65_536
_PRIVATE_DIRECTORIES = ("/run", "/var/lib", "/var/log", "/var/tmp")
_COMMAND_SECONDS = 900

# This shell reports that the namespaces exist, and keeps them until its input is closed. That also
# happens if the tests are killed. catatonit is process 1, and reaps orphans.
_HOLD_NAMESPACES = (
    "unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--mount-proc",
    "catatonit", "--", "sh", "-c", "echo && read -r _",
)  # fmt: skip
_AWAIT_ID_MAPS = ("sh", "-c", 'echo && read -r _ && exec "$@"', "sh")


class Sandbox:
    """Runs programs in the namespaces. They share `directory` with the tests."""

    def __init__(self, name, pid, directory, daemons):
        self.name = name
        self.directory = directory
        self._pid = pid
        self._daemons = daemons
        self._environment = {
            "PATH": f"{directory}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/run",
        }
        self.run("hostname", name)
        self.run("ip", "link", "set", "lo", "up")
        for path in _PRIVATE_DIRECTORIES:
            self.run("mount", "--types=tmpfs", "--options=mode=755", "tmpfs", path)

    @contextmanager
    def nested(self, name):
        """Open a sandbox inside this one. Its network namespace is called `name` here."""
        self.run("ip", "netns", "add", name)
        command = self._inside(["nsenter", f"--net=/run/netns/{name}", *_HOLD_NAMESPACES])
        with _start_holder(command) as holder:
            yield Sandbox(name, _innermost_pid(holder), self.directory, self._daemons)

    def in_network(self):
        """Return the prefix of a command that needs the sandbox's network and the host's files."""
        return ["nsenter", f"--net=/proc/{self._pid}/ns/net"]

    def run(self, *command, stdin=""):
        done = subprocess.run(
            self._inside(command),
            env=self._environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=_COMMAND_SECONDS,
        )
        assert done.returncode == 0, f"{command}: {done.stdout[-3_000:]}{done.stderr[-3_000:]}"
        return done.stdout

    def start(self, program, *arguments):
        """Start a program that runs until the sandbox ends."""
        log = self.directory / f"{self.name}-{program}.log"
        with log.open("wb") as output:
            self._daemons[log] = subprocess.Popen(
                self._inside([program, *arguments]),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def check_daemons(self):
        for log, daemon in self._daemons.items():
            assert daemon.poll() is None, f"{log.stem} exited:\n{log.read_text()[-3_000:]}"

    def write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return path

    def share(self, source, name):
        """Make a file readable in the sandbox, whose users may be unable to enter the clone."""
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, path)
        return path

    def _inside(self, command):
        namespaces = ["--user", "--net", "--mount", "--uts", "--ipc", "--pid"]
        return ["nsenter", f"--target={self._pid}", *namespaces, *map(str, command)]


@contextmanager
def open_sandbox(name):
    assert os.geteuid() == 0, "mapping a range of user ids into a namespace needs root"
    ids = [f"--reuid={_FIRST_HOST_ID}", f"--regid={_FIRST_HOST_ID}", "--clear-groups"]
    command = ["setpriv", *ids, "unshare", "--user", "--net", *_AWAIT_ID_MAPS, *_HOLD_NAMESPACES]
    daemons = {}
    # The tests' default, /dev/shm, does not allow programs on every system.
    with tempfile.TemporaryDirectory(prefix="raftq-kube-", dir="/tmp") as directory:
        os.chown(directory, _FIRST_HOST_ID, _FIRST_HOST_ID)
        try:
            with _start_holder(command) as holder:
                assert holder.stdout.readline(), "this machine does not allow user namespaces"
                for id_map in ("uid_map", "gid_map"):
                    Path(f"/proc/{holder.pid}/{id_map}").write_text(
                        f"0 {_FIRST_HOST_ID} {_ID_COUNT}"
                    )
                holder.stdin.write(b"\n")
                yield Sandbox(name, _innermost_pid(holder), Path(directory), daemons)
        finally:
            for daemon in daemons.values():
                daemon.wait(_COMMAND_SECONDS)


def _start_holder(command):
    return subprocess.Popen(
        command,
        cwd="/",
        env={"PATH": "/usr/bin:/bin"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        start_new_session=True,
    )


def _innermost_pid(holder):
    """Wait until the namespaces exist, and return the host's pid of the shell that holds them."""
    assert holder.stdout.readline(), "this machine does not allow the sandbox's namespaces"
    pid = holder.pid
    while child := Path(f"/proc/{pid}/task/{pid}/children").read_text():
        pid = int(child)
    return pid
