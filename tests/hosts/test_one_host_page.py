"""The commands of docs/operating/one-host.md work on real hosts, under load."""

import shutil

import pytest
from tests.hosts.sites import HEADINGS, blocks, wait_for_backup, wait_until_well

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(3_600)]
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
    restore = site.choose(blocks("Restore after losing the host")[1:])
    restored.shell(restore.replace("NAME", name) + start)
    wait_until_well(restored, "1 node")
    site.copy_credentials(restored)
    site.verify(from_one_host)
