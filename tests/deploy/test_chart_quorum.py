"""The chart's preStop hook delays a node only while that preserves the quorum."""

from unittest.mock import Mock

import pytest

from raftq.kubernetes import quorum
from raftq.kubernetes.api import KubernetesError

EARLY, LATE = "2026-01-01T00:00:00Z", "2026-01-01T00:00:01Z"


@pytest.mark.parametrize(
    ("size", "ready", "waiting"),
    [
        (3, {"a": "", "b": "", "c": EARLY}, ""),
        (3, {"b": "", "c": EARLY}, "c"),
        (3, {"a": "", "b": LATE, "c": EARLY}, "b"),
        (3, {"a": "", "b": EARLY, "c": EARLY}, "c"),
        (3, {"a": EARLY, "b": EARLY, "c": LATE}, ""),
        (3, {"b": EARLY, "c": LATE}, ""),
        (1, {"a": EARLY}, ""),
        (5, {"b": "", "c": "", "d": "", "e": EARLY}, ""),
        (5, {"c": "", "d": "", "e": EARLY}, "e"),
        (5, {"d": "", "e": EARLY}, ""),
    ],
)
def test_only_deleted_pods_that_a_quorum_needs_wait(size, ready, waiting):
    assert [x for x in "abcde"[:size] if quorum.is_needed(x, ready, size // 2 + 1)] == [*waiting]


@pytest.fixture
def seconds_waited(monkeypatch):
    sleeps = []
    monkeypatch.setattr(quorum, "time", Mock(monotonic=lambda: sum(sleeps), sleep=sleeps.append))

    def run(responses):
        quorum.await_quorum(Mock(ready_pods=Mock(side_effect=responses)), "c", "abc")
        return sum(sleeps)

    return run


def test_node_stops_if_it_may_not_read_the_pods(seconds_waited):
    assert seconds_waited([KubernetesError("forbidden")]) == 3


def test_wait_outlasts_a_failed_request_and_an_election(seconds_waited, capsys):
    needed = {"b": "", "c": EARLY}
    seconds_waited([needed, KubernetesError("down"), {}] * 20 + [needed | {"a": ""}] * 20)
    assert capsys.readouterr().out.count("waits for a\n") == 20
