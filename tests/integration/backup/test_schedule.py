"""Scheduled backups of real nodes, and the alert when they stop."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.support.documentation.manual import Page
from tests.support.ports import free_base_port
from tests.support.real_nodes.clusters import (
    ENVIRONMENT,
    raftq,
    raftq_inside,
    start_raftq,
    wait_until,
)

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.limits import JOURNAL_RESERVE_BYTES, MIB
from raftq.protocol.values import BACKUP_DEADLINE_KEY, BACKUP_SHORTAGE_KEY


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(tmp_path / "nodes", 1) as started:
        yield started


@pytest.fixture
def root(tmp_path):
    return tmp_path / "backups"


def run(cluster, command):
    return raftq_inside(*command.split(), RAFTQ_ADDRESSES=cluster.addresses)


def listed(root):
    ended = raftq_inside("backup", "list", str(root), "--json")
    return [json.loads(line) for line in ended.out.splitlines()]


def alerts(cluster):
    """Return whether `doctor` and the metric report an overdue backup."""
    page = cluster.wait_leader().get("/metrics")[1].decode()
    overdue = float(re.search(r"^raftq_backup_overdue_seconds (.*)", page, re.M)[1])
    return "backup_overdue" in run(cluster, "doctor --json").out, overdue > 0


@contextmanager
def service(cluster, root, interval):
    """Run `--every`, enter the block after its first round, and stop it with SIGTERM."""
    words = f"backup take {root} --keep 1 --every {interval} --address {cluster.addresses}"
    process = start_raftq(*words.split())
    try:
        assert any("next backup" in line for line in process.stderr)
        yield
    finally:
        process.terminate()
        process.communicate(timeout=30)
    assert process.returncode == 0


def reports_shortage(cluster):
    ended = run(cluster, "doctor --json")
    assert ("backup_space" in ended.out) == (ended.code == 1), ended
    return ended.code == 1


def limit_space(monkeypatch, root, size):
    def disk(_):
        used = sum(file.stat().st_size for file in root.glob("*/*"))
        return SimpleNamespace(f_bavail=JOURNAL_RESERVE_BYTES + size - used, f_frsize=1)

    monkeypatch.setattr(os, "fstatvfs", disk)


def test_listing_distinguishes_a_lost_cluster_from_its_empty_successor(cluster, root, tmp_path):
    assert run(cluster, f"backup list {root}").code == 3
    with LocalCluster(tmp_path / "lost", 1) as lost, Client(lost.addresses) as client:
        client.enqueue("orders", b"important")
        job = [sys.executable, "-m", "raftq.kubernetes", "backup", root, "--keep=1", "--timeout=1m"]
        subprocess.run(job, check=True, env=ENVIRONMENT | {"RAFTQ_ADDRESSES": lost.addresses})
    for _ in range(2):
        assert run(cluster, f"backup take {root} --keep 1").code == 0
    assert [backup["unfinished_tasks"] for backup in listed(root)] == [1, 0]
    assert "different clusters" in run(cluster, f"backup list {root}").err
    assert "raftq backup list" in raftq("backup", "verify", str(root)).err


def test_script_can_name_its_backup_like_a_newer_command(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for words in ("silence", "silence --json", "list .", "list --help"):
        assert run(cluster, f"backup {words}").code == 0
    with monkeypatch.context() as patch:
        patch.setattr("raftq.cli.commands.backup.sys", Mock())  # Its stdin is a terminal.
        assert run(cluster, "backup list").code == 2
    assert os.listdir() == ["nodes"]
    for name, options in (("list", ""), ("silence", "--consistency stale")):
        assert f"backup take {name}" in run(cluster, f"backup {name} {options}").err
        assert run(cluster, f"backup verify {name}").code == 0


def test_only_a_saved_backup_or_silence_ends_the_alert(cluster, root):
    assert run(cluster, f"backup take {root} --keep 1").code == 0
    assert alerts(cluster) == (False, False)
    failing = f"backup take {root}/lock --keep 1 --alert-after"
    cron_line = Page("operating/backup.md").blocks("cron")[0].split("* raftq ")[1]
    for remedy in ("backup silence", cron_line.replace("/var/backups/raftq", str(root))):
        assert run(cluster, f"{failing} 1ms").code == run(cluster, f"{failing} 1h").code == 1
        assert alerts(cluster) == (True, True)
        assert run(cluster, remedy).code == 0
        assert alerts(cluster) == (False, False)
    with Client(cluster.addresses) as client:
        client.set_value(BACKUP_DEADLINE_KEY, b"no number", ttl=None)
    assert alerts(cluster) == (False, False)


def test_service_survives_a_failure_and_a_restart_takes_no_extra_backup(cluster, root):
    root.touch()
    with service(cluster, root, "1s"):
        root.unlink()
        wait_until(lambda: list(root.glob("*Z")))
    before = listed(root)
    with service(cluster, root, "1d"), Client(cluster.addresses) as client:
        assert listed(root) == before
        assert int(client.values(BACKUP_DEADLINE_KEY)[BACKUP_DEADLINE_KEY]) > 2 * 86_400_000
    for number, path in enumerate(list(root.glob("*Z"))):
        path.rename(root / f"299{number}-01-01T000000Z")
    with service(cluster, root, "1d"):
        assert not list(root.glob("299*")), "a clock that was ahead does not delay backups"


def test_all_groups_rotate_on_a_full_disk(cluster, root, tmp_path, monkeypatch):
    take = f"backup take {root} --keep 9 --json"
    with LocalCluster(tmp_path / "extra", 1) as extra, Client(cluster.addresses) as client:
        client.add_group(extra.addresses)
        assert run(cluster, take).code == 0
        limit_space(monkeypatch, root, int(listed(root)[0]["bytes"] * 2.8))
        saved = [json.loads(run(cluster, take).out)["directory"] for _ in range(2)]
        assert [backup["directory"] for backup in listed(root)] == saved
        assert "has 2 of 9" in run(cluster, "doctor").out
        assert "warning" not in run(cluster, take.replace("--keep 9", "--keep 2")).out
    monkeypatch.undo()
    assert run(cluster, f"backup take {root} --keep 1 --timeout 2s").code == 4
    assert [len(backup["cluster_ids"]) for backup in listed(root)][:2] == [2, 2]


@pytest.mark.parametrize(("option", "space_mib"), [("", 3), ("--history", 9)])
def test_backup_that_cannot_fit_displaces_none(cluster, root, monkeypatch, option, space_mib):
    limit_space(monkeypatch, root, space_mib * MIB)
    with Client(cluster.addresses) as client:
        for keys, status in (("a", 0), ("", 0), ("bcd", 1)):
            for key in keys:
                client.set_result(key, os.urandom(MIB), ttl="1h")
            assert run(cluster, f"backup take {root} --keep 9 {option}").code == status
    assert [backup["is_incomplete"] for backup in listed(root)][:2] == [False, False]


def test_no_backup_is_deleted_for_a_state_that_fits_only_without_its_history(
    cluster, root, monkeypatch
):
    take = f"backup take {root} --keep 9 --history"
    with Client(cluster.addresses) as client:
        client.set_result("a", os.urandom(MIB), ttl="1h")
        assert run(cluster, take).code == run(cluster, take).code == 0
        before = listed(root)
        limit_space(monkeypatch, root, sum(backup["bytes"] for backup in before) + MIB // 2)
        client.set_result("b", os.urandom(MIB // 2), ttl="1h")
        assert run(cluster, take).code == 1
        assert listed(root) == before
        limit_space(
            monkeypatch, root, sum(backup["bytes"] for backup in before) + 3 * MIB // 2 + 99_000
        )
        assert run(cluster, take).code == 0
    assert [backup["has_history"] for backup in listed(root)] == [True, True]
    assert listed(root)[0] == before[1]


def test_backup_without_its_history_is_kept_but_neither_counts_nor_ends_the_alert(root, tmp_path):
    take = f"backup take {root} --keep 1 --alert-after"
    with LocalCluster(tmp_path / "off", 1, settings={"history-days": "0"}) as cluster:
        assert run(cluster, f"{take} 1ms").code == 0
        (complete,) = listed(root)
        for _ in range(3):
            ended = run(cluster, f"{take} 1h --history")
            assert ended.code == 1 and str(root / "incomplete") in ended.err
        first, second = listed(root)
        assert first == complete and second["is_incomplete"] and not second["has_history"]
        assert alerts(cluster) == (True, True)
        assert raftq("backup", "verify", f"{second['directory']}/raftq.backup").code == 0
        assert run(cluster, f"{take} 1h").code == 0
        assert [backup["is_incomplete"] for backup in listed(root)] == [False]
        assert alerts(cluster) == (False, False)


@pytest.mark.parametrize(
    "options",
    [
        "--every 1h",
        "--alert-after 1h",
        "--keep 0",
        "--keep 1 --group 0",
        "--keep 1 --consistency stale",
        "--keep 1 --every 0",
        "--keep 1 --every often",
        "--keep 1 --every 2h --alert-after 1h",
    ],
)
def test_contradictory_options_are_rejected(root, options):
    nowhere = SimpleNamespace(addresses=f"127.0.0.1:{free_base_port()}")
    assert run(nowhere, f"backup take {root} {options}").code == 2
    assert not root.exists()


@pytest.mark.extended
def test_frozen_follower_is_avoided_and_the_alert_survives_a_failover(root, tmp_path):
    with LocalCluster(tmp_path / "three") as cluster:
        leader = cluster.wait_leader()
        frozen = next(node for node in cluster.nodes if node is not leader)
        frozen.send(signal.SIGSTOP)
        try:
            options = (
                f"--keep 1 --history --alert-after 1ms --timeout 25s --address {leader.native}"
            )
            assert run(cluster, f"backup take {root} {options}").code == 0
        finally:
            frozen.send(signal.SIGCONT)
        leader.kill()
        wait_until(lambda: alerts(cluster) == (True, True))
        cluster.kill_all()
        cluster.start()
        wait_until(lambda: alerts(cluster) == (True, True))


def test_free_percent_deletes_only_to_reach_its_goal_and_doctor_reports_both_outcomes(
    cluster, root, monkeypatch
):
    def take(options, free):
        disk = SimpleNamespace(total=100 * MIB, free=free)
        monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
        ended = run(cluster, f"backup take {root} --keep 9 {options}")
        assert ended.code == 0
        assert ("warning" in ended.err) == reports_shortage(cluster)
        return len(listed(root)), "warning" in ended.err

    assert take("", free=0) == (1, False)
    assert take("--free-percent 15", free=14 * MIB) == (2, True)
    assert take("--free-percent 15", free=16 * MIB) == (3, False)
    assert take("--free-percent 15", free=15 * MIB + listed(root)[0]["bytes"] // 2) == (3, True)
    assert run(cluster, f"backup take {root}-other --keep 1").code == 0
    assert reports_shortage(cluster), "a backup to another directory cleared the report"
    assert run(cluster, "backup silence").code == 0
    assert not reports_shortage(cluster)
    with Client(cluster.addresses) as client:
        client.set_value(BACKUP_SHORTAGE_KEY, b'{"directory": "\xff"}', ttl=None)
    assert not reports_shortage(cluster)
