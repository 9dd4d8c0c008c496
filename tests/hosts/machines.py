"""Linux hosts with a real systemd or Docker engine, on a private network that leads nowhere.

Each host has its own network namespace and its own view of the files, so the manual's commands run
unchanged and leave this machine as it was.
"""

import os
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from uuid import uuid4

from tests.support.deployment.compose_project import (
    ROOT,
    copy_working_tree,
    fetch_base,
    fetch_wheels,
    patiently,
)
from tests.support.deployment.docker_engine import DockerEngine
from tests.support.faults.capped_node import enforced_cgroup

_WHEELS = "/usr/src/raftq/deploy/offline/wheels"
_BASE = "python:3.15-slim-bookworm"
_COMMAND_SECONDS = 900


def run(*command):
    subprocess.run([str(word) for word in command], check=True, timeout=_COMMAND_SECONDS)


def _unique_name():
    return f"raftq-{uuid4().hex[:8]}"


@contextmanager
def _network_namespace():
    name = _unique_name()
    run("ip", "netns", "add", name)
    try:
        run("ip", "-n", name, "link", "set", "lo", "up")
        yield name
    finally:
        run("ip", "netns", "del", name)


@contextmanager
def _own_disk(directory):
    image = directory.with_suffix(".ext4")
    run("mkfs.ext4", "-q", "-m", "0", image, "6G")
    run("mount", "-o", "loop", image, directory)
    try:
        yield
    finally:
        run("umount", "--lazy", directory)


class Network:
    """A switch for 10.0.0.0/24. Its namespace is also a machine, on which clients run."""

    def __init__(self, stack):
        self._namespace = stack.enter_context(_network_namespace())
        self.prefix = ["nsenter", f"--net=/run/netns/{self._namespace}"]
        self.ip("link", "add", "switch", "up", "type", "bridge")
        self.ip("address", "add", "10.0.0.100/24", "dev", "switch")

    def ip(self, *arguments):
        run("ip", "-n", self._namespace, *arguments)

    def connect(self, namespace, address):
        """Return the name of the switch's port."""
        port = _unique_name()
        self.ip("link", "add", port, "type", "veth", "peer", "eth0", "netns", namespace)
        self.ip("link", "set", port, "up", "master", "switch")
        run("ip", "-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
        run("ip", "-n", namespace, "link", "set", "eth0", "up")
        return port


class Host(ExitStack):
    """A host that has the checkout and the application, as the manual assumes."""

    has_own_disk = False
    """Whether its files are on a file system of their own, which a test may fill."""

    def start(self, network, address, directory):
        directory.mkdir()
        self.directory = directory
        if self.has_own_disk:
            self.enter_context(_own_disk(directory))
        self._network = network
        self._namespace = self._boot(directory)
        self._port = network.connect(self._namespace, address)
        copy_working_tree(self.path("/usr/src/raftq"))
        shutil.copytree(fetch_wheels(), self.path(_WHEELS), dirs_exist_ok=True)
        self.path("/srv/shop").mkdir()
        shutil.copy(Path(__file__).with_name("shop.py"), self.path("/srv/shop"))
        self._install_application()

    def path(self, name):
        """Return the path at which the tests can reach a file of the host."""
        return Path(f"/proc/{self._pid}/root{name}")

    @property
    def home(self):
        return self.path(self.environment["HOME"])

    def try_shell(self, script):
        return subprocess.run(
            self._inside("bash", "-e", "-c", f"cd /srv/shop\n{script}"),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_COMMAND_SECONDS,
        )

    def shell(self, script):
        done = self.try_shell(script)
        assert done.returncode == 0, f"{script}\n{done.stdout[-3_000:]}{done.stderr[-3_000:]}"
        return done.stdout

    def run_manual(self, commands):
        """Run commands from the manual, in which Compose users replace `raftq`."""
        return self.shell(re.sub("(?m)^raftq", self.raftq, commands))

    def change_address(self, new):
        """Replace the address of eth0. With None, the host has no address."""
        run("ip", "-n", self._namespace, "-4", "address", "flush", "dev", "eth0")
        if new is not None:
            run("ip", "-n", self._namespace, "address", "add", f"{new}/24", "dev", "eth0")

    def kill(self):
        """Disconnect the host first, so that no other machine is notified of its end."""
        self._network.ip("link", "set", self._port, "down")
        self.close()


class SystemdHost(Host):
    """A minimal Debian that systemd-nspawn boots."""

    raftq = "RAFTQ_ADDRESSES=/etc/raftq/admin/cluster.url raftq"
    logs = "journalctl --lines 60"

    def _boot(self, directory):
        self.environment = {
            "PATH": "/usr/local/bin:/usr/sbin:/usr/bin",
            "HOME": "/root",
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": _WHEELS,
        }
        run("tar", "-xf", _fetch_debian(), "-C", directory)
        namespace = self.enter_context(_network_namespace())
        self._power = self.enter_context(ExitStack())
        self._power_on(directory, namespace)
        return namespace

    def reboot(self):
        """Kill every process, and boot again."""
        self._power.close()
        self._power_on(self.directory, self._namespace)

    def _power_on(self, directory, namespace):
        cgroups = self._power.enter_context(_own_cgroups())
        enter = "".join(f"echo $$ > {cgroup}/cgroup.procs; " for cgroup in cgroups)
        options = ["--boot", "--quiet", "--register=no", "--keep-unit", "--console=passive"]
        options += ["--resolv-conf=off", "--link-journal=no", f"--machine={namespace}"]
        options += [f"--directory={directory}", f"--network-namespace-path=/run/netns/{namespace}"]
        command = ["setpriv", "--pdeathsig=TERM", "systemd-nspawn", *options]
        nspawn = subprocess.Popen(["sh", "-ec", f'{enter}exec "$@" >/dev/null', "sh", *command])
        self._power.callback(nspawn.wait, 60)
        self._power.callback(nspawn.terminate)
        find_init = ["pgrep", "--parent", str(nspawn.pid), "--exact", "systemd"]
        patiently(lambda: _succeeds(find_init), "systemd to start")
        self._pid = int(subprocess.check_output(find_init))
        self._power.callback(os.kill, self._pid, signal.SIGKILL)
        is_active = self._inside("systemctl", "is-active", "multi-user.target")
        patiently(lambda: _succeeds(is_active), "the host to boot")

    def allow_memory_limits(self):
        """With cgroup v1, nspawn mounts the host's own part of this hierarchy read-only."""
        memory = "/sys/fs/cgroup/memory"
        self.shell(f"[ ! -d {memory} ] || mount -o remount,bind,rw {memory}")
        self.shell("systemctl daemon-reexec")

    def _inside(self, *command):
        return ["nsenter", f"--target={self._pid}", "--net", "--mount", "--pid", "--uts", *command]

    def _install_application(self):
        self.shell("useradd shop; python3 -m venv .venv; .venv/bin/pip install /usr/src/raftq")


def _succeeds(command):
    return subprocess.run(command, capture_output=True).returncode == 0


def _fetch_debian():
    """Return a file system with systemd and Python, which is cached until `make clean`."""
    archive = ROOT / "build/hosts/debian.tar"
    if not archive.exists():
        archive.parent.mkdir(parents=True, exist_ok=True)
        unfinished = archive.with_suffix(".part.tar")
        packages = ["systemd", "systemd-sysv", "procps", "dbus"]
        run(ROOT / "deploy/offline/make-base.sh", unfinished, *packages)
        unfinished.rename(archive)
    return archive


@contextmanager
def _own_cgroups():
    """Create a cgroup in each hierarchy that systemd manages, since hosts cannot share one."""
    roots, name = (Path("/sys/fs/cgroup", x) for x in ("", "unified", "systemd")), _unique_name()
    cgroups = [root / name for root in roots if (root / "cgroup.procs").exists()]
    if Path("/sys/fs/cgroup/memory/memory.limit_in_bytes").exists():
        cgroups.append(enforced_cgroup(name))
    for cgroup in cgroups:
        cgroup.mkdir()
    try:
        yield cgroups
    finally:
        run("find", *cgroups, "-type", "d", "-delete")


class _EngineWithOwnFiles(DockerEngine):
    def __init__(self, directory, pid):
        super().__init__(directory)
        self.namespace = self._namespace
        self._pid = pid

    def inside(self, *command):
        return super().inside(f"--mount=/proc/{self._pid}/ns/mnt", *command)

    @contextmanager
    def stopped(self):
        entries = Path(f"/proc/{self._daemon.pid}/environ").read_text().split("\0")
        variables = dict(entry.split("=", 1) for entry in entries if entry)
        self._daemon.terminate()
        self._daemon.wait(120)
        yield
        with self._log.open("ab") as log:
            self._daemon = subprocess.Popen(
                self._daemon.args, env=variables, stdout=log, stderr=log
            )
        self._wait_until_it_answers(self._daemon)


class ComposeHost(Host):
    """A Docker engine whose changes to /etc and the manual's other directories are private."""

    raftq = "docker compose run --rm raftq"
    logs = "docker compose logs --tail 30"

    def _boot(self, directory):
        script = """
            mkdir -p upper/raftq work
            mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work overlay /etc
            rm -r /etc/raftq
            for name in /root /usr/src /srv /var/backups /var/lib; do
                mount -t tmpfs tmpfs $name
            done
            echo && read -r _
        """
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        command = ["unshare", "--mount", "sh", "-ec", script]
        holder = self.enter_context(subprocess.Popen(command, cwd=directory, **pipes))
        assert holder.stdout.readline()
        self._pid = holder.pid
        self._engine = self.enter_context(_EngineWithOwnFiles(directory / "engine", holder.pid))
        self.callback(self.try_shell, "docker ps --quiet | xargs docker kill")
        self.environment = self._engine.environment
        return self._engine.namespace

    def reboot(self):
        """Restart the engine, and with it the containers. Only saved kernel settings survive."""
        with self._engine.stopped():
            self.shell("sysctl net.ipv4.ip_nonlocal_bind=0 net.ipv6.ip_nonlocal_bind=0")
            self.shell("find /etc/sysctl.d -name '*raftq.conf' -exec sysctl --load {} ';'")

    def _inside(self, *command):
        return self._engine.inside(*command)

    def _install_application(self):
        offline = "--change=ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/offline"
        self._engine.docker("import", offline, str(fetch_base()), _BASE, timeout=_COMMAND_SECONDS)
        self.shell(f"""
            container=$(docker create {_BASE} bash)
            docker cp {_WHEELS} $container:/offline
            docker commit $container {_BASE}
            docker rm $container
        """)
        self.path("/srv/shop/requirements.txt").write_text("raftq\n")
        # Like ufw, this keeps containers from reaching their own host.
        self.shell("iptables --append INPUT --in-interface br+ --protocol tcp --syn --jump DROP")
