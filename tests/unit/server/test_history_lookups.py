"""Which node's history decides about what has left memory, and when nobody can."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest
from msgspec import Raw
from tests.support.asyncs import asynchronous, in_virtual_time

from raftq.history.messages import (
    Answer,
    Cut,
    GetStatus,
    HistoryStatus,
    IndexGap,
    StoredRecord,
    StoredResult,
    encode,
)
from raftq.protocol import limits
from raftq.protocol.errors import NotReady
from raftq.protocol.history import HistoryContent, RecordCall
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import History, NoHistory
from raftq.server.history.lookups import Lookups

FOUND = SimpleNamespace(finished_at_ms=500, queue="q")
WHOLE = HistoryStatus(through=10)
EARLY_GAP = HistoryStatus(through=10, gaps=[IndexGap(0, 2, 0, 200)])
LATE_GAP = HistoryStatus(through=10, gaps=[IndexGap(6, 8, 600, 800)])
LAGGING = HistoryStatus(through=4, through_ms=400)
CUT = HistoryStatus(through=10, trimmed_until_ms=500, results_cut_at_ms=900)
CUT_OLDER = HistoryStatus(through=10, trimmed_until_ms=499, results_cut_at_ms=900)
TRIMMED = HistoryStatus(through=10, trimmed_until_ms=500)
VALUES_CUT = HistoryStatus(through=10, results_cut_at_ms=900, stored_cut=Cut(until_ms=9_000))
STALLED, DOWN, OFF, HANGING = "stalled", "down", "off", "hanging"


class Histories:
    """The first answer is that of this node."""

    def __init__(self, answers, lost):
        self._answers = answers
        self.lost = lost
        self.peers_with_history = set()
        self.silent_peers = {node for node, answer in enumerate(answers) if answer == HANGING}

    def kept_ms(self):
        return limits.DAY_MS

    def peers(self):
        return [node for node, answer in enumerate(self._answers) if node and answer != DOWN]

    async def read(self, *_):
        return await self.ask_peer(0)

    async def ask_peer(self, peer, *_):
        if self._answers[peer] == HANGING:
            await asyncio.Event().wait()
        if self._answers[peer] in (STALLED, OFF):
            raise (NoHistory if self._answers[peer] == OFF else HistoryUnavailable)("no answer")
        return self._answers[peer]


def lookups(*answers, lost=(), now_ms=1_000):
    machine = SimpleNamespace(has_evicted=True, wall_now_ms=now_ms)
    view = SimpleNamespace(node=0, reachable={x: each != DOWN for x, each in enumerate(answers)})
    replica = SimpleNamespace(machine=machine, applied_index=10, wall_ms=now_ms, view=lambda: view)
    return Lookups(replica, Histories(answers, list(lost)))


async def outcome(*answers, **options):
    async with asyncio.timeout(30):
        return await lookups(*answers, **options).outcome(bytes(16))


@pytest.mark.parametrize(
    "own", [STALLED, OFF, (None, EARLY_GAP), (None, LAGGING), (None, CUT), (None, TRIMMED)]
)
@pytest.mark.parametrize("other", [STALLED, HANGING, DOWN])
@asynchronous
async def test_a_node_that_may_lack_an_outcome_asks_its_peers(own, other):
    assert await outcome(own, other, (FOUND, WHOLE)) is FOUND


@asynchronous
async def test_an_outcome_that_was_erased_during_a_gap_is_not_returned():
    assert await outcome((FOUND, LATE_GAP), (None, WHOLE)) is None
    assert await outcome((FOUND, LATE_GAP), (None, CUT_OLDER), (None, CUT_OLDER)) is None
    assert await outcome((FOUND, LATE_GAP), (None, CUT), (None, LATE_GAP)) is FOUND
    assert await outcome((FOUND, EARLY_GAP), (None, WHOLE)) is FOUND


@pytest.mark.parametrize(
    "answers",
    [
        (STALLED, STALLED),
        ((None, EARLY_GAP), STALLED, STALLED),
        ((None, EARLY_GAP), (None, EARLY_GAP), DOWN),
        ((None, LAGGING), (None, LATE_GAP), DOWN),
        ((None, EARLY_GAP), OFF, DOWN),
        (STALLED, OFF, OFF),
        (OFF, OFF, STALLED),
        ((FOUND, LATE_GAP), STALLED),
    ],
)
@asynchronous
async def test_the_caller_retries_if_an_unread_history_may_know_better(answers):
    with pytest.raises(NotReady):
        await outcome(*answers)


@asynchronous
async def test_an_unknown_task_is_unknown_if_waiting_cannot_help():
    early, late = (None, EARLY_GAP), (None, LATE_GAP)
    assert await outcome(early, early, early) is None
    assert await outcome(early, late, DOWN) is None
    assert await outcome(OFF, OFF, DOWN) is None
    assert await outcome(early, HANGING, DOWN, lost=EARLY_GAP.gaps) is None
    assert await outcome(early, DOWN, DOWN, now_ms=1_000 + limits.RESULT_TTL_MS_MAX) is None


@asynchronous
async def test_a_record_is_read_like_an_outcome():
    nothing, record = (StoredRecord(None, x, [], None, None) for x in (None, FOUND))
    call = RecordCall(bytes(16))
    assert await lookups((nothing, EARLY_GAP), (record, WHOLE)).record(call) is record
    with pytest.raises(NotReady):
        await lookups((nothing, EARLY_GAP), STALLED).record(call)


@asynchronous
async def test_a_majority_with_a_gap_does_not_deny_a_released_result():
    nothing, value = ([StoredResult(0, None, 0)], EARLY_GAP), StoredResult(1, b"v", 9_000)
    with pytest.raises(NotReady):
        await lookups(nothing, nothing, STALLED)._newest(["k"], 0, 10)
    assert await lookups(nothing, HANGING, ([value], WHOLE))._newest(["k"], 0, 10) == {"k": value}
    assert await lookups(nothing, DOWN, DOWN)._newest(["k"], 2, 10) == {"k": nothing[0][0]}


NOTHING, VALUE = StoredResult(0, None, 0), StoredResult(1, b"v", 9_000)


async def result(*answers, **options):
    answers = [([x[0]], x[1]) if isinstance(x, tuple) else x for x in answers]
    async with asyncio.timeout(30):
        return (await lookups(*answers, **options)._newest(["k"], 0, 10))["k"]


@pytest.mark.parametrize("own", [VALUES_CUT, CUT], ids=["this version", "an older version"])
@pytest.mark.parametrize("other", [STALLED, HANGING, DOWN, (NOTHING, CUT), (NOTHING, VALUES_CUT)])
@pytest.mark.parametrize("source", [WHOLE, VALUES_CUT])
@asynchronous
async def test_a_result_that_a_node_has_removed_early_is_read_from_a_peer(own, other, source):
    assert await result((NOTHING, own), other, (VALUE, source)) == VALUE


@pytest.mark.parametrize("other", [STALLED, HANGING, DOWN, OFF, (NOTHING, CUT)])
@asynchronous
async def test_no_peer_makes_a_lookup_fail_for_what_was_removed_early(other):
    assert await result((NOTHING, VALUES_CUT), (NOTHING, VALUES_CUT), other) == NOTHING
    other = (None, TRIMMED) if isinstance(other, tuple) else other
    assert await outcome((None, TRIMMED), (None, TRIMMED), other) is None


@asynchronous
async def test_no_peer_is_asked_for_a_result_that_is_here_or_whose_ttl_has_ended():
    newer = StoredResult(2, b"only a peer has this", 9_000), WHOLE
    assert await result((VALUE, VALUES_CUT), newer) == VALUE
    assert await result((NOTHING, VALUES_CUT), newer, now_ms=9_000) == NOTHING


@asynchronous
async def test_a_peer_that_may_have_missed_a_deletion_does_not_bring_a_result_back():
    assert await result((NOTHING, VALUES_CUT), (VALUE, LATE_GAP), DOWN) == NOTHING
    assert await result((NOTHING, VALUES_CUT), (VALUE, LATE_GAP), (VALUE, WHOLE)) == VALUE


@in_virtual_time
async def test_a_peer_is_silent_from_a_timeout_until_its_next_answer():
    async def ask(_peer, _call, deadline):
        if behaviour == HANGING:
            await asyncio.sleep(deadline - asyncio.get_running_loop().time())
        if behaviour != WHOLE:
            raise NotReady("no answer")
        return HistoryContent(encode(Answer(0, WHOLE, Raw(encode(None)))))

    history = History(SimpleNamespace(ask=ask), None)
    for behaviour in (DOWN, HANGING, WHOLE):
        with suppress(HistoryUnavailable):
            await history.ask_peer("n2", GetStatus(), None)
        assert bool(history.silent_peers) == (behaviour == HANGING)
