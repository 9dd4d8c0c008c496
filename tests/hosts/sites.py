"""An installation that follows the manual on real hosts, with a producer that keeps a ledger."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.hosts.machines import ComposeHost, Network, SystemdHost
from tests.support.deployment.files import ROOT
from tests.support.real_nodes.nodes import wait_until

HEADINGS = {ComposeHost: "With Docker Compose", SystemdHost: "With systemd"}


def blocks(heading, language="sh", page="one-host.md"):
    """Return the code blocks of a section of the manual."""
    text = (ROOT / "docs/operating" / page).read_text()
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


def eventually(condition, what):
    wait_until(condition, what, 180, 1)


class Site(ExitStack):
    """The hosts, and a further machine with a producer."""

    def __init__(self, kind, directory):
        super().__init__()
        self.kind, self.directory = kind, directory
        self.network = Network(self)
        self.hosts = {}
        shutil.copy(Path(__file__).with_name("shop.py"), directory)

    def prepare(self, address):
        """Start a host, and follow the page up to `raftq host init`."""
        host = self.enter_context(self.kind())
        host.start(self.network, address, Path(tempfile.mkdtemp(dir=self.directory), "host"))
        self.hosts[address] = host
        for dockerfile in blocks(HEADINGS[self.kind], "dockerfile"):
            host.path("/srv/shop/Dockerfile").write_text(dockerfile)
        host.shell(blocks(HEADINGS[self.kind])[0])
        return host

    def grow(self, host, heading):
        """Run a section's commands on a host, and then the commands that they print."""
        printed = host.run_manual(blocks(heading)[0])
        steps = re.findall(r"scp (\S+) (\S+):\nOn \2.*\n((?: .*\n)+)", printed)
        for archive, address, commands in steps:
            new = self.prepare(address)
            shutil.copy(host.path(archive), new.home)
            new.shell(commands)
        wait_until_well(host, "3 nodes")

    def choose(self, alternatives):
        """Return the page's variant for Compose or for systemd."""
        return dict(zip(HEADINGS, alternatives, strict=True))[self.kind]

    def kill(self, address):
        self.hosts.pop(address).kill()

    def copy_credentials(self, host):
        shutil.copytree(host.path("/etc/raftq/app"), self.directory / "app", dirs_exist_ok=True)

    def python(self, code, **options):
        command = [*self.network.prefix, sys.executable, "-c", code]
        environment = {"RAFTQ_ADDRESSES": "app/cluster.url"}
        process = subprocess.Popen(command, cwd=self.directory, env=environment, **options)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start_load(self):
        with (self.directory / "acknowledged").open("w") as file:
            self._producer = self.python("import shop; shop.produce()", stdout=file)

    def acknowledged(self):
        assert not self._producer.poll(), "an enqueue failed"
        return (self.directory / "acknowledged").read_bytes().splitlines()

    def wait_for_more_tasks(self):
        count = len(self.acknowledged())
        eventually(lambda: len(self.acknowledged()) > count + 100, "more tasks")

    def stop_load(self):
        (self.directory / "stop").touch()
        assert self._producer.wait(180) == 0

    def verify(self, tasks):
        process = self.python("import shop; shop.verify()", stdin=subprocess.PIPE)
        process.communicate(b"\n".join(tasks))
        assert tasks and process.returncode == 0


def wait_until_well(host, nodes):
    doctor = f"{host.raftq} doctor"
    eventually(lambda: f"all is well: {nodes}" in host.try_shell(doctor).stdout, nodes)


def wait_for_backup(host):
    """Return the name of the host's newest backup."""
    listing = f"{host.raftq} backup list /var/backups/raftq --json"
    eventually(lambda: "directory" in host.try_shell(listing).stdout, "a scheduled backup")
    return max(Path(json.loads(x)["directory"]).name for x in host.shell(listing).splitlines())
