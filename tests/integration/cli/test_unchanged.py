"""A command that changed nothing reports that, and one that changed something does not."""

import re

import pytest
from tests.support.real_nodes.durable_tasks import suspended
from tests.support.real_nodes.shells import Shell

from raftq import Client
from raftq.local_cluster import LocalCluster

NO_EFFECT = re.compile(r"nothing changed|unchanged|already|was not paused|\b0 tasks")
SCHEDULE = "schedule set {q} {q} x --every 1h"
REPEATED = [
    # The state of the task {id} or a preparing command, the command, and its second exit status.
    ("ready", "enqueue {q} x --id {q}", 0),
    ("ready", "call send -q {q} --id {q}", 0),
    ("ready", "call send -q {q} --every 1h --schedule {q}", 0),
    ("ready", "task edit {id} --priority 1", 0),
    ("ready", "task edit {id} --at 2020-01-01T00:00", 0),
    ("ready", "task signal {id} go --idempotency-key k", 0),
    ("ready", "task cancel {id}", 0),
    ("ready", "task cancel -q {q} -y", 0),
    ("leased", "task cancel {id} --grace 1h", 0),
    ("leased", "task restart {id}", 6),
    ("leased", "task restart -q {q} -y", 0),
    ("prepared", "task confirm {id}", 0),
    ("scheduled", "task retry {id}", 0),
    ("dead", "task retry {id}", 0),
    ("dead", "task retry -q {q} -y", 0),
    ("task cancel {id}", "task erase {id}", 0),
    ("dead", "queue discard {q} -y", 0),
    ("ready", "queue purge {q} -y", 0),
    ("ready", "queue move {q} other --create -y", 0),
    ("ready", "queue set {q} --concurrency 2", 0),
    ("ready", "queue pause {q}", 0),
    ("queue pause {q}", "queue resume {q}", 0),
    ("task cancel {id}", "queue delete {q}", 3),
    ("ready", "limit set {q} --concurrency 2", 0),
    ("limit set {q} --concurrency 2", "limit remove {q}", 3),
    ("ready", "limit override send -q {q} --concurrency 2", 0),
    ("limit override send -q {q} --rate 1/s", "limit override send -q {q} --remove", 3),
    ("ready", "quota set --max-tasks 9999", 0),
    ("ready", SCHEDULE, 0),
    (SCHEDULE, "schedule pause {q}", 0),
    (f"{SCHEDULE} --paused", "schedule resume {q}", 0),
    (SCHEDULE, "schedule delete {q}", 3),
    ("ready", "topic bind {q} {q}", 0),
    ("topic bind {q} {q}", "topic publish {q} --id {q}", 0),
    ("topic bind {q} {q}", "topic unbind {q} {q}", 3),
    ("ready", "group prefer 0 n1", 0),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield cluster


def prepared_shell(cluster, setup):
    """Return a function that runs a command about a new task in a new queue."""
    shell = Shell(cluster)
    options = {"prepared": ["--confirm-within", "1h"], "scheduled": ["--delay", "1h"]}
    if setup == "waiting":
        with Client(cluster.addresses) as client:
            id = suspended(client, shell.queue, signals=["go"])
    else:
        id = shell.die() if setup == "dead" else shell.enqueue(*options.get(setup, []))

    def run(command):
        return shell(*command.format(id=id, q=shell.queue, node=cluster.nodes[0]).split())

    if setup == "leased":
        shell.leased()
    elif " " in setup:
        assert run(setup).code == 0
    return run


def check_second_run(run, command, status=0):
    first, second = run(command), run(command)
    assert (first.code, second.code) == (0, status), (first, second)
    assert not NO_EFFECT.search(first.out + first.err)
    assert status or NO_EFFECT.search(second.out + second.err)


@pytest.mark.parametrize(("setup", "command", "status"), REPEATED)
def test_only_the_repetition_of_a_command_reports_no_effect(cluster, setup, command, status):
    check_second_run(prepared_shell(cluster, setup), command, status)


@pytest.mark.parametrize(
    ("setup", "command", "advice"),
    [
        ("leased", "task retry {id}", "raftq task restart"),
        ("leased", "task retry {id} --json", "raftq task restart"),
        ("leased", "task retry -q {q}", "raftq task restart"),
        ("waiting", "task retry {id}", "raftq task why"),
        ("ready", "cluster add n1 {node.peer}", ""),
        ("ready", "cluster remove n9 --if-member", ""),
        ("ready", "cluster transfer-leader n1", ""),
        ("ready", "cluster reset-time", ""),
    ],
)
def test_a_command_that_does_not_apply_succeeds_with_a_note(cluster, setup, command, advice):
    ended = prepared_shell(cluster, setup)(command)
    assert ended.code == 0 and NO_EFFECT.search(ended.err) and advice in ended.err, ended


def test_repeated_changes_of_a_group_report_no_effect(tmp_path):
    with (
        LocalCluster(tmp_path / "0", size=1) as home,
        LocalCluster(tmp_path / "1", size=1) as extra,
    ):
        run = prepared_shell(home, "ready")
        for command in (f"group add {extra.addresses}", "group drain 1", "group retire 1"):
            check_second_run(run, command)
