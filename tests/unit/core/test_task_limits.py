"""Limits by name, limits for each fair key, overrides, and the order behind them."""

from collections import Counter

import msgspec
import pytest
from tests.support.state_machine.machines import Driver, task_id, use_entry_version
from tests.support.state_machine.reloading import Cluster

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    DeleteQueue,
    Enqueue,
    Lease,
    SetLimit,
    SetQueue,
    SetTimeBack,
    StepTime,
)
from raftq.protocol.groups import SpreadQueue, SpreadSettings
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Rate, TaskFilter, TaskOptions
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    Backlog,
    DeclareLimit,
    LimitedTask,
    Override,
    SetOverride,
    WithdrawLimit,
)
from raftq.protocol.versions import ENTRY_VERSION, Since

ONE, TWO, PER_MINUTE = KeyLimit(1), KeyLimit(2), KeyLimit(rate=Rate(1, 60_000))


class Calls(Driver):
    """Makes calls of named tasks, and identifies them by their numbers."""

    last = 0

    def call(self, count=1, name="export", queue="q", **options):
        payload = msgspec.msgpack.encode([1, name, [], {}])
        numbers = range(self.last + 1, self.last + 1 + count)
        self.last += count
        stored = TaskOptions(**options) if options else None
        self.one(Enqueue(queue, [NewTask(task_id(x), payload, options=stored) for x in numbers]))
        return list(numbers)

    def declare(self, limit=NO_LIMIT, per_key=NO_LIMIT, key="export", names=("export",)):
        return self.one(DeclareLimit(key, limit, per_key, [LimitedTask("q", x) for x in names]))

    def start(self, count=100):
        return self.lease_numbers(count)

    def finish(self, *numbers):
        for number in numbers:
            self.ack(self.machine.task(task_id(number)).token)

    def run_in_turn(self, count):
        """Run tasks with one worker slot, and return their numbers."""
        numbers = []
        for _ in range(count):
            numbers += self.start(1)
            self.finish(numbers[-1])
        return numbers

    def rules(self, number):
        return [reason.rule for reason in self.machine.why(task_id(number)).reasons]


class ReloadedCalls(Calls, Cluster):
    pass


@pytest.fixture(params=[Calls, ReloadedCalls], ids=["running", "reloaded"])
def calls(request):
    return request.param()


def test_a_declaration_binds_only_the_keyless_calls_of_its_name_and_queue(calls):
    calls.declare(ONE)
    bound = calls.call(3)
    free = calls.call(2, "other") + calls.call(2, limit_key="vip")
    free += calls.call(2, limit_key=UNLIMITED_KEY)
    calls.call(2, queue="elsewhere")
    assert calls.start() == [bound[0], *free]
    assert len(calls.one(Lease(["elsewhere"], 5, 1_000, "w", "r")).leases) == 2
    assert calls.machine.task(task_id(free[-1])).options is None
    assert [status.key for status in calls.machine.settings().limits] == ["export", "vip"]
    calls.finish(bound[0])
    assert calls.start() == [bound[1]]


def test_a_new_limit_binds_waiting_and_running_calls(calls):
    calls.call(5)
    assert calls.start(2) == [1, 2]
    calls.declare(TWO)
    assert calls.start() == []
    calls.finish(1)
    assert calls.start() == [3]


def test_declaring_an_existing_limit_binds_only_later_calls(calls):
    calls.one(SetLimit("export", ONE))
    earlier = calls.call(3)
    calls.declare(ONE)
    assert not calls.declare(ONE).is_changed
    later = calls.call(3)
    assert calls.start() == [*earlier, later[0]]


def test_a_withdrawal_frees_only_later_calls(calls):
    calls.declare(ONE)
    earlier = calls.call(3)
    calls.one(WithdrawLimit([LimitedTask("q", "export")]))
    later = calls.call(3)
    assert calls.start() == [earlier[0], *later]
    assert calls.machine.settings().limits[0].tasks == []


def test_parked_calls_follow_their_name_to_a_new_key(calls):
    calls.declare(ONE)
    calls.call(4)
    assert calls.start() == [1]
    calls.declare(TWO, key="renamed")
    assert calls.start() == [2]


def test_removing_a_limit_frees_all_calls_and_leaves_nothing(calls, monkeypatch):
    monkeypatch.setattr(limits, "PARKED_PER_COMMAND_MAX", 3)
    calls.declare(ONE, ONE)
    numbers = calls.call(8)
    started = calls.start() + calls.start() + calls.start()
    assert calls.machine.queue("q").parked == 7
    calls.one(SetLimit("export", NO_LIMIT))
    assert started + calls.start() == numbers
    assert calls.machine.settings().limits == []


def test_set_limit_changes_only_the_total(calls):
    calls.declare(ONE, TWO)
    calls.one(SetLimit("export", KeyLimit(3)))
    calls.call(3, fair_key="a")
    calls.call(3, fair_key="b")
    assert calls.start() == [1, 4, 2]


def test_calls_without_a_fair_key_share_one_allowance(calls):
    calls.declare(KeyLimit(10), TWO)
    calls.call(3)
    assert calls.start() == [1, 2]
    (reason,) = calls.machine.why(task_id(3)).reasons
    assert (reason.rule, reason.facts["fair_key"]) == ("fair_key_limit", "")


def test_a_tenant_at_its_rate_neither_blocks_nor_charges_others(calls):
    calls.declare(KeyLimit(rate=Rate(1, 60_000, burst=3)), PER_MINUTE)
    calls.call(5, fair_key="large")
    assert calls.start() == [1]
    assert calls.rules(2) == ["fair_key_limit"]
    small = calls.call(fair_key="b") + calls.call(fair_key="c") + calls.call(fair_key="d")
    assert calls.start() == small[:2]
    assert calls.rules(small[2]) == ["limit_key"]


def test_an_idle_tenant_is_evicted_only_when_its_bucket_is_full(calls):
    calls.declare(per_key=PER_MINUTE)
    calls.call(fair_key="a")
    calls.run_in_turn(1)
    calls.pass_wall_ms(59_999)
    calls.call(fair_key="a")
    assert calls.start() == []
    assert calls.machine.next_wall_due_at_ms() == calls.wall_at_ms + 1
    assert calls.pass_wall_ms(1).ready == ["q"]
    calls.run_in_turn(1)
    assert calls.machine._table.limiter.tenant_count == 1
    calls.pass_wall_ms(61_000)
    assert calls.machine._table.limiter.tenant_count == 0


@pytest.mark.parametrize("step_ms", [3_600_000, -3_600_000])
def test_a_clock_step_keeps_the_time_until_a_tenants_token(calls, step_ms):
    calls.declare(per_key=PER_MINUTE)
    calls.call(2, fair_key="a")
    assert calls.start() == [1]
    to_ms = calls.wall_at_ms + step_ms
    calls.one(StepTime(to_ms, 0) if step_ms > 0 else SetTimeBack(to_ms, []))
    calls.wall_at_ms = to_ms + 59_999
    assert calls.start() == []
    calls.wall_at_ms += 1
    assert calls.start() == [2]


def test_an_override_binds_every_call_in_addition_to_its_key(calls):
    calls.declare(ONE, key="api", names=("export", "other"))
    calls.call(3)
    (other,) = calls.call(name="other")
    assert calls.start() == [1]
    calls.one(SetOverride("q", "export", TWO))
    calls.declare(TWO, key="api", names=("export", "other"))
    calls.one(SetLimit("api", ONE))
    opted_out, vip = calls.call(limit_key=UNLIMITED_KEY) + calls.call(limit_key="vip")
    started = calls.start()
    assert started == [opted_out] and calls.rules(vip) == ["override"]
    assert calls.machine.queue_limits("q").overrides == [Override("export", None, TWO, 2, 3)]
    calls.one(SetOverride("q", "export", NO_LIMIT))
    assert calls.start() == [vip]
    calls.finish(1)
    assert sorted(calls.run_in_turn(3)) == [2, 3, other]


def test_a_tenants_override_replaces_only_the_fields_that_it_sets(calls):
    calls.declare(per_key=KeyLimit(1, Rate(1, 60_000, burst=3)))
    calls.call(5, fair_key="acme")
    calls.call(5, fair_key="other")
    assert calls.start() == [1, 6]
    calls.one(SetOverride("q", "export", KeyLimit(10), "acme"))
    assert calls.start() == [2, 3]
    calls.one(SetOverride("q", "export", KeyLimit(10, Rate(1, 60_000, burst=9)), "acme"))
    assert calls.start() == [4, 5]


def test_a_tenants_override_leaves_the_declared_slots_to_its_other_tasks(calls):
    calls.declare(per_key=ONE, key="api", names=("export", "other"))
    calls.one(SetOverride("q", "export", TWO, "acme"))
    calls.call(3, fair_key="acme")
    calls.call(2, "other", fair_key="acme")
    assert calls.start() == [1, 2, 4]
    calls.one(SetOverride("q", "export", NO_LIMIT, "acme"))
    calls.finish(4)
    assert calls.start() == []


@pytest.mark.parametrize("limit", [TWO, KeyLimit(rate=Rate(1, 60_000, burst=2))])
def test_an_override_that_raises_nothing_lets_no_more_tasks_start(calls, limit):
    calls.declare(per_key=limit, key="api", names=("export", "other"))
    calls.one(SetOverride("q", "export", limit, "acme"))
    calls.call(2, fair_key="acme")
    calls.call(2, "other", fair_key="acme")
    assert calls.start() == [1, 2]


def test_queues_that_share_a_key_are_offered_a_slot_oldest_first(calls):
    calls.one(SetLimit("api", ONE))
    calls.call(2, queue="r", limit_key="api")
    calls.call(limit_key="api")
    calls.call(queue="a", limit_key="api")
    (lease,) = calls.request("all", 5, queues=("r", "q", "a")).leases
    assert calls.apply(Ack([AckItem(lease.token)])).ready == ["r", "q", "a"]


def test_limit_keys_take_turns_under_an_override(calls):
    calls.one(SetOverride("q", "export", ONE))
    calls.call(10, fair_key="a", limit_key="export-a")
    (small,) = calls.call(fair_key="z", limit_key="export-z")
    calls.finish(*calls.start())
    assert small in calls.run_in_turn(2)


def test_an_overridden_task_does_not_starve_another_with_its_key(calls):
    calls.declare(ONE, key="api", names=("export", "other"))
    calls.one(SetOverride("q", "export", TWO))
    calls.call(10, fair_key="a")
    (other,) = calls.call(name="other", fair_key="z")
    calls.finish(*calls.start())
    assert other in calls.run_in_turn(2)


def test_deleting_a_queue_removes_its_overrides(calls):
    calls.one(SetOverride("q", "export", ONE))
    calls.one(DeleteQueue("q"))
    assert calls.call(2) == calls.start()


def test_a_queue_cannot_be_both_spread_and_overridden(calls):
    calls.one(SetOverride("q", "export", ONE))
    assert calls.one(SpreadQueue(SpreadSettings("q", 0))).code == "conflict"
    calls.one(SetOverride("q", "export", NO_LIMIT))
    assert calls.one(SpreadQueue(SpreadSettings("q", 0))).is_changed
    assert calls.one(SetOverride("q", "export", ONE)).code == "conflict"


@pytest.mark.parametrize(
    ("bound", "command"),
    [
        ("LIMITS_MAX", lambda name, limit: DeclareLimit(name, NO_LIMIT, limit, [])),
        ("OVERRIDES_MAX", lambda name, limit: SetOverride("q", "export", limit, name)),
        (
            "LIMITED_TASKS_MAX",
            lambda name, limit: DeclareLimit("k", limit, NO_LIMIT, [LimitedTask("q", name)]),
        ),
    ],
)
def test_at_a_bound_only_additions_are_rejected(calls, monkeypatch, bound, command):
    monkeypatch.setattr(limits, bound, 1)
    assert calls.one(command("first", ONE)).is_changed
    before = calls.hashes()
    assert calls.one(command("second", ONE)).code == "invalid_request"
    assert calls.hashes() == before
    assert calls.one(command("first", TWO)).is_changed


def test_weights_hold_behind_a_limit(calls):
    calls.one(SetQueue("q", QueueChanges(fair_weights={"b": 3})))
    calls.declare(ONE)
    calls.call(20, fair_key="a")
    calls.call(20, fair_key="b")
    calls.finish(*calls.start())
    assert Counter(number > 20 for number in calls.run_in_turn(20)) == {False: 5, True: 15}


@pytest.mark.parametrize("is_slot_free", [True, False], ids=["delegate", "parked"])
def test_steady_debounced_calls_keep_their_turn(calls, is_slot_free):
    calls.declare(ONE)
    calls.call(20, fair_key="a")
    calls.call(fair_key="z", debounce_key="d")
    for _ in range(3):
        (running,) = calls.start()
        if running > 20:
            return
        if is_slot_free:
            calls.finish(running)
        calls.call(fair_key="z", debounce_key="d")
        if not is_slot_free:
            calls.finish(running)
    pytest.fail("the debounced call has lost its turn")


def test_parking_a_backlog_hides_no_other_tenant_and_idles_no_slot():
    calls = Calls()
    calls.checks_invariants = False
    calls.declare(ONE)
    for tenant in range(30):
        calls.call(500, fair_key=f"tenant-{tenant}")
    (unlimited,) = calls.call(name="other", fair_key="tenant-10a")
    running, second = calls.start()
    assert second == unlimited
    for _ in range(5):
        calls.finish(running)
        (running,) = calls.start(1)
    assert calls.machine.queue("q").counts["ready"] > 10_000
    calls.machine.check_invariants()


def test_parked_calls_stay_packed_and_can_be_found_and_cancelled():
    calls = Calls()
    calls.call(900)
    calls.declare(ONE)
    assert calls.start() == [1]
    assert len(calls.machine._table.tasks.objects) == 1
    assert calls.machine.tasks_page(TaskFilter(states=["blocked"]), 0, 0).matched == 899
    calls.one(Cancel([task_id(2)]))
    calls.finish(1)
    assert calls.start() == [3]


def test_waiting_workers_are_offered_all_free_slots(calls):
    calls.declare(KeyLimit(3))
    calls.call(10)
    calls.finish(*calls.start())
    assert calls.machine.ready_count("q") == 3


def test_a_call_that_is_bound_by_name_is_not_prefetched_or_acked_late(calls):
    calls.declare(ONE)
    calls.call()
    calls.call(name="other")
    reply = calls.request("r", 2, lease_ms=600_000)
    calls.machine.add_worker_hints(reply, isolates=False)
    assert [lease.must_begin for lease in reply.leases] == [True, False]
    assert [calls.machine.ack_may_wait(lease.token) for lease in reply.leases] == [False, True]


def test_a_queue_reports_its_oldest_parked_task_and_largest_backlogs(calls):
    calls.declare(TWO, ONE)
    calls.call(3, fair_key="a")
    since_ms = calls.wall_at_ms
    calls.pass_wall_ms(5_000)
    calls.call(5, fair_key="b")
    calls.start()
    calls.call(fair_key="a")
    held = calls.machine.queue_limits("q")
    assert (held.parked, held.oldest_parked_at_ms) == (6, since_ms)
    assert held.backlogs == [Backlog("b", 0, 4), Backlog("a", 1, 2)]
    assert [(x.key, x.names, x.leased, x.parked) for x in held.limits] == [
        ("export", ["export"], 2, 6)
    ]


def test_tasks_that_an_older_version_parked_take_turns_after_the_upgrade(monkeypatch):
    use_entry_version(monkeypatch, Since.TENANT_LIMITS - 1)
    calls = ReloadedCalls()
    calls.one(SetLimit("export", KeyLimit(1, Rate(1, 1_000))))
    calls.call(9, fair_key="large", limit_key="export")
    (small,) = calls.call(fair_key="small", limit_key="export")
    assert calls.start() == [1]
    use_entry_version(monkeypatch, ENTRY_VERSION)
    calls.finish(1)
    started = []
    for _ in range(2):
        assert calls.start() == []
        calls.pass_wall_ms(1_000)
        started += calls.run_in_turn(1)
    assert started == [2, small]
