"""The command line shows which limits block the tasks of a queue, and leads to those tasks."""

import json
import shlex

import pytest
from tests.integration.operating.test_fields_across_versions import cluster_of
from tests.support.compatibility.released import FIFTH_COMMIT, unpack
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import wait_until
from tests.support.real_nodes.parked_tasks import HEX_TENANT, park_tasks

from raftq.client import Backlog, Client, Conflict, KeyLimit
from raftq.local_cluster import LocalCluster

QUICK_SAMPLES = """
from raftq.server.monitoring import growing_backlogs
growing_backlogs._SAMPLE_MS, growing_backlogs._SAMPLES_PER_PERIOD = 250, (2,)
from raftq.node.main import main
main()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), 1, program=("-c", QUICK_SAMPLES)) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


@pytest.fixture(scope="module")
def run(cluster):
    def run(*words):
        ended = raftq_inside(*words, RAFTQ_ADDRESSES=cluster.addresses)
        assert ended.code == 0, ended
        return ended.out

    return run


@pytest.fixture(scope="module")
def parked(cluster):
    return park_tasks(cluster.addresses)


def test_client_reads_the_limits_and_backlogs(client, parked):
    held = client.queue_limits("crm")
    assert held.parked == client.queue("crm").parked == 14
    assert [(use.key, use.leased, use.parked) for use in held.limits] == [
        ("export", 3, 12),
        ("smtp", 1, 2),
    ]
    assert held.limits[0].per_fair_key == KeyLimit(concurrency=1)
    assert held.backlogs[0] == Backlog("big & co", ready=0, parked=8)


def test_every_printed_command_lists_the_tasks_of_its_row(run, parked):
    shown = run("queue", "show", "crm")
    assert "4 of 70" in shown and "3 of 50" in shown and "1/h" in shown and "oldest parked" in shown
    commands = [shlex.split(line) for line in shown.splitlines() if "raftq task list" in line]
    counts = [int(run(*words[1:], "--count")) for words in commands]
    assert counts == [12, 2, 3, 8, 3, 2]  # Two limit keys, an override and three fair keys.


def test_json_adds_the_limits_to_the_status(run, parked):
    shown = json.loads(run("queue", "show", "crm", "--json"))
    assert shown["counts"]["blocked"] == shown["parked"] == 14
    assert shown["oldest_ready_at_ms"] is None and shown["oldest_parked_at_ms"]
    assert shown["limits"][0]["per_fair_key"] == {"concurrency": 1, "rate": None}
    assert [override["fair_key"] for override in shown["overrides"]] == [HEX_TENANT]
    assert shown["backlog_count"] == 4
    assert shown["backlogs"][-1] == {"fair_key": None, "ready": 0, "parked": 1}


def test_queue_without_limits_or_fair_keys_has_no_further_sections(client, run):
    client.enqueue("plain", b"")
    shown = run("queue", "show", "plain")
    assert shown.count("\n\n") == 1 and "parked" not in shown


def test_queue_of_an_older_cluster_is_shown_without_the_limits_of_its_tasks(tmp_path):
    with cluster_of(tmp_path, [unpack(FIFTH_COMMIT)]) as old, Client(old.addresses) as client:
        client.set_queue("crm", concurrency=70)
        shown = raftq_inside("queue", "show", "crm", "-a", old.addresses)
        assert (shown.code, shown.err) == (0, "") and "0 of 70" in shown.out
        shown = raftq_inside("queue", "show", "crm", "--json", "-a", old.addresses)
        assert json.loads(shown.out)["limits"] is None
        with pytest.raises(Conflict):
            client.queue_limits("crm")


@pytest.mark.parametrize("words", [("queue", "list"), ("top", "--once", "--interval", "200ms")])
def test_lists_show_the_age_of_the_oldest_parked_task(run, parked, words):
    (row,) = [line for line in run(*words).splitlines() if line.startswith("crm")]
    assert [cell for cell in row.split() if cell[0].isdigit() and cell[-1] in "sm"]


def test_why_names_both_limits_of_a_fair_key(run, parked):
    shown = run("task", "why", str(parked[HEX_TENANT]))
    assert shown.count(HEX_TENANT) == 2
    assert "limit key 'export'" in shown and "override of task 'export'" in shown


def test_doctor_notes_a_growing_backlog_without_failing(client, run):
    client.set_limit("slow", concurrency=1)

    notes = []

    def grow_and_check():
        for _ in range(10):
            client.enqueue("growing", b"", limit_key="slow")
        client.lease("growing", worker="w", count=2, wait=0, lease="1h")
        findings = json.loads(run("doctor", "--json"))["findings"]
        notes.extend(note for note in findings if note["code"] == "growing_backlog")
        return bool(notes)

    wait_until(grow_and_check, "the note", 60, pause_seconds=0.05)
    (note,) = notes
    assert note["is_note"] and "growing" in note["text"] and "'slow'" in note["text"]
