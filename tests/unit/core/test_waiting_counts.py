"""Waiting tasks are counted and selected. A snapshot and a full scan follow each command."""

import pytest
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.reloading import Cluster

from raftq.core.queries import search
from raftq.protocol.commands import (
    AgainItem,
    Cancel,
    ChosenSweep,
    Edit,
    EndRuns,
    Fail,
    FailItem,
    ReplayLease,
    RequestCancel,
    Signal,
    StartWaits,
    Sweep,
    WaitItem,
)
from raftq.protocol.fields import ShownState, SweepAction, TaskState
from raftq.protocol.options import TaskFilter
from raftq.protocol.waiting import TaskWait

CANCEL = SweepAction.CANCEL
APPROVED = TaskFilter(signal="approved")


class Orders(Cluster):
    def take(self, queue="q"):
        self.leases += 1
        return self.one(ReplayLease([queue], 1, 10_000, "w", str(self.leases), 0, True)).leases[0]

    def waiting(self, queue="q"):
        return self.machine.queue(queue).waiting

    def selected(self, **criteria):
        page = self.machine.tasks_page(TaskFilter(**criteria), 0, 100)
        return [int.from_bytes(task.id) for task in page.tasks]


@pytest.fixture
def orders():
    """Task 1 waits for `approved` for a second, and task 2 has never started."""
    orders = Orders()
    orders.add(1)
    orders.add(2, delay_ms=60_000)
    orders.wait("approval", signals=["approved", "rejected"], timeout_ms=1_000)
    return orders


def test_a_waiting_task_stays_scheduled_for_programs(orders):
    status, queue = orders.machine.task(task_id(1)), orders.machine.queue("q")
    assert (status.state, status.shown_state) == ("scheduled", "waiting")
    assert status.wait == TaskWait(
        "approval", ["approved", "rejected"], 0, orders.wall_at_ms + 1_000
    )
    assert orders.machine.task(task_id(2)).wait is None
    assert (queue.counts["scheduled"], queue.waiting, queue.shown_counts["scheduled"]) == (2, 1, 1)


@pytest.mark.parametrize(
    "end",
    [
        lambda orders: orders.one(Signal(task_id(1), "rejected", b"")),
        lambda orders: orders.pass_wall_ms(1_000),
        lambda orders: orders.one(Cancel([task_id(1)])),
        lambda orders: orders.one(RequestCancel(task_id(1), 500)),
        lambda orders: orders.one(Edit(task_id(1), delay_ms=0)),
        lambda orders: orders.one(Sweep(CANCEL, APPROVED)),
    ],
    ids=["signal", "timeout", "cancel", "graceful", "edit", "bulk action"],
)
def test_the_end_of_a_wait_is_counted(orders, end):
    end(orders)
    assert orders.waiting() == 0
    assert orders.selected(signal="approved") == orders.selected(is_waiting=True) == []
    assert orders.states(2) == "scheduled"


def test_another_signal_and_a_move_keep_a_task_waiting(orders):
    orders.one(Signal(task_id(1), "note", b""))
    orders.one(Sweep(SweepAction.MOVE, APPROVED, to_queue="other"))
    assert (orders.waiting("q"), orders.waiting("other")) == (0, 1)


def test_each_round_is_counted_once(orders):
    for _ in range(2):
        orders.one(Signal(task_id(1), "approved", b""))
        orders.one(EndRuns([AgainItem(orders.take().token, b"next")]))
        assert orders.waiting() == 0
        orders.wait("approval", signals=["approved"])
        assert orders.waiting() == 1


def test_a_task_is_never_both_retrying_and_waiting(orders):
    def back_off():
        item = WaitItem(orders.take().token, "ship", timeout_ms=5, is_backoff=True)
        orders.one(StartWaits([item]))
        return orders.machine.queue("q").retrying, orders.waiting()

    orders.one(Signal(task_id(1), "approved", b""))
    assert back_off() == (0, 1)
    orders.pass_wall_ms(5)
    orders.one(Fail([FailItem(orders.take().token, "outage")]))
    assert back_off() == (1, 0)
    assert orders.selected(states=[ShownState.RETRYING]) == [1]


@pytest.mark.parametrize(
    ("criteria", "numbers"),
    [
        ({"states": [TaskState.SCHEDULED]}, [1, 2]),
        ({"states": [TaskState.SCHEDULED], "is_waiting": False}, [2]),
        ({"states": [ShownState.WAITING]}, [1]),
        ({"states": [ShownState.WAITING, TaskState.READY]}, [1, 3]),
        ({"signal": "rejected"}, [1]),
        ({"signal": "approve"}, []),
        ({"signal": "approved", "states": [TaskState.READY]}, []),
    ],
    ids=str,
)
def test_a_listing_and_a_bulk_action_select_the_same_tasks(orders, criteria, numbers):
    orders.add(3)
    assert orders.selected(**criteria) == numbers
    assert orders.one(Sweep(CANCEL, TaskFilter(**criteria))).tasks == len(numbers)
    assert orders.selected(states=[TaskState.CANCELLED]) == numbers


@pytest.mark.parametrize("criteria", [{"text": "x"}, {"error_group": "x"}], ids=str)
def test_the_state_machine_rejects_criteria_that_it_cannot_evaluate(orders, criteria):
    assert orders.one(Sweep(CANCEL, TaskFilter(**criteria))).code == "invalid_request"
    assert orders.states(1, 2) == "scheduled scheduled"


def test_a_chosen_task_that_has_received_its_signal_is_not_cancelled(orders):
    orders.one(Signal(task_id(1), "approved", b""))
    assert orders.one(ChosenSweep(CANCEL, APPROVED, sequences=[1, 2, 3])).tasks == 0


@pytest.mark.parametrize("read", ["tasks_page", "newest_tasks_page"])
def test_a_page_that_ends_for_its_cost_skips_no_task(monkeypatch, read):
    monkeypatch.setattr(search, "_TEXT_WORK_PER_PAGE", 2 * search._TEXT_WORK)
    orders = Orders()
    orders.enqueue(1, 2, 3, 4, 5)
    pages, cursor = [], 0
    while cursor is not None:
        page = getattr(orders.machine, read)(TaskFilter(text="x"), cursor, 100, lambda _: True)
        pages.append([task.sequence for task in page.tasks])
        cursor = page.next_after
    assert pages in ([[1, 2], [3, 4], [5]], [[5, 4], [3, 2], [1]])
