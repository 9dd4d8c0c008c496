"""The commands of docs/operating/one-host.md work on real hosts, under load."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.hosts.machines import ComposeHost, Network, SystemdHost
from tests.support.deployment.files import ROOT
from tests.support.real_nodes.nodes import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(3_600)]
PAGE = (ROOT / "docs/operating/one-host.md").read_text()
HEADINGS = {ComposeHost: "With Docker Compose", SystemdHost: "With systemd"}


def blocks(heading, language="sh"):
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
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
        printed = host.shell(re.sub("(?m)^raftq", host.raftq, blocks(heading)[0]))
        steps = re.findall(r"scp (\S+) (\S+):\nOn \2.*\n((?: .*\n)+)", printed)
        for archive, address, commands in steps:
            new = self.prepare(address)
            shutil.copy(host.path(archive), new.path(new.environment["HOME"]))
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


@pytest.fixture(params=HEADINGS, ids=["compose", "systemd"])
def site(request):
    # The tests' default, /dev/shm, does not allow programs on every system.
    with (
        tempfile.TemporaryDirectory(prefix="raftq-", dir="/tmp") as directory,
        Site(request.param, Path(directory)) as site,
    ):
        failures = request.session.testsfailed
        yield site
        if request.session.testsfailed > failures:
            for address, host in site.hosts.items():
                print(address, host.try_shell(f"{host.logs}\n{host.raftq} doctor 2>&1").stdout)


OPEN_DASHBOARD = """
import ssl, urllib.request
context = ssl.create_default_context(cafile="app/ca.crt")
for path in ("", "v1/queues"):
    request = urllib.request.Request("https://10.0.0.1:7611/" + path)
    request.add_header("Authorization", "Bearer {token}")
    urllib.request.urlopen(request, context=context)
"""


def test_one_host_grows_to_three_loses_hosts_and_is_restored(site):
    *configure, start = blocks(HEADINGS[site.kind])[1].splitlines()
    first = site.prepare("10.0.0.1")
    first.shell("\n".join([*configure, start]))
    wait_until_well(first, "1 node")
    site.copy_credentials(first)  # The producer's copy lists only this host for as long as it runs.
    token = first.path("/etc/raftq/dashboard.token").read_text().strip()
    assert site.python(OPEN_DASHBOARD.format(token=token)).wait() == 0
    site.start_load()
    site.wait_for_more_tasks()
    from_one_host = site.acknowledged()
    site.verify(from_one_host)

    site.grow(first, "Grow to three hosts")
    wait_for_backup(first)
    site.kill("10.0.0.1")
    site.wait_for_more_tasks()

    # The replacement and the host that did not add it must form a majority.
    site.grow(site.hosts["10.0.0.2"], "Replace one of three hosts")
    site.hosts["10.0.0.3"].shell(f"{site.kind.raftq} host add")
    wait_until_well(site.hosts["10.0.0.3"], "3 nodes")
    site.kill("10.0.0.2")
    site.wait_for_more_tasks()
    site.stop_load()
    site.copy_credentials(site.hosts["10.0.0.3"])
    site.verify(site.acknowledged())
    print(f"All {len(site.acknowledged())} acknowledged tasks have the right result.")

    name = wait_for_backup(site.hosts["10.0.0.3"])
    shutil.copytree(site.hosts["10.0.0.3"].path("/var/backups/raftq"), site.directory / "backups")
    for address in list(site.hosts):
        site.kill(address)
    restored = site.prepare("10.0.0.1")
    restored.shell("\n".join([*configure, start]))  # The operator starts it too early.
    wait_until_well(restored, "1 node")
    *stop, delete = blocks("Reset a host")[0].splitlines()
    restored.shell("\n".join([site.choose(stop), delete, *configure]))
    backups = restored.path("/var/backups/raftq")
    shutil.copytree(site.directory / "backups", backups, dirs_exist_ok=True)
    restore = site.choose(blocks("Restore after losing the host"))
    restored.shell(restore.replace("NAME", name) + start)
    wait_until_well(restored, "1 node")
    site.copy_credentials(restored)
    site.verify(from_one_host)
