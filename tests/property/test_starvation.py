"""Streams of tasks that keep a limit or the workers busy do not starve a task that waits."""

from itertools import count

import pytest
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play

from raftq.protocol.commands import Enqueue, SetQueue, Suspend, SuspendItem, WorkerLease
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Rate, TaskOptions
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    DeclareLimit,
    LimitedTask,
    SetOverride,
)

AWAITED = b"awaited"
ROUNDS_MAX = 300


class Streams(Play):
    """The tasks `f` and `g` of the queues `a` and `b` share a limit key."""

    def __init__(self, total=NO_LIMIT, per_tenant=NO_LIMIT):
        super().__init__()
        self._numbers = count(1)
        names = [LimitedTask(queue, name) for queue in "ab" for name in "fg"]
        self.apply(DeclareLimit("k", total, per_tenant, names))

    def add(self, name, count=1, payload=b"", *, queue="a", priority=5, **options):
        options = TaskOptions(name=name, **options)
        ids = [task_id(next(self._numbers)) for _ in range(count)]
        self.apply(Enqueue(queue, [NewTask(x, payload, priority, options=options) for x in ids]))

    def take(self, slots=10, queues="a"):
        request = str(next(self._numbers))
        return self.one(WorkerLease([*queues], slots, 10_000, "w", request, 0, True)).leases

    def rounds_until_awaited(self, running, between=lambda: None, slots=10, step_ms=0):
        """End the oldest lease in each round, and return how many rounds the awaited task waits."""
        for rounds in range(1, ROUNDS_MAX):
            self.apply(wall_ms=step_ms)
            between()
            if running:
                self.ack(running.pop(0))
            running += self.take(slots - len(running))
            if any(lease.payload == AWAITED for lease in running):
                return rounds
        return ROUNDS_MAX


@pytest.mark.parametrize(("busy", "other"), ["fg", "gf"])
def test_names_that_share_a_key_take_turns_if_one_has_an_override(busy, other):
    streams = Streams(KeyLimit(1))
    streams.apply(SetOverride("a", "f", KeyLimit(1)))
    streams.add(busy, 50)
    running = streams.take()
    streams.add(other, 1, AWAITED)
    assert streams.rounds_until_awaited(running, lambda: streams.add(busy)) <= 3


@pytest.mark.parametrize(("busy", "other"), [(None, UNLIMITED_KEY), (UNLIMITED_KEY, None)])
def test_calls_with_different_keys_take_turns_under_an_override(busy, other):
    streams = Streams(KeyLimit(1))
    streams.apply(SetOverride("a", "f", KeyLimit(1)))
    streams.add("f", 50, limit_key=busy)
    running = streams.take()
    streams.add("f", 1, AWAITED, limit_key=other)
    assert streams.rounds_until_awaited(running, lambda: streams.add("f", limit_key=busy)) <= 3


def test_call_with_two_full_limits_starts_although_neither_backlog_ends():
    streams = Streams(KeyLimit(1))
    streams.apply(SetOverride("a", "f", KeyLimit(1)))

    def arrive(count=1):
        streams.add("g", count)
        streams.add("f", count, limit_key=UNLIMITED_KEY)

    arrive(50)
    running = streams.take()
    streams.add("f", 1, AWAITED)
    assert streams.rounds_until_awaited(running, arrive) <= 6


@pytest.mark.parametrize("tenant", ["a first", "z last"])
def test_call_that_is_replaced_in_every_round_keeps_its_turn(tenant):
    streams = Streams(KeyLimit(1))
    for busy in "mno":
        streams.add("f", 100, fair_key=busy)

    def replace():
        streams.add("f", 1, AWAITED, fair_key=tenant, debounce_key="d")

    assert streams.rounds_until_awaited(streams.take(), replace) <= 8


@pytest.mark.parametrize("limit", [KeyLimit(1), KeyLimit(rate=Rate(1, 1_000, 1))])
@pytest.mark.parametrize("field", ["total", "per_tenant"])
def test_task_that_resumes_does_not_wait_for_the_backlog(field, limit):
    streams = Streams(**{field: limit})
    streams.add("f", 1, AWAITED)
    streams.add("f", 400)
    (sleeper,) = streams.take()
    streams.apply(Suspend([SuspendItem(sleeper.token, "sleep", 250)]))
    assert streams.rounds_until_awaited(streams.take(), step_ms=100) <= 4


def test_task_that_resumes_needs_no_token_and_passes_the_backlog_if_a_slot_remains():
    streams = Streams(KeyLimit(2, Rate(1, 1_000, 1)))
    streams.add("f", 1, AWAITED)
    streams.add("f", 5, fair_key="other")
    (sleeper,) = streams.take()
    streams.apply(Suspend([SuspendItem(sleeper.token, "sleep", 1_000)]))
    streams.apply(wall_ms=1_000)
    assert [lease.payload for lease in streams.take()] == [AWAITED, b""]


def test_tasks_that_keep_resuming_do_not_starve_a_new_one():
    streams = Streams(KeyLimit(1))
    streams.add("f", 3)
    streams.add("f", 1, AWAITED, fair_key="small")
    for number in range(8):
        (lease,) = streams.take()
        if lease.payload == AWAITED:
            return
        streams.apply(Suspend([SuspendItem(lease.token, f"sleep {number}", 1)]), wall_ms=1)
        streams.apply(wall_ms=1)
    pytest.fail("the new task has not started")


@pytest.mark.parametrize("tenant", ["a first", "z last"])
def test_new_tasks_of_a_blocked_tenant_do_not_stop_the_ageing_of_another(tenant):
    streams = Streams(per_tenant=KeyLimit(rate=Rate(1, 3_600_000, 1)))
    streams.apply(SetQueue("a", QueueChanges(ageing_ms=5_000)))
    streams.add("f", 2, priority=6, fair_key="blocked")
    running = streams.take()

    def arrive():
        streams.add("unlimited", priority=5)
        if streams.wall_at_ms % 4_000 == 0:
            streams.add("f", priority=6, fair_key="blocked")

    streams.add("f", priority=6, fair_key="blocked")
    streams.add("f", 1, AWAITED, priority=6, fair_key=tenant)
    assert streams.rounds_until_awaited(running, arrive, slots=1, step_ms=1_000) <= 15


def test_stream_of_new_tenants_does_not_starve_a_backlog():
    streams = Streams(KeyLimit(1))
    streams.add("f", 3, fair_key="z")
    streams.add("f", 1, AWAITED, fair_key="z")
    numbers = count()

    def arrive():
        streams.add("f", fair_key=f"a{next(numbers)}")

    assert streams.rounds_until_awaited(streams.take(), arrive) <= 12


def test_backlog_in_one_queue_does_not_reserve_the_slot_that_another_queue_could_use():
    streams = Streams(KeyLimit(1))
    streams.add("f", 400)
    running = streams.take()
    streams.add("f", 1, AWAITED, queue="b")
    streams.ack(running.pop())
    assert [x.payload for x in streams.take(queues="ba")] == [AWAITED]


@pytest.mark.parametrize("limits", [(KeyLimit(1), NO_LIMIT), (NO_LIMIT, KeyLimit(1))])
def test_small_tenant_waits_for_no_backlog_of_another_name(limits):
    streams = Streams(*limits)
    streams.apply(SetOverride("a", "g", KeyLimit(5)))
    streams.add("f", 400, fair_key="x")
    running = streams.take()
    streams.add("g", 1, AWAITED, fair_key="x")
    assert streams.rounds_until_awaited(running) <= 3
