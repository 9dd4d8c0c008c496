"""The limits of feeds, and what happens to their state when tasks finish and are evicted."""

import pytest
from tests.support.real_nodes.feeds import batch
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.reloading import Cluster

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    EndRuns,
    RecalledTask,
    RecallTasks,
    ReplayLease,
    Requeue,
    RequeueItem,
)
from raftq.protocol.feeds import Emit, FeedBatch, FeedEntry, pack_entries
from raftq.protocol.history import Erase


@pytest.fixture
def cluster():
    return Cluster()


def start(cluster, number=1):
    cluster.add(number)
    return cluster.take().token


def emit(cluster, *batches):
    return [item.error_code for item in cluster.one(Emit(list(batches))).items]


def feed_of(cluster, number=1):
    return cluster.machine.feeds.by_sequence.get(number)


def named(count, value=b""):
    return pack_entries([FeedEntry(f"name-{number}", value) for number in range(count)])


@pytest.mark.parametrize(
    ("entries", "code"),
    [
        (b"", "invalid_request"),
        (b"\xc1", "invalid_request"),
        (named(0), "invalid_request"),
        (named(1) + b"\x00", "invalid_request"),
        (pack_entries([FeedEntry("")]), "invalid_request"),
        (pack_entries([FeedEntry("a\nb")]), "invalid_request"),
        (pack_entries([FeedEntry("a")] * (limits.FEED_BATCH_ENTRIES_MAX + 1)), "invalid_request"),
        (named(1, bytes(limits.FEED_ITEM_BYTES_MAX + 1)), "invalid_request"),
        (named(limits.FEED_NAMES_MAX), "invalid_request"),
        (named(4, bytes(limits.FEED_ITEM_BYTES_MAX)), "payload_too_large"),
    ],
    ids=range(10),
)
def test_a_rejected_batch_changes_nothing(cluster, entries, code):
    token = start(cluster)
    emit(cluster, batch(token, 0, b"a"))
    before = cluster.machine.content_hash()
    assert emit(cluster, FeedBatch(token, 1, entries, {"step": 1})) == [code]
    assert cluster.machine.content_hash() == before


def test_when_all_feeds_are_full_values_can_be_replaced_but_not_added(cluster, monkeypatch):
    first, second = start(cluster), start(cluster, 2)
    emit(cluster, batch(first, 0, b"aa"))
    monkeypatch.setattr(limits, "FEEDS_LIVE_BYTES_MAX", cluster.machine.feeds.live_bytes)
    assert emit(cluster, batch(first, 1, b"bb"), batch(second, 0, b"c")) == ["", "queue_full"]
    cluster.one(Ack([AckItem(first)]))
    assert emit(cluster, batch(second, 0, b"c")) == [""]


def test_a_delayed_duplicate_does_not_bring_back_a_note(cluster, monkeypatch):
    monkeypatch.setattr(limits, "FEED_NOTES_MAX", 1)
    token = start(cluster)
    first = batch(token, 0, b"a", notes={"ask": 1})
    assert emit(cluster, first, batch(token, 1, b"b", notes={"more": 2})) == ["", "invalid_request"]
    assert emit(cluster, batch(token, 1, b"b", notes={"ask": 0, "more": 2}), first) == ["", ""]
    assert feed_of(cluster).notes == {"more": 2}


def test_only_a_worker_that_sends_retry_markers_gets_a_feed_with_notes(cluster):
    token = start(cluster)
    emit(cluster, batch(token, 0, b"a", notes={"ask": 1}))
    cluster.one(Requeue([RequeueItem(token)]))
    assert cluster.take() is None
    cluster.pass_wall_ms(limits.PASSED_OVER_MS)
    assert cluster.one(ReplayLease(["q"], 1, 10_000, "w", "new", 0, True)).leases


def test_another_round_keeps_positions_and_values_but_no_notes(cluster):
    token = start(cluster)
    emit(cluster, batch(token, 0, b"a", notes={"ask": 1}))
    cluster.one(EndRuns([AgainItem(token, b"next")]))
    feed = feed_of(cluster)
    assert (feed.position, feed.latest["token"].value, feed.notes) == (1, b"a", {})


def test_dropping_many_notes_yields_to_the_event_loop(cluster, monkeypatch):
    token, pauses = start(cluster), []
    emit(cluster, batch(token, 0, b"a", notes={f"step-{n}": 1 for n in range(500)}))
    cluster.machine = Machine.load(cluster.machine.dump(), pause=lambda: pauses.append(True))
    monkeypatch.setattr(limits, "WORK_PER_TURN", 100)
    cluster.checks_invariants = False
    cluster.machine._table.work = 0
    pauses.clear()
    cluster.apply(EndRuns([AgainItem(token, b"next")]))
    assert pauses


def test_the_oldest_finished_feeds_leave_their_values_to_the_history(cluster, monkeypatch):
    monkeypatch.setattr(limits, "FEEDS_RETAINED_BYTES_MAX", 2_500)
    tokens = {number: start(cluster, number) for number in (1, 2, 3)}
    for number in (2, 3, 1):
        emit(cluster, batch(tokens[number], 0, bytes(1_000)))
        cluster.one(Ack([AckItem(tokens[number])]))
    assert [feed_of(cluster, number).latest is None for number in tokens] == [False, True, False]
    assert cluster.machine.task(task_id(2)).feed_position == 1


def test_a_feed_is_evicted_and_recalled_with_its_task(cluster):
    token = start(cluster)
    emit(cluster, batch(token, 0, b"private"))
    cluster.one(Ack([AckItem(token)]))
    status = cluster.machine.task(task_id(1))
    cluster.one(Erase(task_id(1)))
    assert b"private" not in b"".join(cluster.machine.dump()) and feed_of(cluster) is None
    cluster.one(RecallTasks([], [RecalledTask.of(status)]))
    assert (feed_of(cluster).position, feed_of(cluster).latest) == (1, None)
