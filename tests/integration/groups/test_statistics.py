"""Sorted and compared statistics and slow tasks, on two current groups and a released one."""

import time
from types import SimpleNamespace

import pytest
from msgspec import structs
from tests.support.compatibility import released
from tests.support.fakes.counted_attempts import (
    count_in_cluster,
    exact_percentiles,
    wait_for_history,
)
from tests.support.real_nodes.installations import clusters
from tests.support.real_nodes.nodes import call, wait_until
from tests.support.real_nodes.shells import Shell

from raftq.client import Client, InvalidRequest
from raftq.local_cluster import LocalCluster
from raftq.protocol.limits import MINUTE_MS

TIMES = [[20] * 900, [3_000] * 80 + [60_000] * 20]
SLOWDOWN = [(150, [30]), (90, [30] * 50), (2, [1_200] * 20)]
RELEASED_PROGRAM = """
import sys
from raftq.client import Client

with Client(sys.argv[1]) as client:
    print(*{row.code for row in client.findings().findings}, client.statistics().names[0].runs)
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory, now_ms = tmp_path_factory.mktemp("site"), round(time.time() * 1_000)
    release = released.unpack(released.THIRD_COMMIT)
    old = LocalCluster(directory / "old", size=1)
    old.nodes[:] = [released.UpgradableNode(old, 1, release)]
    with old, clusters(directory, 2) as groups, Client(groups[0].addresses) as client:
        with Client(old.addresses) as own:
            wait_for_history(own)
        client.spread_queue("mail")
        for cluster in (groups[1], old):
            client.add_group(cluster.addresses)
        for number, times in enumerate(TIMES):
            wait_for_history(client.group(number))
            count_in_cluster(groups[number], [(now_ms - 20 * MINUTE_MS, "send", "mail", times)])
        rows = [(now_ms - n * MINUTE_MS, "sync", "mail", ms) for n, ms in SLOWDOWN]
        count_in_cluster(groups[0], [*rows, (now_ms - 90 * MINUTE_MS, "send", "mail", [3_000] * 9)])
        count_in_cluster(groups[1], rows)
        names = [("quick", [5] * 3), ("slow", [700])]
        count_in_cluster(old, [(now_ms - 5 * MINUTE_MS, x, "mail", ms) for x, ms in names])
        yield SimpleNamespace(groups=groups, old=old, client=client, release=release)


def test_percentiles_are_merged_and_a_released_group_is_named(site):
    found = site.client.statistics(name="send")
    assert (found.names[0].runs, found.coverage.notice[:8]) == (1_000, "group 2:")
    expected = exact_percentiles([*TIMES[0], *TIMES[1]])
    assert structs.astuple(found.names[0].run) == pytest.approx(expected, rel=0.05)
    page = call(site.groups[0].nodes[0], "GET", "/page/statistics?name=send").json
    assert page["names"][0]["run"] == structs.asdict(found.names[0].run)
    assert page["coverage"]["notice"] == found.coverage.notice


def test_one_command_lists_the_tasks_that_got_slower(site):
    shell = Shell(site.groups[0])
    ended = shell("stats", "--sort", "change")
    _, sync, before, send, _ = ended.out.splitlines()
    assert sync.startswith("sync") and "x slower" in sync and "before" in before
    assert send.split()[:2] == ["send", "1000"] and "group 2" in ended.err
    for column in ("run_p50", "run-p50"):
        assert shell("stats", "--sort", column, "--reverse").out.splitlines()[1].startswith("send")
    assert shell.json("stats", "--group", "1")["names"][0]["runs"] == 100
    ended = shell("stats", "--span", "week", "--compare")
    assert "no comparison" in ended.err and "before" not in ended.out


def test_the_http_api_sorts_and_compares(site):
    node = site.groups[0].nodes[0]
    found = call(node, "GET", "/v1/statistics?sort=attempts&reverse=true&compare=true").json
    assert [(x["name"], x["previous"]["runs"]) for x in found["names"]] == [
        ("sync", 50),
        ("send", 9),
    ]
    assert found["names"][0]["run_change"] == pytest.approx(40, rel=0.1)
    for query in ("sort=speed", "compare=perhaps", "sort=name&sort=ratio"):
        assert call(node, "GET", f"/v1/statistics?{query}").status == 400
    assert call(node, "GET", "/page/histograms?call=[]").status == 400
    with pytest.raises(InvalidRequest, match="run_p95"):
        site.client.statistics(sort="speed")


def test_a_released_node_is_sorted_by_the_client_and_cannot_compare(site):
    with Client(site.old.addresses) as direct:
        for client in (direct, site.client.group(2)):
            found = client.statistics(sort="run_p50", compare=True)
            assert [row.name for row in found.names] == ["slow", "quick"]
            assert not found.previous.is_covered and "too old" in found.previous.notice
            assert "slow tasks" in client.findings().coverage.notice
    assert site.client.findings().coverage.notice.startswith("group 2:")


def test_a_slow_task_is_a_problem_for_current_and_released_clients(site, tmp_path):
    home, shell = site.groups[0], Shell(site.groups[0])
    for group in map(site.client.group, (0, 1)):
        # The leader reuses a search that has timed out for a minute.
        wait_until(lambda group=group: group.findings().findings, "the finding", 120)
    assert len(site.client.findings().findings) == 1
    report = shell.json("doctor", code=1)
    (slow,) = [each for each in report["findings"] if each["code"] == "slow_task"]
    assert not slow["is_note"]
    assert "x slower" in shell.words(*slow["advice"].split("`")[1].split()[1:])
    metrics = call(home.nodes[0], "GET", "/metrics").body.decode()
    assert 'raftq_slow_task{name="sync",queue="mail"} 1' in metrics
    (program := tmp_path / "old.py").write_text(RELEASED_PROGRAM)
    with site.release.start(program, home.addresses) as process:
        assert process.communicate(timeout=120)[0].split() == ["slow_task", "1000"]


def test_a_group_that_is_down_is_named_and_the_rest_is_shown(site, request):
    site.groups[1].kill_all()
    request.addfinalizer(site.groups[1].start)
    found = site.client.statistics(sort="attempts", compare=True, timeout=5)
    page = call(site.groups[0].nodes[0], "GET", "/page/statistics?sort=attempts").json
    assert found.names[0].runs == page["names"][0]["runs"] == 900
    for notice in (found.coverage.notice, page["coverage"]["notice"]):
        assert "group 1: it did not answer" in notice
