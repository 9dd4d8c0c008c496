"""A restored cluster has the backup's state on every node and is isolated from the old one."""

import json
import os
import shutil
from collections.abc import Generator
from pathlib import Path
from typing import cast
from uuid import UUID

import pytest
from tests.support.real_nodes.clusters import raftq, wait_until
from tests.support.real_nodes.old_and_new import (
    QUEUE,
    back_up,
    content,
    drain,
    loaded,
    members_option,
    restored,
    views_of,
)

from raftq.client import Client, LeaseLost, TaskState
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits


class Saved:
    """A cluster that was backed up under load and kept running afterwards."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.file = directory / "a.backup"
        self.old = LocalCluster(directory / "old", settings={"snapshot-entries": "40"})
        self.old.start()
        with Client(self.old.addresses) as client:
            client.enqueue("held", b"held")
            (lease,) = client.lease(["held"], worker="old", lease="1h")
            self.held_token, self.held_id = lease.token, lease.task_id
            with loaded(self.old) as load:
                wait_until(lambda: len(load.acknowledged) > 100)
                self.before = load.acknowledged
                self.report = back_up(self.file, self.old)
                wait_until(lambda: len(load.acknowledged) > len(self.before) + 20)
            self.acknowledged = load.acknowledged
            self.later_tokens = [
                lease.token for lease in client.lease([QUEUE], worker="old", count=20)
            ]
        self.old.stop()


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    return Saved(tmp_path_factory.mktemp("saved"))


@pytest.fixture
def new(saved: Saved, tmp_path: Path) -> Generator[LocalCluster]:
    cluster = restored(saved.file, tmp_path / "new")
    try:
        yield cluster
    finally:
        cluster.stop()


def test_every_node_starts_with_the_state_of_the_backup(saved: Saved, new: LocalCluster) -> None:
    for node in new.nodes:
        assert _inspected_snapshot(node.directory)["state_hash"] == saved.report["state_hash"]
    new.start()
    wait_until(lambda: len({str(view["applied_index"]) for view in views_of(new)}) == 1)
    for view in views_of(new):
        assert view["state_hash"] == saved.report["state_hash"]
        assert view["cluster_id"] not in ("", saved.report["cluster_id"])
        # The leader then appends its first entry, and member lists with the directory ids.
        assert int(str(view["applied_index"])) > int(str(saved.report["index"]))


def _inspected_snapshot(directory: Path) -> dict[str, object]:
    """Return the details that `raftq inspect` reports for the snapshot in a directory."""
    ended = raftq("inspect", str(directory), "--json")
    assert ended.code == 0, ended.out
    (report,) = [each["facts"] for each in json.loads(ended.out) if each["kind"] == "snapshot"]
    assert isinstance(report, dict)
    return cast("dict[str, object]", report)


def test_every_task_acknowledged_before_the_backup_runs_once_and_no_other(
    saved: Saved, new: LocalCluster
) -> None:
    new.start()
    done = drain(new)
    assert len(done) == len(set(done)), "no task runs twice"
    assert saved.before <= set(done), "a task that was acknowledged before is lost"
    in_file = content(saved.file)[1]
    assert set(done) == {id_ for id_ in saved.acknowledged if in_file.task(id_.bytes)}
    assert drain(new, "held") == [UUID(bytes=saved.held_id)]
    for view in views_of(new):
        assert view["leader"] is not None
    with Client(new.addresses) as client:
        counts = client.queue(QUEUE).counts
        assert counts["done"] == len(done) == client.queue(QUEUE).enqueued


def test_a_worker_of_the_old_cluster_settles_nothing_in_the_new_one(
    saved: Saved, new: LocalCluster
) -> None:
    new.start()
    with Client(new.addresses) as client:
        status = client.task(saved.held_id)
        assert (status.state, status.attempts) == (TaskState.READY, 0)
        leases = client.lease([QUEUE, "held"], worker="new", count=1_000, lease="60s")
        old_tokens = [saved.held_token, *saved.later_tokens]
        assert min(lease.token for lease in leases) > max(old_tokens) + 2**43
        assert limits.TOKENS_SKIPPED_BY_RESTORE > 2**43
        for token in old_tokens:
            with pytest.raises(LeaseLost):
                client.ack(token, b"late")
            with pytest.raises(LeaseLost):
                client.extend(token, "1h")
        assert client.task(saved.held_id).state is TaskState.LEASED


def test_a_node_of_the_old_cluster_is_rejected_by_the_new_one(
    saved: Saved, new: LocalCluster
) -> None:
    new.start()
    third = new.nodes[2]
    third.stop()
    shutil.rmtree(third.directory)
    shutil.copytree(saved.old.nodes[2].directory, third.directory)
    third.start()
    wait_until(lambda: "belongs to cluster" in "".join(node.last_words() for node in new.nodes))
    assert not third.is_ready()
    done = drain(new)
    assert saved.before <= set(done), "the two others continue with what was restored"
    views = {str(view["node"]): view for view in views_of(new)}
    assert views["n1"]["cluster_id"] == views["n2"]["cluster_id"] != saved.report["cluster_id"]
    assert not third.is_ready()


def test_a_restore_prints_the_commands_for_the_other_nodes(saved: Saved, tmp_path: Path) -> None:
    new = LocalCluster(tmp_path / "new")
    option = members_option(new)
    first = raftq(
        *("restore", str(saved.file), *option),
        *("--node-id", "n1", "--data-dir", str(new.nodes[0].directory)),
    )
    assert first.code == 0, first.err
    commands = [line.split() for line in first.out.splitlines() if line.startswith("    raftq")]
    assert len(commands) == 2
    for command, node in zip(commands, new.nodes[1:], strict=True):
        words = [str(node.directory) if word == "DIR" else word for word in command[1:]]
        assert raftq(*words).code == 0
    with new:
        assert saved.before <= set(drain(new))


def test_a_restore_overwrites_nothing(saved: Saved, tmp_path: Path) -> None:
    new = LocalCluster(tmp_path / "new")
    option = members_option(new)
    used = saved.old.nodes[0].directory
    before = {path: path.read_bytes() for path in used.rglob("*") if path.is_file()}
    for directory in (used, tmp_path / "foreign"):
        directory.mkdir(exist_ok=True)
        if directory != used:
            (directory / "mine").write_text("precious")
        ended = raftq(
            *("restore", str(saved.file), *option, "--node-id", "n1", "--data-dir", str(directory))
        )
        assert ended.code == 1 and str(directory) in ended.err, ended.err
    after = {path: path.read_bytes() for path in used.rglob("*") if path.is_file()}
    assert {path.name for path in before} == {path.name for path in after}
    assert all(after[path] == data for path, data in before.items() if path.name != "lock")


def test_a_damaged_backup_is_rejected_before_anything_is_created(
    saved: Saved, tmp_path: Path
) -> None:
    data = bytearray(saved.file.read_bytes())
    data[len(data) // 2] ^= 1
    damaged = tmp_path / "damaged"
    damaged.write_bytes(data)
    new = LocalCluster(tmp_path / "new")
    ended = raftq(
        *("restore", str(damaged), *members_option(new)),
        *("--node-id", "n1", "--data-dir", str(tmp_path / "n1")),
    )
    assert ended.code == 1 and "damaged at byte" in ended.err
    assert not (tmp_path / "n1").exists()
    verified = raftq("backup", "verify", str(damaged))
    assert verified.code == 1 and "damaged at byte" in verified.err


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--node-id", "n1"), "must be used together"),
        ((), "name each node once"),
        (("--node", "n1=x", "--node", "n1=y"), "name each node once"),
        (("--node", "n1=x", "--node", "n2=x"), "name each node once"),
        (("--node", "n9=x"), "not in --cluster"),
        (("--node", "n1=x", "--cluster-id", "short"), "32 hex digits"),
    ],
)
def test_a_restore_with_invalid_arguments_is_rejected(
    saved: Saved, tmp_path: Path, options: tuple[str, ...], words: str
) -> None:
    before = set(os.listdir(tmp_path))
    options = tuple(each.replace("=", f"={tmp_path}/") for each in options)
    cluster = "n1=127.0.0.1:1,n2=127.0.0.1:2"
    ended = raftq("restore", str(saved.file), "--cluster", cluster, *options)
    assert ended.code == 2 and words in ended.err, ended.err
    assert set(os.listdir(tmp_path)) == before


def test_the_id_of_the_old_cluster_is_rejected(saved: Saved, tmp_path: Path) -> None:
    ended = raftq(
        *("restore", str(saved.file), "--cluster", "n1=127.0.0.1:1"),
        *("--node-id", "n1", "--data-dir", str(tmp_path / "n1")),
        *("--cluster-id", str(saved.report["cluster_id"])),
    )
    assert ended.code == 2 and "the id of the old cluster" in ended.err
