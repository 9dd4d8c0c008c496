"""What a worker has learnt about its tasks counts for a moment only."""

import pytest

from raftq.worker.loop.lookahead import Lookahead


def after_short_runs(count):
    lookahead = Lookahead()
    for _ in range(count):
        lookahead.ran(10.0, 10.001)
    return lookahead


@pytest.mark.parametrize(("waited", "ahead"), [(0.3, 20), (0.6, 0)])
def test_a_wait_for_the_cluster_is_left_out_unless_it_is_long(waited, ahead):
    lookahead = after_short_runs(20)
    lookahead.starved(10 + waited)
    assert lookahead.tasks(10 + waited) == ahead
    assert lookahead.tasks(10.25 + waited) == 0


def test_after_a_retry_none_is_taken_ahead_for_a_moment():
    lookahead = after_short_runs(20)
    lookahead.forget(10.01)
    lookahead.ran(10.01, 10.02)
    assert [lookahead.tasks(10.03), lookahead.tasks(10.12)] == [0, 1]
