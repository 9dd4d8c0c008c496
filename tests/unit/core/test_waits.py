"""Races, the outcomes of children, rate tokens and deadlocks of waiting tasks."""

import msgspec
import pytest
from tests.support.state_machine.machines import START_AT_MS, task_id
from tests.support.state_machine.reloading import Cluster

from raftq.core.machine import Machine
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
    ReplayLease,
    SetLimit,
    SetQueue,
    Signal,
    StartWaits,
    Suspend,
    SuspendItem,
    WaitItem,
    WorkerLease,
)
from raftq.protocol.history import Erase, RetryTask
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Rate, TaskOptions
from raftq.protocol.wire.entries import EntryIdempotencyKey, encode_entry

LARGE = bytes(600_000)
HOURLY = Rate(1, limits.HOUR_MS, 1)


class Family(Cluster):
    """Task 1 is the parent, in the queue "q". Each child has a queue named after its number."""

    def one(self, command, mark=None):
        self.index += 1
        return super().one(command, mark)

    def take(self, queue="q"):
        self.leases += 1
        leases = self.one(ReplayLease([str(queue)], 1, 10_000, "w", str(self.leases), 0, True))
        return leases.leases[0] if leases.leases else None

    def spawn(self, *numbers, parent="q", **options):
        parts = [
            EnqueuePart(str(x), [NewTask(task_id(x), b"", options=TaskOptions(**options))])
            for x in numbers
        ]
        token = self.take(parent).token
        self.one(Checkpoint(token, f"spawn {numbers}", b"", parts))
        self.one(Suspend([SuspendItem(token, f"pause {numbers}", 0)]))

    def join(self, *numbers, name="join", parent="q", **what):
        item = WaitItem(self.take(parent).token, name, tasks=[*map(task_id, numbers)], **what)
        return self.one(StartWaits([item])).items[0]

    def first(self, *numbers, name="first", **what):
        return self.join(*numbers, name=name, is_first=True, **what)

    def signal(self, name="go"):
        self.one(Signal(task_id(1), name, b""))

    def repair(self, number, result=b"repaired"):
        self.one(RetryTask(task_id(number)))
        self.succeed(number, result)

    def listed(self):
        return self.machine.steps(task_id(1))

    def outcome(self, number):
        return next((x for x in self.listed().children if x.id == task_id(number)), None)

    def winner(self):
        step = self.listed().steps[-1]
        return step.signal or int.from_bytes(step.value) or step.kind


@pytest.fixture
def family():
    family = Family()
    family.add(1)
    return family


# ---------------------------------------------------------------- the first of several events


@pytest.mark.parametrize("order", [(2, 3, "go"), (3, "go", 2), ("go", 3, 2)])
@pytest.mark.parametrize("early", [0, 3])
def test_the_earliest_event_wins_and_only_a_winning_signal_is_consumed(family, order, early):
    family.spawn(2, 3)
    for count, event in enumerate([*order, None]):
        if count == early:
            family.first(2, 3, signals=["go"])
        if event is not None:
            family.signal() if event == "go" else family.succeed(event)
    assert family.winner() == order[0]
    assert len(family.listed().signals) == (order[0] != "go")


def test_a_race_among_tasks_that_were_not_watched_goes_by_when_they_finished(family):
    family.add(2, "2"), family.add(3, "3")
    for event in (3, "go", 2):
        family.signal() if event == "go" else family.succeed(event)
        family.pass_wall_ms(1)
    family.first(2, 3, signals=["go"])
    assert family.winner() == 3


def test_only_a_race_may_combine_signals_and_tasks_and_it_can_time_out(family):
    family.spawn(2)
    family.first(2, signals=["go"], timeout_ms=1_000)
    family.pass_wall_ms(1_000)
    assert family.winner() == "timeout"
    assert family.join(2, signals=["go"]).error_code == "invalid_request"


# ---------------------------------------------------------------- repaired children


def test_a_child_that_is_repaired_during_a_join_is_awaited_again(family):
    family.spawn(2, 3)
    family.join(2, 3)
    family.kill(2)
    family.one(RetryTask(task_id(2)))
    family.succeed(3)
    assert family.states(1) == "scheduled"
    family.succeed(2, b"repaired")
    assert (family.states(1), family.outcome(2).result) == ("ready", b"repaired")


def test_a_retry_counts_even_after_the_last_ack_of_the_same_entry(family):
    family.spawn(2, 3)
    family.join(2, 3)
    family.kill(2)
    family.apply(Ack([AckItem(family.take(3).token)]), RetryTask(task_id(2)))
    assert family.states(1, 2, 3) == "scheduled ready done"


def test_a_timeout_and_a_lost_race_do_not_fix_an_outcome(family):
    family.spawn(2, 3)
    family.signal()
    family.kill(2)
    family.join(2, 3, name="impatient", timeout_ms=0)
    family.first(2, signals=["go"])
    family.repair(2)
    family.forget()
    family.join(2)
    assert family.outcome(2).result == b"repaired"


def test_an_outcome_that_was_read_changes_only_when_its_wait_is_dropped(family):
    family.spawn(2)
    family.kill(2)
    family.first(2)
    family.repair(2)
    family.join(2), family.first(2, name="again")
    family.forget()
    for step, state in (("join", "dead"), ("first", "done")):
        family.kill()
        family.one(RetryTask(task_id(1), from_step=step))
        family.join(2)
        assert family.outcome(2).state == state


def test_the_cause_of_a_cancelled_child_is_fixed_with_it(family):
    family.spawn(2, 3), family.spawn(4, depends_on=[task_id(2), task_id(3)])
    family.kill(3)
    family.join(4)
    family.kill(2)
    family.repair(3), family.repair(2)
    assert family.outcome(4).cause_id == task_id(3)
    assert [family.outcome(each).state for each in (2, 3, 4)] == ["done", "dead", "cancelled"]


def test_a_race_keeps_what_a_join_read_before_the_upgrade():
    commands = [
        Enqueue("q", [NewTask(task_id(1), b"")]),
        Enqueue("2", [NewTask(task_id(2), b"")]),
        WorkerLease(["q", "2"], 2, 1_000, "old", "r", 0, True),
        Fail([FailItem(2, "outage", is_final=True)]),
        Suspend([SuspendItem(1, "join", tasks=[task_id(2)])]),
    ]
    machine = Machine()
    machine.apply(encode_entry(7, 0, START_AT_MS, commands), 1)
    family = Family(machine)
    family.repair(2)
    family.first(2)
    assert family.outcome(2).state == "dead"


# ---------------------------------------------------------------- large results


@pytest.fixture
def large(family):
    """Child 2's result is copied, and child 3's does not fit."""
    family.spawn(2, 3)
    family.succeed(2, LARGE), family.succeed(3, LARGE)
    return family


def test_a_large_result_is_pinned_and_counted_until_its_parent_has_finished(large):
    large.forget()
    large.join(2, 3)
    assert large.outcome(3).is_result_pinned and large.machine.task(task_id(3)).result == LARGE
    assert large.machine.task(task_id(2)) is None and large.machine.durable_bytes > 2 * len(LARGE)
    large.succeed()
    large.pass_wall_ms(1)
    large.forget()
    assert large.machine.task(task_id(3)) is None and large.machine.durable_bytes == 0


def test_a_pinned_result_can_be_erased_until_it_is_joined(large):
    large.forget()
    large.one(Erase(task_id(3)))
    large.join(3)
    assert large.machine.task(task_id(3)) is None and not large.outcome(3).is_result_pinned


def test_a_joined_result_can_be_erased_once_its_parent_has_finished(large):
    large.join(3)
    assert large.one(Erase(task_id(3))).code == "conflict"
    large.one(Cancel([task_id(1)]))
    large.one(Erase(task_id(3)))
    assert large.machine.task(task_id(3)) is None


@pytest.mark.parametrize(
    ("limit", "size_bytes"), [("PINNED_RESULT_BYTES_MAX", 10**6), ("DURABLE_BYTES_MAX", 3 * 10**6)]
)
def test_pinned_results_are_bounded(family, monkeypatch, limit, size_bytes):
    monkeypatch.setattr(limits, limit, size_bytes)
    family.spawn(2, 3, 4)
    for number in (2, 3, 4):
        family.succeed(number, LARGE)
    family.join(2, 3, 4)
    assert [x.is_result_pinned for x in family.listed().children] == [False, True, False]


# ---------------------------------------------------------------- rate tokens


@pytest.mark.parametrize("is_backoff", [False, True])
@pytest.mark.parametrize(
    "limit", [SetQueue("q", QueueChanges(rate=HOURLY)), SetLimit("api", KeyLimit(rate=HOURLY))]
)
def test_a_wake_up_needs_no_token_and_passes_a_backlog_but_a_retry_does(limit, is_backoff):
    family = Family()
    family.one(limit)
    family.add(1, limit_key="api"), family.add(2, priority=0, delay_ms=1, limit_key="api")
    family.join(name="nap", timeout_ms=1_000, is_backoff=is_backoff)
    family.pass_wall_ms(1_000)
    assert "queue_rate" not in [each.rule for each in family.machine.why(task_id(1)).reasons]
    assert family.machine.ready_count("q") > 0
    lease = family.take()
    assert lease.task_id == task_id(1)
    family.one(Fail([FailItem(lease.token, "outage", delay_ms=0)]))
    assert family.take() is None
    family.pass_wall_ms(limits.HOUR_MS - 1_000)
    assert family.take().task_id == task_id(2)


@pytest.mark.parametrize(
    "limit", [SetQueue("q", QueueChanges(concurrency=1)), SetLimit("api", KeyLimit(1))]
)
def test_a_wake_up_needs_a_free_slot(limit):
    family = Family()
    family.one(limit)
    family.add(1, limit_key="api"), family.add(2, limit_key="api")
    family.join(signals=["go"])
    running = family.take()
    family.signal()
    assert family.take() is None
    family.one(Ack([AckItem(running.token)]))
    assert family.take().task_id == task_id(1)


# ---------------------------------------------------------------- deadlocks


@pytest.fixture
def holder():
    family = Family()
    family.add(1, order_key="account")
    return family


@pytest.mark.parametrize("awaited", [2, 3])
@pytest.mark.parametrize("what", [{}, {"timeout_ms": 1_000}, {"is_first": True}])
def test_a_wait_for_a_task_that_needs_the_own_order_key_is_rejected(holder, awaited, what):
    holder.spawn(2, order_key="account"), holder.spawn(3, depends_on=[task_id(2)])
    rejected = holder.join(awaited, **what)
    assert rejected.error_code == "conflict" and "'account'" in rejected.error_message
    assert holder.states(1) == "leased"


@pytest.mark.parametrize("order", [("q", 2), (2, "q")])
def test_the_wait_that_closes_a_cycle_through_an_ancestor_is_rejected(holder, order):
    holder.spawn(2), holder.spawn(3, parent=2, order_key="account")
    codes = [holder.join(2 if each == "q" else 3, parent=each).error_code for each in order]
    assert codes == ["", "conflict"]


def test_a_wait_that_can_end_in_another_way_is_accepted(holder):
    holder.spawn(2, order_key="account"), holder.spawn(3)
    holder.spawn(4, parent=3, order_key="account")
    holder.signal()
    assert not holder.first(2, signals=["go"]).error_code
    assert not holder.first(2, 3, name="either", timeout_ms=0).error_code
    assert not holder.join(3, timeout_ms=1_000).error_code
    assert not holder.join(4, parent=3).error_code  # Its parent will time out and finish.


def test_two_tasks_cannot_join_each_other(family):
    family.spawn(2)
    family.join(2)
    assert family.join(1, parent=2).error_code == "conflict"


# ---------------------------------------------------------------- unread signals


def test_an_ack_reports_the_signals_that_it_discards(family):
    token = family.take().token
    family.signal("late"), family.signal("later")
    assert family.one(Ack([AckItem(token)])).items[0].unread_signals == ("late", "later")


def test_an_older_entry_stores_its_response_as_older_nodes_do():
    machine, key = Machine(), EntryIdempotencyKey(0, bytes(16), 0)
    machine.apply(encode_entry(7, 0, START_AT_MS, [Cancel([task_id(1)])], [key]), 1)
    stored = msgspec.msgpack.decode(machine.stored_responses.recall(key.id))
    assert stored == [3, [[None, "unknown_task"]], 1]
