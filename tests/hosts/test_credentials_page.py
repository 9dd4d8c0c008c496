"""The commands of docs/operating/credentials.md work on three real hosts, under load.

Hosts are expensive, so one test takes them through all changes, and then shrinks and restores them.
"""

import json
import re
import shutil
import subprocess
import time
from contextlib import contextmanager

import pytest
from tests.hosts.sites import HEADINGS, blocks, eventually, wait_until_well

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(3_600)]
ENQUEUE_FOR_EACH_LINE = """
import shop, sys
for line in sys.stdin:
    print(shop.double.enqueue(int(line)).result(timeout="2m"), flush=True)
"""


def commands(heading):
    return blocks(heading, page="credentials.md")


def test_credentials_and_addresses_change_without_a_failed_enqueue(site):
    first = site.prepare("10.0.0.1")
    first.shell(blocks(HEADINGS[site.kind])[1])
    wait_until_well(first, "1 node")
    site.grow(first, "Grow to three hosts")
    site.copy_credentials(first)
    site.start_load()
    hosts = list(site.hosts.values())
    starts = worker_starts(site, hosts)

    for change in (revoke_token, replace_token, renew_certificate, move_host, replace_ca):
        with under_load(site, change.__name__):
            change(site, hosts)
    assert worker_starts(site, hosts) == starts, "a worker was restarted"

    hosts[2].shell(blocks("Save the credentials")[0])
    shutil.copy(hosts[2].home / "raftq-credentials.tar", site.directory)
    with under_load(site, "shrink"):
        first.run_manual(blocks("Shrink back to one host")[0])
        wait_until_well(first, "1 node")
    site.stop_load()
    site.verify(site.acknowledged())
    print(f"All {len(site.acknowledged())} acknowledged tasks have the right result.")
    restore_for_running_client(site, first)


@contextmanager
def under_load(site, name):
    """Afterwards, no enqueue has failed, and the workers still run new tasks."""
    site.wait_for_more_tasks()
    started = time.monotonic()
    yield
    print(f"{name}: {time.monotonic() - started:.0f} s")
    site.wait_for_more_tasks()
    site.verify(site.acknowledged()[-10:])


def worker_starts(site, hosts):
    container = "docker inspect --format '{{.State.StartedAt}}' shop-worker-1"
    unit = "systemctl show --value --property InvocationID raftq-worker@shop"
    return [host.shell(site.choose([container, unit])) for host in hosts]


def notes(host):
    """Return the text of each of doctor's notes by its code. Its exit status must be 0."""
    findings = json.loads(host.run_manual("raftq doctor --json"))["findings"]
    return {finding["code"]: finding["text"] for finding in findings}


def listed(host, command):
    return json.loads(host.run_manual(f"{command.strip()} --json"))["tokens"]


def add_token(hosts, command):
    made = json.loads(hosts[0].run_manual(f"{command.strip()} --json"))
    for host in hosts:
        host.shell(commands("Add a token")[1].replace("LINE", made["line"]))

    def is_accepted():
        newest = listed(hosts[0], f"raftq token list {made['name']}")
        return any(x["id"] in made["line"] and len(x["accepted_by"]) == 3 for x in newest)

    eventually(is_accepted, "the new token on every node")
    return made["token"]


def revoke_token(_site, hosts):
    add_token(hosts, commands("Add a token")[0])
    remove, check = commands("Revoke a token")
    for host in hosts[:2]:
        host.shell(remove)
    eventually(lambda: listed(hosts[0], check)[0]["accepted_by"] == ["n3"], "the missed host")
    assert re.search("alice .* is only on n3", notes(hosts[0])["tokens_differ"])
    hosts[2].shell(remove)
    eventually(lambda: not listed(hosts[0], check), "the revocation")
    assert "tokens_differ" not in notes(hosts[0])


def replace_token(site, hosts):
    """Replace the App's token with one that expires soon, and then that one."""
    look_up_and_create, distribute, remove = commands("Replace a token")
    look_up, create = look_up_and_create.splitlines()
    for options in (" --expires 13d", ""):
        (old,) = listed(hosts[0], look_up)
        token = add_token(hosts, create + options)
        for host in hosts:
            host.shell(distribute.replace("TOKEN", token))
        site.copy_credentials(hosts[0])
        for host in hosts:
            host.shell(remove.replace("ID", old["id"]))
        eventually(lambda: len(listed(hosts[0], look_up)) == 1, "the removal of the old token")
        assert ("token_expires" in notes(hosts[0])) == bool(options)


def served_certificate(site, address):
    code = f"import ssl; print(ssl.get_server_certificate(('{address}', 7611)))"
    return site.python(code, stdout=subprocess.PIPE, text=True).communicate()[0].strip()


def renew_certificate(site, hosts):
    before = served_certificate(site, "10.0.0.2")
    hosts[1].run_manual(*commands("Renew a certificate"))
    renewed = hosts[1].path("/etc/raftq/node/node.crt").read_text().strip()
    assert before != served_certificate(site, "10.0.0.2") == renewed


def move_host(site, hosts):
    hosts[0].run_manual("raftq cluster transfer-leader n3")
    hosts[2].change_address("10.0.0.13")
    site.hosts["10.0.0.13"] = site.hosts.pop("10.0.0.3")
    if site.choose([True, False]):  # Only Compose accepts a wrong address.
        mistyped = hosts[2].try_shell(f"{hosts[2].raftq} host move 10.0.0.31")
        assert "cannot connect to 10.0.0.31:7601" in mistyped.stderr, mistyped.stderr
    hosts[2].run_manual(*commands("Change a host's address"))
    for host in hosts:
        wait_until_well(host, "3 nodes")
    assert "10.0.0.3:7601" in notes(hosts[0])["outdated_address"]
    for host in hosts[:2]:
        host.run_manual("raftq host add")
        assert "outdated_address" not in notes(host)


def replace_ca(site, hosts):
    trust, switch, retire = (command.strip() for command in commands("Replace the CA"))
    ca_file = site.directory / "app/ca.crt"
    old_ca = ca_file.read_text()

    def assert_rejected(command, reason):
        done = hosts[0].try_shell(command.replace("raftq", hosts[0].raftq, 1))
        assert done.returncode and reason in done.stderr, done.stderr

    for source, address, target in re.findall(r"scp (\S+) (\S+):(\S+)", hosts[0].run_manual(trust)):
        assert_rejected(f"{switch} --yes", "not yet trusted")
        shutil.copy(hosts[0].path(source), site.hosts[address].path(target))
        site.hosts[address].run_manual(trust)
    assert_rejected(switch, "--yes")
    shutil.copy(hosts[0].path("/etc/raftq/app/ca.crt"), ca_file)
    for host in hosts:
        assert_rejected(retire, "old CA is still used")
        host.run_manual(f"{switch} --yes")
    for host in hosts:
        host.run_manual(retire)
    shutil.copy(hosts[0].path("/etc/raftq/app/ca.crt"), ca_file)
    assert old_ca not in ca_file.read_text()
    wait_until_well(hosts[0], "3 nodes")


def restore_for_running_client(site, last_host):
    """A client that runs through the loss of all hosts needs no new files."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    client = site.python(ENQUEUE_FOR_EACH_LINE, **pipes)

    def double(number):
        client.stdin.write(f"{number}\n")
        return int(client.stdout.readline())

    assert double(1) == 2
    last_host.run_manual("raftq backup take /var/backups/raftq/last.backup --history")
    shutil.copytree(last_host.path("/var/backups/raftq"), site.directory / "last")
    for address in list(site.hosts):
        site.kill(address)

    host = site.prepare("10.0.0.1")
    shutil.copy(site.directory / "raftq-credentials.tar", host.home)
    shutil.copytree(site.directory / "last", host.path("/var/backups/raftq"), dirs_exist_ok=True)
    configure, *restore = blocks("Restore after losing the host")
    (start,) = re.findall(r"(?m)^start\W+(.*)", host.run_manual(configure))
    host.shell(site.choose(restore).replace("NAME/raftq.backup", "last.backup") + start)
    wait_until_well(host, "1 node")
    assert double(2) == 4
    site.verify(site.acknowledged())
