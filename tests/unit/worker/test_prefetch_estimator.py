"""The prefetch estimate depends only on recent attempts."""

import pytest

from raftq.worker.loop.prefetch import PrefetchEstimator


def after_short_runs(count):
    estimator = PrefetchEstimator()
    for _ in range(count):
        estimator.record_attempt(10.0, 10.001)
    return estimator


@pytest.mark.parametrize(("waited", "expected"), [(0.3, 20), (0.6, 0)])
def test_time_spent_waiting_for_the_cluster_is_excluded_unless_it_is_long(waited, expected):
    estimator = after_short_runs(20)
    estimator.record_starvation(10 + waited)
    assert estimator.tasks(10 + waited) == expected
    assert estimator.tasks(10.25 + waited) == 0


def test_nothing_is_prefetched_for_a_moment_after_a_reset():
    estimator = after_short_runs(20)
    estimator.reset(10.01)
    estimator.record_attempt(10.01, 10.02)
    assert [estimator.tasks(10.03), estimator.tasks(10.12)] == [0, 1]
