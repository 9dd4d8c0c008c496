"""Several open waits, and ending a wait under the lease."""

import pytest
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.waiting import ID, A, B, Waiting

from raftq.protocol import limits
from raftq.protocol.commands import (
    AgainItem,
    AnyWaitItem,
    Cancel,
    Checkpoint,
    Edit,
    EndRuns,
    EndWait,
    Enqueue,
    Fail,
    FailItem,
    OpenWait,
    RecordFailures,
    RecordStep,
    RequestCancel,
    SetTimeBack,
    StartWaits,
    StepTime,
    WaitItem,
)
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.steps import FailedStep

SLEEP = OpenWait("sleep", 1_000, note=b"s")
LISTEN = OpenWait("listen", signals=["go"], note=b"l", value_type="int")
JOIN = OpenWait("join", tasks=[A, B], note=b"j")
RACE = OpenWait("race", tasks=[A, B], is_first=True)
IDLE = OpenWait("idle", 500, signals=["mail"], is_closing=True)
NOW = OpenWait("now", 0)


@pytest.fixture
def cluster():
    cluster = Waiting()
    cluster.add(1)
    cluster.one(Enqueue("other", [NewTask(A, b""), NewTask(B, b"")]))
    return cluster


@pytest.fixture(params=["suspend", "end_wait"])
def end(cluster, request):
    return getattr(cluster, request.param)


EVENTS = {
    "sleep": lambda cluster: cluster.elapse(1_000),
    "listen": lambda cluster: cluster.send(),
    "join": lambda cluster: cluster.one(Cancel([A, B])),
}


@pytest.mark.parametrize(("wait", "kind"), [(SLEEP, "sleep"), (LISTEN, "signal"), (JOIN, "tasks")])
def test_the_first_event_records_only_its_own_wait(cluster, wait, kind):
    cluster.suspend(SLEEP, LISTEN, JOIN)
    cluster.one(Cancel([A]))
    EVENTS[wait.name](cluster)
    (step,) = cluster.listed.steps
    assert (step.name, step.kind, step.note, step.position) == (wait.name, kind, wait.note, 1)
    assert cluster.machine.task(ID).state == "ready"


def test_a_race_ends_with_its_first_task(cluster):
    cluster.suspend(JOIN, RACE)
    cluster.one(Cancel([B]))
    assert [(x.name, x.value) for x in cluster.listed.steps] == [("race", B)]


@pytest.mark.parametrize("order", ["sleep listen join", "join listen sleep", "listen sleep join"])
def test_past_events_end_their_waits_in_order(cluster, end, order):
    end(SLEEP, LISTEN, JOIN, NOW)
    for name in order.split():
        EVENTS[name](cluster)
    for _ in range(3):
        end(*[x for x in (LISTEN, JOIN, SLEEP) if x.name not in cluster.names])
    assert cluster.names == ["now", *order.split()]


def test_an_unread_signal_beats_a_new_timer_and_ties_follow_the_list(cluster, end):
    cluster.send()
    end(NOW, OpenWait("past", until_ms=1), LISTEN, OpenWait("second", signals=["go"]))
    end(OpenWait("also now", 0), NOW)
    assert cluster.names == ["listen", "also now"]


def test_a_cancellation_follows_earlier_signals_and_reaches_the_named_wait(cluster, end):
    cluster.take()
    cluster.send()
    cluster.one(RequestCancel(ID, 9_000))
    cluster.send("mail")
    end(SLEEP, IDLE, LISTEN)
    end(SLEEP, IDLE)
    assert [(x.name, x.signal) for x in cluster.listed.steps] == [
        ("listen", "go"),
        ("sleep", "cancel"),
    ]


def _restart(cluster):
    cluster.one(Fail([FailItem(cluster.take(), "broken", is_final=True)]))
    cluster.one(RetryTask(ID, from_step="now"))


@pytest.mark.parametrize(
    ("change", "left_ms"),
    [
        (lambda x: None, 600),
        (lambda x: x.one(StepTime(x.machine.wall_now_ms + 10**6, 0)), 600),
        (lambda x: x.one(SetTimeBack(x.machine.wall_now_ms - 10**6)), 600),
        (lambda x: x.one(RecordFailures(x.take(), [FailedStep("sleep", 2, "", True)])), 1_000),
        (lambda x: x.one(EndRuns([AgainItem(x.take(), b"next")])), 1_000),
        (_restart, 1_000),
    ],
)
def test_a_timer_that_lost_runs_until_its_wait_is_dropped(cluster, end, change, left_ms):
    end(SLEEP, NOW)
    cluster.elapse(400)
    change(cluster)
    cluster.one(StartWaits([WaitItem(cluster.take(), "sleep", 1_000)]))
    assert cluster.left_ms == left_ms


def test_a_clock_step_can_change_which_timer_is_first(cluster):
    cluster.suspend(SLEEP, OpenWait("noon", until_ms=cluster.machine.wall_now_ms + 5_000))
    cluster.one(StepTime(cluster.machine.wall_now_ms + 4_900, 0))
    cluster.elapse(100)
    assert cluster.names == ["noon"]


def test_an_edit_moves_only_the_earliest_timer(cluster):
    cluster.suspend(SLEEP, IDLE)
    cluster.one(Edit(ID, delay_ms=5_000))
    assert cluster.left_ms == 1_000
    cluster.one(Edit(ID, delay_ms=0))
    cluster.suspend(IDLE)
    assert (cluster.names, cluster.left_ms) == (["sleep"], 5_000)


def test_the_waits_that_lost_are_bounded(cluster, monkeypatch):
    monkeypatch.setattr(limits, "STEPS_MAX", 3)
    for name in "abc":
        cluster.suspend(OpenWait(name, 0), OpenWait(name + "1", 9), OpenWait(name + "2", 9))
    assert [x.name for x in cluster.machine.record_of(ID).durable.open_waits] == ["c1", "c2"]


def test_only_the_timeout_of_the_closing_wait_closes(cluster, end):
    end(IDLE, LISTEN, OpenWait("other", 0, signals=["x"]))
    assert not cluster.listed.is_closed
    cluster.elapse(500)
    end(IDLE, LISTEN)
    end(NOW, LISTEN)
    assert cluster.send("mail").code == "conflict"
    cluster.suspend(LISTEN)
    assert not cluster.listed.is_closed


def test_a_task_never_closes_with_a_signal_that_it_accepted_after_the_deadline(cluster, end):
    end(IDLE, NOW)
    cluster.elapse(600)
    cluster.send("mail")
    end(IDLE)
    assert (cluster.listed.steps[-1].kind, cluster.listed.is_closed) == ("signal", False)


def test_a_recorded_name_only_requeues(cluster):
    cluster.suspend(LISTEN, NOW)
    cluster.one(Checkpoint(cluster.take(), "listen", b""))
    assert (cluster.suspend(SLEEP, LISTEN).state, cluster.names) == ("ready", ["now", "listen"])


@pytest.mark.parametrize("waits", [[], [NOW], [SLEEP, SLEEP], [SLEEP, OpenWait("endless")]])
def test_a_malformed_item_is_rejected(cluster, waits):
    token = cluster.take()
    (reply,) = cluster.one(EndRuns([AnyWaitItem(token, "sleep", waits=waits)])).items
    assert reply.error_code == "invalid_request"
    assert cluster.one(EndWait(token, "sleep", waits=waits)).code == "invalid_request"


def test_waits_are_a_deadlock_only_if_none_can_end(cluster):
    cluster.one(Enqueue("other", [NewTask(task_id(4), b"", options=TaskOptions(depends_on=[ID]))]))
    stuck = [OpenWait(name, tasks=[task_id(4)]) for name in "ab"]
    assert cluster.suspend(*stuck).error_code == "conflict"
    assert cluster.suspend(*stuck, JOIN).state == "scheduled"


def test_reads_describe_all_waits(cluster):
    cluster.suspend(SLEEP, LISTEN, JOIN)
    assert cluster.machine.task(ID).wait.text == "signal go or 2 tasks"
    assert cluster.listed.wait.value_types == {"go": "int"}
    rules = [x.rule for x in cluster.machine.why(ID).reasons]
    assert rules == ["sleep", "signal", "tasks", "open_waits"]


def test_tasks_share_a_single_typed_wait(cluster):
    cluster.add(4)
    cluster.suspend(LISTEN)
    cluster.suspend(LISTEN)
    first, second = [cluster.machine.record_of(task_id(x)).durable for x in (1, 4)]
    assert first.wait is second.wait and not first.open_waits


def test_end_wait_changes_nothing_while_all_waits_are_open(cluster):
    cluster.one(Cancel([A]))
    assert cluster.end_wait(SLEEP, LISTEN, JOIN) is None
    assert cluster.machine.durable_bytes == 0


def test_a_repeated_end_wait_takes_one_signal_and_keeps_the_lease(cluster):
    cluster.send()
    cluster.send()
    command = cluster.item(EndWait, [SLEEP, LISTEN])
    assert cluster.one(command).step == cluster.one(command).step == cluster.listed.steps[0]
    assert (len(cluster.listed.signals), cluster.machine.task(ID).state) == (1, "leased")
    cluster.suspend(SLEEP)
    assert cluster.one(command).code == "lease_lost"


@pytest.mark.parametrize(
    "since",
    [
        RecordStep(1, "other", b"", position=1),
        RecordFailures(1, [FailedStep("listen", 2, "", True)]),
    ],
)
def test_a_delayed_end_wait_takes_no_signal_after_the_run_has_continued(cluster, since):
    command = cluster.item(EndWait, [LISTEN])
    cluster.one(since)
    cluster.send()
    assert cluster.one(command).step is None


def test_why_warns_that_a_backoff_delays_a_cancellation_request(cluster):
    cluster.one(StartWaits([WaitItem(cluster.take(), "poll", 1_000, is_backoff=True)]))
    cluster.one(RequestCancel(ID, 9_000))
    assert "'poll'" in cluster.machine.why(ID).reasons[-1].text
