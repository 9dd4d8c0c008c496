"""Priorities across queues, on a model of the cluster that serves queues in the given order."""

from types import SimpleNamespace

import pytest

from raftq.client.consuming.queue_order import QueueOrder


class Model:
    def __init__(self, rotates, **queues):
        self.queues, self.now, self.requeued = queues, 0, 0
        self.order = QueueOrder(list(queues), rotates, lambda x: x.priority, lambda: self.now)

    def next(self):
        while True:
            names, _ = self.order.plan(1)
            name = next(each for each in names if self.queues[each])
            if self.order.accept([SimpleNamespace(queue=name, priority=self.queues[name][0])]):
                return f"{name}{self.queues[name].pop(0)}"
            self.requeued += 1


@pytest.mark.parametrize("rotates", [True, False])
def test_an_urgent_task_in_a_passed_over_queue_is_found(rotates):
    model = Model(rotates, a=[5] * 20, b=[9] * 20)
    for _ in range(5):
        model.now += 1
        assert model.next() == "a5"
    model.queues["b"].insert(0, 0)
    model.now += 1
    assert "b0" in (model.next(), model.next())
    assert [model.next() for _ in range(5)] == ["a5"] * 5


def test_queues_of_one_priority_take_turns_without_requeues():
    model = Model(True, a=[9] * 3, b=[9] * 3)
    for expected in ["a9", "b9"] * 3:
        model.now += 1
        assert model.next() == expected
    assert model.requeued == 0
