"""Obsolete timers and old results do not accumulate in memory."""

import pytest

from raftq.core.queues.number_heap import OBSOLETE_SLACK
from raftq.core.queues.timers import Timers
from raftq.core.state.values import RESULT_OVERHEAD_BYTES, KeptValue, Values
from raftq.protocol import limits


def test_timers_that_move_often_stay_bounded_and_ordered():
    due = {0: 1, 1: 30, 2: 20, 3: 10}
    timers = Timers(lambda item: (due[item], item) if item in due else None)
    for item, at_ms in due.items():
        timers.add(at_ms, item, item)
    for move in range(2 * OBSOLETE_SLACK):
        due[0] = 40 + move % 2
        timers.move(due[0], 0, 0)
        assert len(timers._heap) <= 2 * len(due) + OBSOLETE_SLACK
        assert timers.next_ms() == 10
    assert list(timers.due(41)) == [3, 2, 1, 0]


@pytest.mark.parametrize(
    ("early_ms", "after", "count_max", "keys"),
    [(1, 0, 9, ""), (0, 0, 9, "ab"), (0, 1, 9, "bc"), (0, 0, 1, "a")],
)
def test_only_old_results_over_the_budget_are_released(
    monkeypatch, early_ms, after, count_max, keys
):
    monkeypatch.setattr(limits, "DUE_PER_ENTRY_MAX", count_max)
    values = Values()
    for index, key in enumerate("abcd", 1):
        values.put(KeptValue(key, b"x", 0, index, 1_000))
        values.add_result(key)
    kept_bytes = 2 * (2 + RESULT_OVERHEAD_BYTES)
    excess = values.excess_results(1_500 - early_ms, after, kept_bytes=kept_bytes, kept_ms=500)
    assert "".join(result.key for result in excess) == keys
