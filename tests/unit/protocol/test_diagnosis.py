"""The findings of five nodes are combined into their causes, in any order of the answers."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from raftq.protocol.diagnosis import combined_findings, subject_of
from raftq.protocol.replies import ClusterStatus, Finding, NodeStatus

SILENT = Finding("silent", "n2 does not answer the leader", "restart it")
LOADING = Finding("loading_snapshot", "n2 is loading a snapshot", "", is_note=True)
BEHIND = Finding("node_behind", "n1 may be behind", "remove it", is_note=True)
OTHERS = "n1 n3 n4 n5"


def view(node, *own, leader="n1", misses="", **fields):
    """Return a status as a released node reports it."""
    nodes = [NodeStatus(f"n{n}", "", "", "", "", f"n{n}" not in misses) for n in range(1, 6)]
    findings = [Finding("away", f"{peer} cannot be reached", "remove") for peer in misses.split()]
    if leader is None:
        findings.append(Finding("no_leader", "no leader", ""))
    status = ClusterStatus("c", node, leader, 2, 100, 100, "", nodes, findings=[*findings, *own])
    return replace(status, **fields)


CAUSES = {
    "healthy": ([view("n1"), view("n2")], []),
    "dead": ([view("n1", misses="n2"), view("n3", misses="n2")], ["away n2"]),
    "frozen": ([view("n1", SILENT), view("n3")], ["silent n2"]),
    "slow": ([view("n1", SILENT), view("n2", applied_index=40)], ["catching_up n2"]),
    "loses its responses": ([view("n1", SILENT), view("n2")], ["cut_off n2"]),
    "receives nothing": (
        [view("n1", SILENT), view("n2", leader=None, applied_index=40)],
        ["cut_off n2"],
    ),
    "starting": (
        [view("n1", misses="n2"), view("n2", LOADING, leader=None, misses=OTHERS)],
        ["catching_up n2"],
    ),
    "minority of two": (
        [
            *(view(node, misses="n4 n5") for node in ("n1", "n2", "n3")),
            *(view(node, BEHIND, leader=None, misses="n1 n2 n3") for node in ("n4", "n5")),
        ],
        ["cut_off n4", "cut_off n5"],
    ),
    "cut off and dead": (
        [view("n1", misses="n2 n3"), view("n2", leader=None, misses=OTHERS)],
        ["away n3", "cut_off n2"],
    ),
    "deposed leader": (
        [view("n1", misses="n3"), view("n3", SILENT, leader="n3", term=1, misses="n1 n4")],
        ["cut_off n3"],
    ),
    "between followers": (
        [view("n1"), view("n2", misses="n3"), view("n3", misses="n2")],
        ["no_link n2"],
    ),
}
UNCHANGED = {
    "no leader": [view("n2", leader=None, misses=OTHERS)],
    "only a deposed leader": [view("n1", misses="n2"), view("n2", leader="n3", term=3)],
    "split": [view("n1", misses="n2"), view("n2", leader=None, cluster_id="other")],
    "dispute": [view("n1", Finding("state_disputed", "", "")), view("n2", leader=None)],
    "not a member": [view("n1"), view("n6", leader=None, cluster_id="")],
}


@pytest.mark.parametrize(("answers", "expected"), CAUSES.values(), ids=CAUSES)
def test_each_cause_is_reported_once_as_a_problem(answers, expected):
    for order in permutations(answers):
        findings = combined_findings(order)
        assert sorted(f"{finding.code} {subject_of(finding)}" for finding in findings) == expected
        assert not any(finding.is_note for finding in findings)


@pytest.mark.parametrize("answers", UNCHANGED.values(), ids=UNCHANGED)
def test_findings_that_no_leader_explains_are_kept(answers):
    assert {*combined_findings(answers)} == {x for answer in answers for x in answer.findings}


def test_a_note_about_a_learner_stays_a_note_and_gets_the_exact_lag():
    note = Finding("catching_up", "n2 is at most 100 log entries behind", "", is_note=True)
    (finding,) = combined_findings([view("n1", note), view("n2", applied_index=40)])
    assert finding.is_note and "60" in finding.text
