"""One host recovers from the failures that docs/operating/one-host.md lists, under load.

A host is expensive, so one test takes it through all of them.
"""

import json
import re
import shutil
import subprocess
import time
from contextlib import contextmanager

import pytest
from tests.hosts.machines import ComposeHost, Host
from tests.hosts.sites import HEADINGS, blocks, eventually, wait_until_well

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(1_800)]
DATABASE = "/etc/raftq/app/database"
"""The App's second release cannot be imported without this file."""
SECOND_RELEASE = f"""
open("{DATABASE}").close()


@app.task(queue="orders", name="release")
def release() -> int:
    return 2
"""
CALL_SECOND_RELEASE = """
import shop
@shop.app.task(queue="orders", name="release")
def release() -> int: ...
assert release.enqueue().result(timeout="2m") == 2
"""
PRINT_MEMORY_LIMIT = (
    "import time; from raftq.node.resource_watch import NodeMemory; "
    "print(min(limit for _, limit in NodeMemory(clock=time.monotonic).used_and_allowed()))"
)
# A node that is short of space rejects new tasks, but these writes use up its journal's padding.
WRITE_UNTIL_IT_FAILS = """
import contextlib, raftq
with raftq.Client(timeout="3s") as client, contextlib.suppress(raftq.RaftqError):
    while True:
        client.pause("x" * 100)
        client.resume("x" * 100)
"""


class Installation:
    """The one host of a site, with the commands that differ between Compose and systemd."""

    def __init__(self, site):
        self.site, self.choose = site, site.choose
        self.host = site.prepare("10.0.0.1")
        self.is_compose = site.kind is ComposeHost
        self.node = site.choose(["raftqd", "raftqd@n1"])
        self.worker = site.choose(["worker", "raftq-worker@shop"])

    def replace(self, name, pattern, replacement):
        path = self.host.path(name)
        text, count = re.subn(pattern, replacement, path.read_text())
        assert count
        path.write_text(text)

    def restarts(self, service):
        container = f"docker inspect --format '{{{{.RestartCount}}}}' shop-{service}-1"
        unit = f"systemctl show --value --property NRestarts {service}"
        return int(self.host.shell(self.choose([container, unit])))

    def wait_for_restarts(self, service, count):
        total = self.restarts(service) + count
        eventually(lambda: self.restarts(service) >= total, f"restarts of {service}")

    def node_log(self):
        # `docker compose logs` stops at a line that a full disk has cut.
        file = "cat $(docker inspect --format '{{.LogPath}}' shop-raftqd-1)"
        return self.host.shell(self.choose([file, "journalctl -b -u raftqd@n1 -o cat"]))

    def node_serves(self):
        code = "import raftq; raftq.Client(timeout='3s').values(['key'])"
        return self.site.python(code, stderr=subprocess.DEVNULL).wait() == 0

    def add_token(self, name, options=""):
        made = json.loads(
            self.host.run_manual(f"raftq token new {name} --role work --json {options}")
        )
        self.host.shell(f"echo '{made['line']}' >> /etc/raftq/node/tokens")
        return made["token"]

    def revoke_token(self, name):
        self.replace("/etc/raftq/node/tokens", rf"(?m)^{name}\b.*\n", "")

    def put_token_in_url_file(self, token):
        name = self.choose(["compose.url", "cluster.url"])
        self.replace(f"/etc/raftq/app/{name}", r"//:.*@", f"//:{token}@")

    @contextmanager
    def recovery(self, failure):
        """The block removes the cause of a failure. A task that is enqueued later must then run."""
        yield
        started, count = time.monotonic(), len(self.site.acknowledged())
        eventually(lambda: len(self.site.acknowledged()) > count + 1, "an enqueue")
        self.site.verify(self.site.acknowledged()[-1:])
        print(f"{failure}: a new task had finished after {time.monotonic() - started:.0f} s")


def test_one_host_recovers_by_itself(site, monkeypatch):
    monkeypatch.setattr(Host, "has_own_disk", True)
    shop = Installation(site)
    if shop.is_compose:
        shop.host.shell(blocks("Publish on a private address")[0])
    else:
        shop.host.allow_memory_limits()
        check_installation_on_an_old_python(shop.host)
    shop.host.shell(blocks(HEADINGS[site.kind])[1])
    wait_until_well(shop.host, "1 node")
    # The producer needs a token that is not revoked with the worker's.
    shutil.copytree(shop.host.path("/etc/raftq/admin"), site.directory / "app")
    # By default, an enqueue fails after three seconds without a reachable node.
    producer = site.directory / "shop.py"
    producer.write_text(producer.read_text().replace(" App(", ' App(connect_timeout="2m", '))
    site.start_load()
    site.wait_for_more_tasks()

    check_memory_limit(shop)
    check_files_of_the_command_line(shop)
    deploy_new_code(shop)
    replace_expired_token(shop)
    if not shop.is_compose:
        replace_token_in_environment_file(shop)
    reboot_before_database_and_address(shop)
    fill_and_free_the_disk(shop)

    site.stop_load()
    site.verify(site.acknowledged())
    print(f"All {len(site.acknowledged())} acknowledged tasks have the right result.")
    check_that_damaged_node_stays_down(shop)


def check_installation_on_an_old_python(host):
    """The installer replaces it, but only when the new installation is complete."""
    install, marker = "/usr/src/raftq/deploy/systemd/install.sh shop", host.path("/opt/raftq/old")
    host.shell("ln -sf /bin/false /opt/raftq/bin/python")  # This fails the check of the version.
    marker.touch()
    assert "Python 3.15" in host.try_shell(f"PYTHON=/bin/false {install}").stderr
    assert host.try_shell(f"PIP_FIND_LINKS=/missing {install}").returncode and marker.exists()
    host.shell(install)
    assert not marker.exists() and not host.path("/opt/raftq.previous").exists()


def check_memory_limit(shop):
    if shop.is_compose:
        seen = shop.host.shell(f"docker compose exec raftqd python -c '{PRINT_MEMORY_LIMIT}'")
    else:
        # A rerun of the installer keeps the limit. The check runs in the unit's sandbox and cgroup.
        seen = shop.host.shell(f"""
            /usr/src/raftq/deploy/systemd/install.sh shop
            mkdir /run/systemd/system/raftqd@n1.service.d
            cat > /run/systemd/system/raftqd@n1.service.d/check.conf <<END
[Service]
ExecReload=/bin/sh -c '/opt/raftq/bin/python -c "{PRINT_MEMORY_LIMIT}" >%t/%N/limit'
END
            systemctl daemon-reload
            systemctl reload raftqd@n1
            cat /run/raftqd@n1/limit
        """)
    assert int(seen.split()[-1]) == 1 << 30


def check_files_of_the_command_line(shop):
    before = set(shop.host.path("/srv/shop").iterdir())
    shop.host.run_manual(blocks("Upgrade")[0])
    assert shop.host.path("/var/backups/raftq/before-upgrade.backup").exists()
    if shop.is_compose:
        shop.host.run_manual(blocks("Take a backup", page="backup.md")[0])
        shop.host.run_manual(blocks("Enable TLS and API tokens", page="security.md")[0])
        shop.host.shell("ls /root/raftq-files/{monday.backup,certs/ca.key}")
        shop.host.shell("docker compose exec worker sh -c 'ls shop.py && [ ! -e .env ]'")
        assert not list(shop.host.path("/var/backups/raftq").rglob("*.key"))
    assert set(shop.host.path("/srv/shop").iterdir()) - before <= {
        shop.host.path("/srv/shop/__pycache__")
    }


def deploy_new_code(shop):
    deploy = shop.choose(blocks("Deploy new code"))
    deploy = f"export RAFTQ_ADDRESSES=/etc/raftq/admin/cluster.url\n{deploy}"
    code = shop.host.path("/srv/shop/shop.py")
    first_release = code.read_text()
    code.write_text(first_release.replace("def double(number:", "def double(a, b, number:"))
    rejected = shop.host.try_shell(deploy)
    assert rejected.returncode and "double" in rejected.stdout, rejected.stderr

    shop.host.path(DATABASE).touch()
    code.write_text(first_release + SECOND_RELEASE)
    shop.host.shell(deploy)
    assert shop.site.python(CALL_SECOND_RELEASE).wait() == 0


def replace_expired_token(shop):
    shop.put_token_in_url_file(shop.add_token("brief", "--expires 10s"))
    shop.revoke_token("app")
    shop.wait_for_restarts(shop.worker, 2)
    with shop.recovery("An expired token"):
        shop.put_token_in_url_file(shop.add_token("second"))


def replace_token_in_environment_file(shop):
    name = "/etc/raftq/worker-shop.env"
    variables = "=10.0.0.1:7601\nRAFTQ_TLS_CA=/etc/raftq/app/ca.crt\nRAFTQ_TOKEN=rq_unknown"
    shop.replace(name, "=/etc/.*", variables)
    shop.revoke_token("second")

    def wait_for_longest_delay():
        def is_sleeping():
            return shop.host.try_shell("pgrep --full '^sleep 16$'").returncode == 0

        eventually(is_sleeping, "the longest delay")

    wait_for_longest_delay()
    shop.host.shell(f"timeout 10 systemctl restart {shop.worker}")
    shop.wait_for_restarts(shop.worker, 1)
    with shop.recovery("A rejected token in the environment file"):
        shop.replace(name, "rq_unknown", shop.add_token("third"))

    # A crash is not delayed, and resets the backoff.
    restarts = shop.restarts(shop.worker)
    shop.host.shell(f"systemctl kill --kill-whom=main --signal=KILL {shop.worker}")
    eventually(lambda: shop.restarts(shop.worker) > restarts, "a restart after the crash")
    assert not list(shop.host.path(f"/run/{shop.worker}").iterdir())


def reboot_before_database_and_address(shop):
    host = shop.host
    if not shop.is_compose:
        settings = 'native = "10.0.0.1:7601"\nhttp = "vpn:7611"\nadvertise_http = "10.0.0.1:7611"'
        shop.replace("/etc/raftq/node/node.toml", r"(?m)^native = .*\nhttp = .*", settings)
    host.path(DATABASE).unlink()
    host.change_address(None)
    host.reboot()
    shop.wait_for_restarts(shop.worker, 2)
    if shop.is_compose:
        host.change_address("10.0.0.1")
    else:
        eventually(lambda: "native is 10.0.0.1:7601" in shop.node_log(), "a missing address")
        host.change_address("10.0.0.1")
        eventually(lambda: "http is vpn:7611" in shop.node_log(), "a name that does not resolve")
        host.shell("echo 10.0.0.1 vpn >> /etc/hosts")
    with shop.recovery("A late address and database"):
        host.path(DATABASE).touch()


def fill_and_free_the_disk(shop):
    """Under Compose, this is also the disk of Docker's own files."""
    filler, restarts = shop.host.directory / "filler", shop.restarts(shop.node)
    free_bytes = shutil.disk_usage(filler.parent).free
    subprocess.run(["sh", "-c", f"fallocate -l {free_bytes} {filler}; cat /dev/zero >> {filler}"])
    shop.site.python(WRITE_UNTIL_IT_FAILS).wait(100)
    assert not shop.node_serves() and not shop.node_serves()
    with shop.recovery("A full disk"):
        filler.unlink()
    assert shop.restarts(shop.node) == restarts
    assert "the disk has space again" in shop.node_log()


def check_that_damaged_node_stays_down(shop):
    host = shop.host
    volume = "$(docker volume inspect --format '{{.Mountpoint}}' shop_raftq-data)/node"
    data = shop.choose([volume, "/var/lib/raftq/n1"])
    stop, start = (
        shop.choose([f"docker compose {verb} raftqd", f"systemctl {verb} raftqd@n1"])
        for verb in ("stop", "start")
    )

    assert shop.node_serves()

    def check_stays_down(message):
        eventually(lambda: message in shop.node_log(), message)
        assert not shop.node_serves() and not shop.node_serves()
        if not shop.is_compose:
            state = host.shell("systemctl show -p ActiveState -p ExecMainStatus raftqd@n1")
            assert set(state.split()) == {"ActiveState=failed", "ExecMainStatus=5"}

    host.shell(
        f"{stop}; cp -p {data}/identity /root; printf x | dd of={data}/identity conv=notrunc"
    )
    host.shell(start)
    check_stays_down("identity")
    assert shop.restarts(shop.node) == 0
    host.shell(f"{stop}; cp -p /root/identity {data}; echo a test > {data}/diverged; {start}")
    check_stays_down("has diverged")
