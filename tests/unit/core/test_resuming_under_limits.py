"""A task that continues after a wait needs a slot, but no rate token, even if it was parked."""

from uuid import uuid4

import pytest
from tests.support.state_machine.machines import task_id
from tests.unit.core.test_task_limits import Calls, ReloadedCalls

from raftq.protocol.commands import Cancel, Suspend, SuspendItem, WorkerLease
from raftq.protocol.options import KeyLimit, Rate
from raftq.protocol.task_limits import NO_LIMIT, SetOverride

DAY_MS = 86_400_000
THREE_STARTS = Rate(1, DAY_MS, 3)
ONE_SLOT, RATE, BOTH = KeyLimit(1), KeyLimit(rate=THREE_STARTS), KeyLimit(1, THREE_STARTS)


@pytest.fixture(params=[Calls, ReloadedCalls], ids=["running", "reloaded"])
def calls(request):
    return request.param()


def start(calls, count=100):
    reply = calls.one(WorkerLease(["q"], count, 30_000, "w", uuid4().hex, 0, True))
    return [int.from_bytes(lease.task_id) for lease in reply.leases]


def start_and_sleep(calls, count):
    for _ in range(count):
        (number,) = start(calls, 1)
        token = calls.machine.task(task_id(number)).token
        calls.one(Suspend([SuspendItem(token, "sleep", 1_000)]))


def run_all(calls):
    """Finish every task that may start, and return those that ran together."""
    rounds = []
    while numbers := start(calls):
        calls.finish(*numbers)
        rounds.append(numbers)
    return rounds


@pytest.mark.parametrize("override", [NO_LIMIT, RATE])
@pytest.mark.parametrize(
    ("total", "per_key"), [(BOTH, NO_LIMIT), (NO_LIMIT, BOTH), (ONE_SLOT, RATE), (RATE, ONE_SLOT)]
)
def test_parked_tasks_continue_without_a_token(calls, total, per_key, override):
    calls.declare(total, per_key)
    calls.one(SetOverride("q", "export", override))
    calls.call(5, fair_key="a")
    start_and_sleep(calls, 3)
    assert start(calls) == []
    calls.pass_wall_ms(1_000)
    assert run_all(calls) == [[1], [2], [3]]
    calls.pass_wall_ms(DAY_MS)
    assert run_all(calls) == [[4]]


@pytest.mark.parametrize(("total", "per_key"), [(BOTH, NO_LIMIT), (NO_LIMIT, BOTH)])
def test_cancelling_a_parked_task_lets_only_the_other_resuming_one_continue(calls, total, per_key):
    calls.declare(total, per_key)
    calls.call(4, fair_key="a")
    start_and_sleep(calls, 3)
    calls.pass_wall_ms(1_000)
    assert start(calls) == [1]
    calls.finish(1)
    calls.one(Cancel([task_id(2)]))
    assert run_all(calls) == [[3]]


def test_a_tenant_without_tokens_continues_in_turn_with_another_backlog(calls):
    calls.declare(ONE_SLOT, RATE)
    calls.call(4, fair_key="a")
    start_and_sleep(calls, 3)
    calls.pass_wall_ms(1_000)
    assert start(calls) == [1]
    calls.call(3, fair_key="b")
    assert start(calls) == []
    calls.finish(1)
    assert run_all(calls) == [[2], [5], [3], [6], [7]]


def test_continuing_past_an_empty_bucket_costs_no_turn_for_the_next_token(calls):
    calls.declare(BOTH)
    calls.call(5, fair_key="a")
    start_and_sleep(calls, 3)
    calls.call(2, fair_key="b")
    calls.pass_wall_ms(1_000)
    assert run_all(calls) == [[1], [2], [3]]
    calls.pass_wall_ms(3 * DAY_MS)
    assert run_all(calls) == [[4], [6], [5]]


def test_why_blames_no_rate_for_a_resuming_task(calls):
    calls.declare(RATE, ONE_SLOT)
    calls.call(4, fair_key="a")
    start_and_sleep(calls, 3)
    calls.pass_wall_ms(1_000)
    assert start(calls) == [1]
    assert (calls.rules(2), calls.rules(4)) == (["fair_key_limit"], ["fair_key_limit", "limit_key"])
