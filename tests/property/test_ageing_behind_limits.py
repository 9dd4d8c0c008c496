"""An aged call gets a limit that it shares with another priority, and holds up no one else.

A priority ranks by the task at its front, which can be another tenant's younger task.
"""

from itertools import product

import pytest
from tests.support.state_machine.contests import Contest, limit_of, random_contest

from raftq.core.limiting.reservations import Reservations
from raftq.core.tasks.task import ready_since_ms
from raftq.protocol.commands import ChosenLease, SetQueue, WorkerLease
from raftq.protocol.options import QueueChanges
from raftq.protocol.task_limits import NO_LIMIT, UNLIMITED_KEY

AGEING_MS, PACE_MS = 500, 110


def three_streams(kind, slots, ageing_ms=AGEING_MS, calls=3):
    """The tenant `u` has calls of two priorities, and `t` comes before it in the lower one."""
    contest, limit = Contest(slots), limit_of(kind, PACE_MS)
    contest.declare(*((NO_LIMIT, limit) if "tenant" in kind else (limit, NO_LIMIT)))
    contest.apply(SetQueue("a", QueueChanges(ageing_ms=ageing_ms)))
    contest.stream("urgent", PACE_MS, priority=4, fair_key="u")
    contest.run(7)
    run_ms, key = (370, "k") if "tenant" in kind else (50, UNLIMITED_KEY)
    contest.stream("other tenant", run_ms, priority=6, fair_key="t", calls=1, limit_key=key)
    contest.stream("aged", PACE_MS, priority=6, fair_key="u", calls=calls)
    return contest


CASES = [*product(["concurrency", "rate", "tenant concurrency", "tenant rate"], [1, 2, 30])]


@pytest.mark.parametrize(("kind", "slots"), CASES)
def test_aged_call_starts_and_the_limit_is_never_kept_idle(kind, slots):
    contest = three_streams(kind, slots)
    gates = contest.machine._table.limiter.gates.values()

    def check_that_nothing_stays_reserved(_):
        assert not any(gate.reserved for gate in gates)

    contest.check = check_that_nothing_stays_reserved
    contest.run(10_000)

    assert contest.started["aged"][0] >= 2 * AGEING_MS - 3 * PACE_MS
    assert max(map(contest.longest_gap_ms, contest.streams)) <= 6 * AGEING_MS


@pytest.mark.parametrize(("kind", "slots"), CASES)
def test_aged_backlog_does_not_hold_up_another_tenant(kind, slots):
    contest = three_streams(kind, slots, calls=400)
    contest.run(10_000)

    assert contest.longest_gap_ms("other tenant") <= 6 * AGEING_MS


@pytest.mark.parametrize(("kind", "slots"), CASES)
def test_strict_priorities_let_no_call_age(kind, slots):
    contest = three_streams(kind, slots, ageing_ms=0)
    contest.run(3_000)

    assert contest.longest_gap_ms("urgent") == PACE_MS and not contest.started["aged"]


def overtaken_contest():
    """Return a contest whose worker has stopped after the aged call was overtaken."""
    contest = three_streams("tenant concurrency", 2)
    table = contest.machine._table
    for _ in range(1_000):
        contest.run(10)
        if table.limiter.reservations.overtaken:
            break
    contest.slots = 0
    contest.run(PACE_MS)
    assert table.task_in_line(table.queues["a"].peek()).priority == 4
    return contest, table


def priorities_of(table, reply):
    return [table.by_token[lease.token].priority for lease in reply.leases]


def test_overtaken_call_gets_the_worker_of_the_call_that_would_overtake_it_again():
    contest, table = overtaken_contest()
    reply = contest.one(WorkerLease(["a"], 1, 1_000, "w", "next", 0, True))

    assert priorities_of(table, reply) == [6]
    assert not table.limiter.reservations.overtaken


def test_call_that_the_leader_chooses_while_memory_is_short_does_not_yield():
    contest, table = overtaken_contest()
    lease = WorkerLease(["a"], 1, 1_000, "w", "next", 0, True)

    assert priorities_of(table, contest.one(ChosenLease(lease, [table.queues["a"].peek()]))) == [4]


def test_worker_that_only_prefetches_causes_no_reservation():
    contest, table = overtaken_contest()

    assert not contest.one(WorkerLease(["a"], 1, 1_000, "w", "next", 1, True)).leases
    assert not any(gate.reserved for gate in table.limiter.gates.values())


def test_turn_that_is_passed_on_twice_goes_to_no_call_of_a_later_rank(monkeypatch):
    claim_against, chains = Reservations.claim_against, []

    def rank(task):
        return ready_since_ms(task) + task.priority * AGEING_MS

    def checked(reservations, task, gates, in_turn):
        claim = claim_against(reservations, task, gates, in_turn)
        if claim and task.priority != in_turn.priority != claim.loser.lane.id.priority:
            chains.append(rank(reservations._task_at(claim.loser.number)) <= rank(in_turn))
        return claim

    monkeypatch.setattr(Reservations, "claim_against", checked)
    for seed in (76, 166, 182, 205):  # Such a chain is rare.
        contest = random_contest(seed, ["override", "priorities"])
        contest.apply(SetQueue("a", QueueChanges(ageing_ms=AGEING_MS)))
        contest.slots = 2
        contest.run(10_000)

    assert chains and all(chains)
