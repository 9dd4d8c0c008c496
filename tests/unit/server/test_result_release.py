"""A full leader releases new results, once the histories hold them."""

import asyncio

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.poll_bench import Bench

from raftq.history.messages import HistoryStatus
from raftq.protocol.values import SetResult
from raftq.protocol.versions import Since
from raftq.server.admission.result_release import ResultRelease
from raftq.server.history.link import HistoryUnavailable


class Leader(Bench):
    """Its history has every result as soon as it is written."""

    def __init__(self, is_full=True):
        super().__init__()
        self.has_history = True
        results = ResultRelease(self.replica, self, lambda: ["n1"], lambda: is_full)
        self.running = asyncio.create_task(results.run())

    async def ask(self, request, _kind):
        assert request.sync, "a result may leave memory only when it is durable in the history"
        if not self.has_history:
            raise HistoryUnavailable("it is switched off")
        self.status = HistoryStatus(through=self.replica.applied_index)


@pytest.mark.parametrize("obstacle", ["", "not full", "old node", "no history"])
@in_virtual_time
async def test_only_a_full_and_upgraded_leader_releases_a_new_result(obstacle, monkeypatch):
    leader = Leader(is_full=obstacle != "not full")
    leader.has_history = obstacle != "no history"
    if obstacle == "old node":
        monkeypatch.setattr(Since, "EARLY_RESULT_RELEASE", Since.EARLY_RESULT_RELEASE + 1)
    leader.apply(SetResult("k", 0, b"1"))
    await asyncio.sleep(3)
    assert ("k" in leader.replica.machine.values.by_key) == bool(obstacle)
