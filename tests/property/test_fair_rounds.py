"""While the workers are busy, fair keys take turns however many of them come and go."""

from collections import Counter
from itertools import count

import pytest
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play

from raftq.core.queues.fair_line import SPARE_TURNS
from raftq.core.queues.number_heap import OBSOLETE_SLACK
from raftq.protocol.commands import Enqueue
from raftq.protocol.options import KeyLimit, NewTask, TaskOptions
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask
from raftq.protocol.versions import Since


class OneSlot(Play):
    def __init__(self, version=Since.FAIR_ROUNDS):
        super().__init__(version=version)
        self._numbers = count(1)

    def add(self, tenant, calls=1, name="plain"):
        options = TaskOptions(name=name, fair_key=tenant)
        ids = [task_id(next(self._numbers)) for _ in range(calls)]
        self.apply(Enqueue("a", [NewTask(x, tenant.encode(), 5, options=options) for x in ids]))

    def run_next(self):
        (lease,) = self.lease()
        self.ack(lease)
        return lease.payload.decode()

    def park_tenants(self, number, calls):
        """Park the calls of many tenants, and then leave only a limit for each of them."""
        names = [LimitedTask("a", "limited")]
        self.apply(DeclareLimit("k", KeyLimit(1), KeyLimit(1), names))
        for tenant in range(number):
            self.add(f"limited {tenant}", calls, "limited")
        (lease,) = self.lease()
        while self.machine.ready_count("a"):
            assert not self.lease()
        self.apply(DeclareLimit("k", NO_LIMIT, KeyLimit(1), names))
        self.ack(lease)


def starts_among_new_tenants(queue, prefix, name="plain", *, successors=1, turns=200):
    """Three tenants wait next to `acme`, and new ones arrive whenever one of them has started."""
    numbers = count(10_000, -1)  # Each new name comes before the earlier ones.
    queue.add("acme", 100, name)
    starts, arrivals = [], 3
    for _ in range(turns):
        for _ in range(arrivals):
            queue.add(f"{prefix} {next(numbers)}", 1, name)
        starts.append(queue.run_next())
        arrivals = 0 if starts[-1] == "acme" else successors
    queue.machine.check_invariants()
    return starts


@pytest.mark.parametrize("name", ["plain", "limited"])
@pytest.mark.parametrize("prefix", "az")
def test_stream_of_new_tenants_starves_no_one(prefix, name):
    queue = OneSlot()
    queue.apply(DeclareLimit("k", NO_LIMIT, KeyLimit(2), [LimitedTask("a", "limited")]))
    starts = starts_among_new_tenants(queue, prefix, name)

    round_max = 2 * 4 + SPARE_TURNS  # Four keys at its start, and four when it closes.
    assert starts.count("acme") >= len(starts) // round_max
    assert f"{prefix} 10000" in starts[:round_max]


@pytest.mark.parametrize("prefix", "az")
def test_backlog_gets_turns_although_new_tenants_arrive_faster_than_they_start(prefix):
    starts = starts_among_new_tenants(OneSlot(), prefix, successors=3, turns=2_000)

    assert "acme" in starts[100:]


def test_older_entries_keep_their_order():
    assert starts_among_new_tenants(OneSlot(Since.FAIR_ROUNDS - 1), "z").count("acme") == 1


@pytest.mark.parametrize("backlogs", [1, 20])
def test_new_tenant_joins_the_current_round(backlogs):
    queue = OneSlot()
    for number in range(backlogs):
        queue.add(f"big {number}", 10)
    for _ in range(3 * backlogs):
        queue.run_next()

    for number in range(SPARE_TURNS):
        queue.add(f"small {number}")
        assert queue.run_next() == f"small {number}"


@pytest.mark.parametrize("tenants", [50, OBSOLETE_SLACK + 100])
def test_parked_tenants_and_unlimited_ones_get_equal_shares(tenants):
    queue = OneSlot()
    queue.park_tenants(tenants, calls=6)
    for number in range(10):
        queue.add(f"unlimited {number}", 100)
    starts = Counter(queue.run_next() for _ in range(4 * (tenants + 10)))

    assert len(starts) == tenants + 10 and {*starts.values()} <= {3, 4, 5}
