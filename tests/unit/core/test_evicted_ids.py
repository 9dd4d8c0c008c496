"""The ids of recently evicted tasks, kept in two generations."""

import pytest
from tests.support.state_machine.machines import task_id

from raftq.core.tasks import outcomes
from raftq.core.tasks.outcomes import EvictedIds


@pytest.mark.parametrize("batch", [1, 3, 4, 11, 30])
def test_newest_ids_are_kept_however_many_are_added_at_once(
    monkeypatch: pytest.MonkeyPatch, batch: int
) -> None:
    monkeypatch.setattr(outcomes, "GENERATION", 4)
    lately = EvictedIds()
    ids = [task_id(number) for number in range(30)]
    for begin in range(0, 30, batch):
        lately.add(ids[begin : begin + batch])
    assert [each in lately for each in ids] == [False] * 24 + [True] * 6
    assert lately.rows() == ([28, 29], [24, 25, 26, 27])
