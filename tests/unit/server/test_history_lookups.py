"""Which node's history decides about an evicted outcome."""

from types import SimpleNamespace

import pytest
from tests.support.asyncs import asynchronous

from raftq.history.messages import HistoryStatus, IndexGap
from raftq.protocol.errors import NotReady
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.lookups import Lookups

FOUND = SimpleNamespace(finished_at_ms=500)
WHOLE = HistoryStatus(through=10)
EARLY_GAP = HistoryStatus(through=10, gaps=[IndexGap(0, 2, 0, 200)])
LATE_GAP = HistoryStatus(through=10, gaps=[IndexGap(6, 8, 600, 800)])
CUT = HistoryStatus(through=10, results_cut_at_ms=900)


class Histories:
    """The first answer is that of this node. None stands for an unavailable history."""

    link = object()

    def __init__(self, answers):
        self._answers = answers
        self.status = answers[0] and answers[0][1]

    def peers(self):
        return range(1, len(self._answers))

    async def ask(self, *_):
        return (await self.ask_peer(0))[0]

    async def ask_peer(self, peer, *_):
        if self._answers[peer] is None:
            raise HistoryUnavailable("it is stalled")
        return self._answers[peer]


async def outcome(*answers):
    machine = SimpleNamespace(has_evicted=True, wall_now_ms=1_000)
    replica = SimpleNamespace(machine=machine, applied_index=10, wall_ms=1_000)
    return await Lookups(replica, Histories(answers)).outcome(bytes(16))


@pytest.mark.parametrize("own", [None, (None, EARLY_GAP), (None, CUT)])
@asynchronous
async def test_a_node_that_may_lack_an_outcome_asks_its_peers(own):
    assert await outcome(own, None, (FOUND, WHOLE)) is FOUND


@asynchronous
async def test_an_outcome_that_was_erased_during_a_gap_is_not_returned():
    assert await outcome((FOUND, LATE_GAP), (None, WHOLE)) is None
    assert await outcome((FOUND, LATE_GAP), (None, CUT), (None, LATE_GAP)) is FOUND
    assert await outcome((FOUND, EARLY_GAP), (None, WHOLE)) is FOUND


@asynchronous
async def test_the_caller_retries_if_no_history_can_be_read():
    with pytest.raises(NotReady):
        await outcome(None, None)
