"""Widening an ended wait, and tasks that wait for newer code."""

import pytest
from msgspec.structs import replace
from tests.support.state_machine import machines
from tests.support.state_machine.waiting import ID, A, Waiting

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Checkpoint,
    Enqueue,
    EnqueuePart,
    Fail,
    FailItem,
    OpenWait,
    RecordFailures,
    RequestCancel,
    SignalWithStart,
    StartWaits,
    Sweep,
    WaitItem,
    WidenWait,
)
from raftq.protocol.fields import OnConflict, SweepAction
from raftq.protocol.options import NewTask, TaskFilter, TaskOptions
from raftq.protocol.steps import NEEDS_PREFIX, RELEASE_SIGNAL, REPAIR_SIGNAL, FailedStep

WAIT = OpenWait("wait", 500, signals=["yes"], tasks=[A], note=b"note", is_first=True)
CLOSING = OpenWait("wait", 0, signals=["yes"], is_closing=True)
RELEASE = OpenWait("release", signals=[RELEASE_SIGNAL])
UNIQUE = TaskOptions(unique_key="key", on_conflict=OnConflict.EXISTING)
EVENTS = {
    "signal": lambda cluster: cluster.send("yes"),
    "tasks": lambda cluster: cluster.one(Cancel([A])),
    "timeout": lambda cluster: cluster.elapse(500),
}


class Deployed(Waiting):
    def widen(self, *names):
        return self.one(WidenWait(self.take(), "wait", list(names))).step

    def leave(self):
        item = WaitItem(self.take(), f"{NEEDS_PREFIX}version 2", 60_000, is_backoff=True)
        self.one(StartWaits([item]))


@pytest.fixture
def cluster():
    cluster = Deployed()
    cluster.one(Enqueue("q", [NewTask(ID, b"", options=UNIQUE)]))
    cluster.one(Enqueue("other", [NewTask(A, b"")]))
    return cluster


@pytest.mark.parametrize("event", EVENTS)
def test_an_earlier_signal_replaces_the_outcome(cluster, event):
    cluster.suspend(WAIT)
    cluster.send("no")
    EVENTS[event](cluster)
    expected = replace(cluster.listed.steps[0], kind="signal", signal="no", value=b"1")
    assert cluster.widen("no") == expected
    assert cluster.listed.steps == [expected]


@pytest.mark.parametrize("event", EVENTS)
def test_a_later_signal_changes_nothing_even_if_it_precedes_the_record(cluster, event):
    cluster.send("unrelated")
    cluster.suspend(WAIT, OpenWait("nap", 0))
    EVENTS[event](cluster)
    cluster.send("no")
    step = cluster.end_wait(WAIT)
    assert step.kind == event
    assert cluster.widen("no") == step


def test_a_displaced_signal_returns_to_its_place_and_a_duplicate_changes_nothing(cluster):
    for name in ("first", "no", "no", "yes", "last"):
        cluster.send(name)
        cluster.elapse(1)
    sent = cluster.listed.signals
    cluster.end_wait(WAIT)
    for _ in range(2):
        cluster.widen("no")
        assert cluster.listed.signals == [sent[0], *sent[2:]]
    cluster.widen("no", "first")
    assert cluster.listed.signals == sent[1:]


def test_a_displaced_signal_still_precedes_a_cancellation_request(cluster):
    cluster.send("no")
    cluster.send("yes")
    cluster.end_wait(WAIT)
    cluster.one(RequestCancel(ID, 60_000))
    cluster.send("yes")
    cluster.widen("no")
    signals = [cluster.end_wait(replace(WAIT, name=name)).signal for name in "abc"]
    assert signals == ["yes", "cancel", "yes"]


def test_a_cancellation_request_is_never_replaced(cluster):
    cluster.suspend(WAIT)
    cluster.send("no")
    cluster.one(RequestCancel(ID, 60_000))
    assert cluster.widen("no").is_cancel_request


@pytest.mark.parametrize(
    "record",
    [Checkpoint(1, "ship", b""), RecordFailures(1, [FailedStep("ship", 2, "error", False)])],
)
def test_a_wait_that_a_record_follows_is_kept(cluster, record):
    cluster.send("no")
    step = cluster.end_wait(CLOSING)
    cluster.one(record)
    assert cluster.widen("no") == step


def test_widening_needs_the_lease_and_the_step(cluster):
    assert cluster.one(WidenWait(cluster.take(), "wait", ["no"])).code == "invalid_request"
    cluster.suspend(CLOSING)
    assert cluster.one(WidenWait(1, "wait", ["no"])).code == "lease_lost"


def test_replacing_a_closing_timeout_reopens_the_task(cluster):
    cluster.send("no")
    cluster.end_wait(CLOSING)
    cluster.widen("no")
    assert not cluster.listed.is_closed


def test_a_task_with_a_successor_stays_closed(cluster):
    cluster.send("no")
    step, successor = cluster.end_wait(CLOSING), NewTask(b"s" * 16, b"", options=UNIQUE)
    cluster.one(SignalWithStart([EnqueuePart("other", [successor])], "yes", b""))
    assert cluster.widen("no") == step
    cluster.one(Cancel([successor.id]))
    assert cluster.widen("no") == step


def test_a_release_replaces_an_unread_one_without_making_a_later_signal_earlier(cluster):
    cluster.send(RELEASE_SIGNAL)
    step = cluster.end_wait(replace(CLOSING, is_closing=False))
    cluster.send("no")
    cluster.send(RELEASE_SIGNAL)
    assert [signal.name for signal in cluster.listed.signals] == ["no", RELEASE_SIGNAL]
    assert cluster.widen("no") == step


def test_a_release_wakes_a_closed_and_full_task_and_affects_nothing_else(cluster, monkeypatch):
    monkeypatch.setattr(limits, "SIGNALS_UNREAD_MAX", 1)
    cluster.send("no")
    cluster.end_wait(CLOSING)
    cluster.leave()
    cluster.one(RequestCancel(ID, 60_000))
    cluster.send(RELEASE_SIGNAL)
    cluster.send(RELEASE_SIGNAL)
    assert cluster.machine.task(ID).state == "ready"
    assert cluster.end_wait(RELEASE).signal == RELEASE_SIGNAL
    assert cluster.listed.is_closed and len(cluster.listed.signals) == 1
    assert cluster.end_wait(OpenWait("nap", 1)).is_cancel_request
    cluster.send(RELEASE_SIGNAL)
    assert cluster.one(Ack([AckItem(cluster.take())])).items[0].unread_signals == ("no",)


def test_a_closed_and_full_task_keeps_one_repair_and_never_reports_it(cluster, monkeypatch):
    monkeypatch.setattr(limits, "SIGNALS_UNREAD_MAX", 1)
    cluster.send("no")
    cluster.end_wait(CLOSING)
    cluster.leave()
    cluster.send(REPAIR_SIGNAL)
    cluster.send(REPAIR_SIGNAL)
    assert [signal.name for signal in cluster.listed.signals] == ["no", REPAIR_SIGNAL]
    assert cluster.machine.task(ID).state == "scheduled"
    cluster.send(RELEASE_SIGNAL)
    assert cluster.one(Ack([AckItem(cluster.take())])).items[0].unread_signals == ("no",)


@pytest.mark.parametrize(("version", "state"), [(10, "scheduled"), (11, "cancelled")])
def test_the_release_filter_selects_a_task_that_needs_code_from_version_11_on(
    version, state, monkeypatch
):
    monkeypatch.setattr(machines, "ENTRY_VERSION", version)
    cluster = Deployed()
    cluster.add(1)
    cluster.one(Fail([FailItem(cluster.take(), "error")]))
    cluster.elapse(60_000)
    cluster.leave()
    cluster.one(Sweep(SweepAction.CANCEL, TaskFilter(signal=RELEASE_SIGNAL)))
    assert cluster.machine.task(ID).state == state
