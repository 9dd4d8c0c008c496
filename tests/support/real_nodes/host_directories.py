"""Directories from `raftq host`, whose nodes share one network namespace."""

import json
import shutil
import stat
import subprocess
import sys
import tarfile
from contextlib import ExitStack

import msgspec
from tests.support.deployment.files import next_to_python
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import wait_until

from raftq.protocol.replies import PeerCertificates


def init(directory, host="10.0.0.1"):
    return raftq_inside("host", "init", host, f"--directory={directory}", "--compose")


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def edit(directory, old, new, encoding="utf-8"):
    path = directory / "node/node.toml"
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new), encoding)


def access(directory):
    names = (".", "ca.key", "dashboard.token", "node", "admin", "app", "app/cluster.url")
    statuses = {name: (directory / name).stat() for name in (*names, "node/node.key")}
    return {name: (x.st_uid, stat.S_IMODE(x.st_mode)) for name, x in statuses.items()}


class Namespace(ExitStack):
    """A network in which 10.0.0.* and 10.0.1.* are local addresses."""

    def __init__(self):
        super().__init__()
        script = "ip link set lo up; ip address add 10.0.0.1/23 dev lo; echo; read -r _"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = subprocess.Popen(["unshare", "--net", "sh", "-ec", script], **pipes)
        assert self.enter_context(holder).stdout.readline()
        self.prefix = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]

    def start_node(self, directory, node):
        options = [f"--config={directory}/{node}.toml", f"--data-dir={directory}.data"]
        process = subprocess.Popen([*self.prefix, next_to_python("raftqd"), *options])
        self.callback(self.enter_context(process).kill)
        return process

    def raftq(self, *arguments, timeout="1m"):
        command = [*self.prefix, next_to_python("raftq"), *arguments, "--json"]
        command += [f"--timeout={timeout}"] if timeout else []
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)


class Hosts(Namespace):
    """Begins with the directory of n1 at 10.0.0.1, whose node is not started."""

    def __init__(self, parent):
        super().__init__()
        self._parent = parent
        self.processes = {}
        assert init(self.path("n1")).code == 0
        edit(self.path("n1"), "0.0.0.0", "10.0.0.1")

    def path(self, node, name=""):
        return self._parent / node / "raftq" / name

    def start(self, node):
        self.processes[node] = self.start_node(self.path(node), node)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def host(self, node, *arguments, **options):
        """Run `raftq host` on the host of a node."""
        return self.raftq("host", *arguments, f"--directory={self.path(node)}", **options)

    def change(self, node, *arguments):
        done = self.host(node, *arguments)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def admin(self, node, *arguments, **options):
        return self.raftq(
            *arguments, f"--address={self.path(node, 'admin/cluster.url')}", **options
        )

    def add(self, on, *nodes):
        """Add and start hosts, such as n2 at 10.0.0.2."""
        self.change(on, "add", *(f"10.0.0.{node[1:]}" for node in nodes))
        for node in nodes:
            with tarfile.open(self.path(on, f"10.0.0.{node[1:]}.tar")) as archive:
                archive.extraction_filter = lambda member, _: member
                archive.extractall(self._parent / node)
            edit(self.path(node), str(self.path(on)), str(self.path(node)))
            self.start(node)

    def start_three(self):
        self.start("n1")
        self.add("n1", "n2", "n3")
        self.wait_until_well("n1")

    def copy(self, name, source, *targets):
        for target in targets:
            shutil.copyfile(self.path(source, name), self.path(target, name))

    def wait_until_well(self, node):
        """Return the codes of the notes."""
        reports = []

        def is_well():
            reports.append(json.loads(self.admin(node, "doctor", timeout="5s").stdout))
            codes = {finding["code"] for finding in reports[-1]["findings"]}
            return reports[-1]["is_well"] and "two_voters" not in codes

        try:
            wait_until(is_well, "a healthy cluster", 90, 0.5)
        except AssertionError as error:
            raise AssertionError(f"{error}: {reports[-1]}") from None
        return {finding["code"] for finding in reports[-1]["findings"]}

    def certificates(self, node):
        """Return what a node reports about its certificate and the CAs that it trusts."""
        url_file = self.path(node, "admin/cluster.url")
        code = (
            f"import raftq, msgspec; client = raftq.Client('{url_file}')"
            f"; print(msgspec.json.encode(client.member('{node}').certificates).decode())"
        )
        report = subprocess.check_output([*self.prefix, sys.executable, "-c", code])
        return msgspec.json.decode(report, type=PeerCertificates)

    def enqueue(self, node):
        """Return the id of a new task."""
        return json.loads(self.admin(node, "enqueue", "orders", "1", "--delay=1d").stdout)["id"]

    def has_task(self, node, task_id):
        return self.admin(node, "task", "show", task_id).returncode == 0
