"""Each lease and token rule, with a history that violates it and a similar one that does not."""

import pytest
from tests.support.state_machine.histories import A, B, Script, granted, rules

from raftq.protocol import limits
from raftq.selftest.checks import Bounds
from raftq.selftest.observations import ClusterObservations, LeaseExpired


@pytest.fixture
def script() -> Script:
    script = Script()
    script.enqueue(0, A)
    return script


# ---------------------------------------------------------------- exclusion


@pytest.mark.parametrize(("at", "expected"), [(500, {"overlap"}), (1_100, set[str]())])
def test_no_lease_is_granted_while_another_is_certainly_valid(
    script: Script, at: float, expected: set[str]
) -> None:
    script.lease(100, granted(A, 1))
    script.lease(at, granted(A, 2, 2))
    assert rules(script) == expected


def test_possibly_requeued_lease_does_not_exclude_another(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.requeue(200, 1, lost=True)
    script.lease(500, granted(A, 2, 1))
    assert rules(script) == set()


@pytest.mark.parametrize(("at", "expected"), [(1_500, {"overlap"}), (2_000, set[str]())])
def test_extended_lease_excludes_others_until_its_new_deadline(
    script: Script, at: float, expected: set[str]
) -> None:
    script.lease(100, granted(A, 1))
    script.extend(900, 1, 1_000)
    script.lease(at, granted(A, 2, 2))
    assert rules(script) == expected


def test_an_extension_that_may_have_shortened_the_lease_counts(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.extend(900, 1, 1_000)
    script.extend(950, 1, 200, lost=True)
    script.lease(1_500, granted(A, 2, 2))
    assert rules(script) == set()


def test_extension_with_unknown_outcome_guarantees_no_extra_time(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.extend(900, 1, 1_000, lost=True)
    script.lease(1_500, granted(A, 2, 2))
    assert rules(script) == set()


def test_retried_lease_request_reports_the_remaining_time(script: Script) -> None:
    script.lease(100, lost=True, request="r", lease_ms=1_000)
    script.lease(900, granted(A, 1, lease_ms=400), request="r", is_repeat=True)
    script.lease(1_250, granted(A, 2, 2))
    assert rules(script) == {"overlap"}
    script.operations[-1].ended_at_ms = 1_301
    assert rules(script) == set()


def test_clock_drift_shortens_the_guaranteed_lease(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.lease(1_050, granted(A, 2, 2))
    assert rules(script) == {"overlap"}
    assert rules(script, bounds=Bounds(lease_drift=0.1)) == set()


def test_lease_has_the_requested_duration(script: Script) -> None:
    script.lease(100, granted(A, 1, lease_ms=900), lease_ms=1_000)
    assert rules(script) == {"wrong-length"}
    repeated = Script()
    repeated.enqueue(0, A)
    repeated.lease(100, granted(A, 1, lease_ms=900), lease_ms=1_000, is_repeat=True)
    assert rules(repeated) == set()


# ---------------------------------------------------------------- valid leases are kept


@pytest.mark.parametrize(("at", "expected"), [(1_050, {"unjust-reject"}), (1_200, set[str]())])
def test_worker_that_extends_in_time_keeps_its_lease(
    script: Script, at: float, expected: set[str]
) -> None:
    script.lease(100, granted(A, 1))
    script.extend(150, 1, 1_000)
    script.extend(at, 1, accepted=False)
    assert rules(script) == expected


def test_ack_in_time_is_not_rejected(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.ack(500, 1, accepted=False)
    assert rules(script) == {"unjust-reject"}
    assert rules(script, bounds=Bounds(wall_error_ms=limits.DAY_MS)) == {"unjust-reject"}
    script.read(limits.TOMBSTONE_MS, B)
    assert rules(script) == set(), "an earlier try may have counted, and be forgotten"


def test_fail_in_time_is_rejected_only_if_an_earlier_attempt_may_have_applied(
    script: Script,
) -> None:
    script.enqueue(10, B)
    script.lease(100, granted(A, 1))
    script.fail(500, 1, None)
    script.lease(600, granted(B, 2))
    assert rules(script) == {"unjust-reject"}
    unseen = Script()
    unseen.enqueue(0, A)
    unseen.enqueue(10, B)
    unseen.lease(100, granted(A, 1))
    unseen.fail(500, 1, None)
    unseen.lease(600, granted(B, 3))
    assert rules(unseen) == set()


def test_requeued_lease_may_be_rejected(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.fail(200, 1)
    script.extend(300, 1, accepted=False)
    assert rules(script) == set()


@pytest.mark.parametrize(("at", "expected"), [(1_000, {"robbed"}), (1_101, set[str]())])
def test_no_lease_expires_early(script: Script, at: float, expected: set[str]) -> None:
    script.lease(100, granted(A, 1))
    observations = ClusterObservations([LeaseExpired(at, "n1", A, 1)])
    assert rules(script, observations) == expected


@pytest.mark.parametrize(("at", "expected"), [(1_300, {"stale-accepted"}), (1_150, set[str]())])
def test_expired_lease_cannot_be_acked(script: Script, at: float, expected: set[str]) -> None:
    script.lease(100, granted(A, 1))
    script.ack(at, 1)
    observations = ClusterObservations([LeaseExpired(1_200, "n1", A, 1)])
    assert rules(script, observations) == expected


# ---------------------------------------------------------------- tokens


def test_a_later_lease_has_a_greater_token(script: Script) -> None:
    script.enqueue(10, B, queue="other")
    script.lease(100, granted(A, 2))
    script.lease(200, granted(B, 1, queue="other"), queues=["other"])
    assert rules(script) == {"token-order"}
    script.operations[-1].invoked_at_ms = 100.5
    assert rules(script) == set()


def test_lease_from_an_earlier_attempt_of_a_request_may_have_a_smaller_token(
    script: Script,
) -> None:
    script.enqueue(10, B)
    script.lease(90, lost=True, request="r")
    script.lease(100, granted(B, 2))
    script.lease(200, granted(A, 1), request="r", is_repeat=True)
    assert rules(script) == set()


def test_a_token_names_one_lease(script: Script) -> None:
    script.enqueue(10, B)
    script.lease(100, granted(A, 1))
    script.lease(200, granted(B, 1))
    assert rules(script) == {"token-reuse"}


def test_a_token_belongs_to_one_request(script: Script) -> None:
    script.lease(100, granted(A, 1), request="r")
    script.lease(200, granted(A, 1, lease_ms=900), request="s", is_repeat=True)
    assert rules(script) == {"token-reuse"}
    repeated = Script()
    repeated.enqueue(0, A)
    repeated.lease(100, granted(A, 1), request="r")
    repeated.lease(200, granted(A, 1, lease_ms=900), request="r", is_repeat=True)
    assert rules(repeated) == set()


@pytest.mark.parametrize(("at", "expected"), [(1_300, {"stale-accepted"}), (1_199, set[str]())])
def test_a_superseded_lease_changes_nothing(script: Script, at: float, expected: set[str]) -> None:
    script.lease(100, granted(A, 1))
    script.lease(1_200, granted(A, 2, 2))
    script.fail(at, 1)
    assert rules(script) == expected


def test_only_the_newest_lease_can_be_acked(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.ack(1_100, 1)
    script.lease(1_100.5, granted(A, 2, 2))
    assert rules(script) == {"stale-accepted"}
    script.operations.pop()
    assert rules(script) == set()


def test_lease_is_settled_in_only_one_way(script: Script) -> None:
    script.lease(100, granted(A, 1))
    script.fail(200, 1)
    script.requeue(300, 1)
    assert rules(script) == {"released-accepted"}
    repeated = Script()
    repeated.enqueue(0, A)
    repeated.lease(100, granted(A, 1))
    repeated.fail(200, 1)
    repeated.fail(300, 1)
    assert rules(repeated) == set()


@pytest.mark.parametrize(("at", "expected"), [(300, {"released-accepted"}), (200, set[str]())])
def test_settled_lease_cannot_be_extended(script: Script, at: float, expected: set[str]) -> None:
    script.lease(100, granted(A, 1))
    script.fail(200, 1)
    script.extend(at, 1)
    assert rules(script) == expected


@pytest.mark.parametrize(("at", "expected"), [(50, {"forged-accepted"}), (99.5, set[str]())])
def test_token_is_invalid_before_its_grant(script: Script, at: float, expected: set[str]) -> None:
    script.extend(at, 1)
    script.lease(100, granted(A, 1))
    assert rules(script) == expected
