"""What users are promised about limits and order holds for every pair of features.

`order_ledger.py` has the promises. Each cell runs an overloaded queue with several seeds, which
choose between concurrency and rate limits, and between busy and idle workers.
"""

from itertools import combinations
from random import Random

import pytest
from tests.support.examples import examples
from tests.support.state_machine import order_ledger
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.order_ledger import BrokenPromise, Call, Ledger
from tests.support.state_machine.play import Play
from tests.support.state_machine.samples import seeds

from raftq.core.limiting.gates import Gate, Meter
from raftq.core.limiting.lanes import Lane, Lanes
from raftq.core.limiting.limiter import Limiter
from raftq.core.queues.fair_line import STEP
from raftq.protocol.commands import Ack, AckItem, Enqueue, SetLimit, SetQueue
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Rate, TaskOptions
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask, SetOverride
from raftq.protocol.versions import ENTRY_VERSION, Since

LIMITS = ("task limit", "tenant limit", "queue limit", "override", "tenant override")
FEATURES = ("priority", "ageing", "fair key", "weight", "order key", *LIMITS)
OTHER_TASKS = ("unlimited task", "shared key")
"""With these, there are also calls of `g`, which has no limit or has the limit key of `f`."""
STRICT_SEEDS = 4
SEEDS = range(examples(8))
TICKS = 70
TICK_MS = 100


class Service:
    """A queue with a noisy tenant, its workers, and the ledger that checks them."""

    def __init__(self, features, seed, version):
        self.rng = rng = Random(f"{features} {seed}")
        self.features, self.play = set(features), Play(version=version)
        self.slots = [100, 2, 100, 1][seed % 4]
        self.calls, self.running = [], []
        has_tenants = self.features & {"fair key", "weight", "tenant limit", "tenant override"}
        self.tenants = ["noisy", "steady", "small"] if has_tenants else [None]
        self.names = "fg" if self.features & {*OTHER_TASKS} else "f"
        self.limited_names = "fg" if "shared key" in features else "f"
        self.sends_key = version < Since.TENANT_LIMITS or rng.random() < 0.5
        weights = {rng.choice(["noisy", "steady"]): 4} if "weight" in features else {}
        ageing_ms = 500 if "ageing" in features else 0
        self.play.apply(SetQueue("a", QueueChanges(ageing_ms=ageing_ms, fair_weights=weights)))
        every_weight = dict.fromkeys(self.tenants, 1) | weights
        self.ledger = Ledger(self.play.wall_at_ms, ageing_ms, every_weight)
        has_override = self.features & {"override", "tenant override"}
        self.ledger.passes_turns = bool(has_override and "shared key" in features)
        self._set_limits(*[self._limit(feature) for feature in LIMITS])

    def _limit(self, feature):
        if feature not in self.features:
            return NO_LIMIT
        choice, interval_ms = self.rng.choice, 330 if "tenant" in feature else 130
        concurrency, rate = choice([1, 2, 3]), Rate(1, interval_ms, choice([1, 2]))
        return choice([KeyLimit(concurrency), KeyLimit(None, rate), KeyLimit(concurrency, rate)])

    def _set_limits(self, total, per_tenant, of_queue, override, of_noisy):
        play, ledger, names = self.play, self.ledger, self.limited_names
        play.apply(
            SetQueue("a", QueueChanges(concurrency=of_queue.concurrency, rate=of_queue.rate))
        )
        if play.version < Since.TENANT_LIMITS:
            play.apply(SetLimit("k", total))
        else:
            play.apply(
                DeclareLimit("k", total, per_tenant, [LimitedTask("a", name) for name in names]),
                SetOverride("a", "f", override),
                SetOverride("a", "f", of_noisy, "noisy"),
            )
        ledger.add_limit(of_queue, lambda call: True)
        ledger.add_limit(total, lambda call: call.name in names)
        ledger.add_limit(override, lambda call: call.name == "f")
        self._limit_tenant("noisy", "f", of_noisy)
        for tenant in self.tenants:
            own = of_noisy if tenant == "noisy" else NO_LIMIT
            limit = KeyLimit(
                None if own.concurrency else per_tenant.concurrency,
                None if own.rate else per_tenant.rate,
            )
            self._limit_tenant(tenant, names, limit)

    def _limit_tenant(self, tenant, names, limit):
        self.ledger.add_limit(
            limit, lambda call: call.tenant == tenant and call.name in names, is_for_one_tenant=True
        )

    def enqueue(self, tenant, count):
        tasks, choice = [], self.rng.choice
        for _ in range(count):
            priority = choice([4, 4, 6]) if self.features & {"priority", "ageing"} else 5
            order_key = choice([None, "o1", "o2"]) if "order key" in self.features else None
            call = Call(len(self.calls), choice(self.names), tenant, priority, order_key)
            self.calls.append(call)
            self.ledger.enqueue(call)
            key = "k" if self.sends_key and call.name in self.limited_names else None
            options = TaskOptions(
                name=call.name, fair_key=tenant, order_key=order_key, limit_key=key
            )
            tasks.append(NewTask(task_id(call.number), b"", priority, options=options))
        self.play.apply(Enqueue("a", tasks))

    def lease(self):
        """Lease as a node does: while tasks are reported as ready, and again when a timer fires."""
        play, machine = self.play, self.play.machine
        for _ in range(len(self.calls)):
            count = min(self.slots - len(self.running), machine.ready_count("a"))
            if not count:
                break
            was_reserved, leases = self._is_reserved(), play.lease("a", count=count)
            self.ledger.is_reserved = was_reserved or self._is_reserved()
            for lease in leases:
                self.running.append(lease)
                self.ledger.start(self.calls[int.from_bytes(lease.task_id)])
        self.ledger.is_reserved = self._is_reserved()
        if len(self.running) < self.slots:
            next_tick_ms = play.wall_at_ms + TICK_MS
            self.ledger.check_idle(min(machine.next_wall_due_at_ms() or 2**60, next_tick_ms) - 1)

    def _is_reserved(self):
        # Calls of another task can fill one of two limits, and so can aged ones of the same tenant.
        contested = {"ageing", "override", "tenant limit"}, {"ageing", "tenant override"}
        may_age = any(each <= self.features for each in contested)
        if "shared key" not in self.features and not may_age:
            return False  # No limit may then be kept idle, whatever the queue shows.
        shown = self.play.machine.queue_limits("a")
        return any(use.reserved_until_ms for use in [*shown.limits, *shown.overrides])

    def tick(self):
        self.play.apply(wall_ms=TICK_MS)
        self.ledger.now_ms = self.play.wall_at_ms
        for lease in [each for each in self.running if self.rng.random() < 0.6]:
            self.running.remove(lease)
            self.play.apply(Ack([AckItem(lease.token)]))
            self.ledger.finish(self.calls[int.from_bytes(lease.task_id)])
            if self.rng.random() < 0.5:
                self.lease()
        for tenant, chance in zip(self.tenants, [0.6, 0.5, 0.1], strict=False):
            if self.rng.random() < chance:
                self.enqueue(tenant, 1)
        self.lease()


def run(features, seed, version=ENTRY_VERSION):
    service = Service(features, seed, version)
    service.enqueue(service.tenants[0], 30)
    service.lease()
    for _ in range(TICKS):
        service.tick()
    assert len(service.ledger.started) >= TICKS // 5


def is_broken(promise, features, version=ENTRY_VERSION):
    for seed in range(12):
        try:
            run(features, seed, version)
        except BrokenPromise as error:
            if error.promise == promise:
                return True
    return False


@pytest.mark.parametrize("features", [*combinations(FEATURES, 2)], ids=" and ".join)
def test_promises_hold_for_a_pair_of_features(features, monkeypatch):
    for seed in SEEDS:
        if seed == STRICT_SEEDS:
            # A tenant can lose a turn whenever its parked tasks run out. Rarely, that adds up.
            monkeypatch.setattr(order_ledger, "LEAD_ROUNDS_MAX", 6)
        run(features, seed)


@pytest.mark.parametrize("seed", seeds(10, examples(60)))
def test_promises_hold_for_many_features_and_a_second_task(seed):
    rng = Random(seed)
    features = [*rng.sample(FEATURES, rng.randint(3, 7)), rng.choice(OTHER_TASKS)]
    if {"shared key", "tenant limit", "tenant override"} <= {*features}:
        features.remove("tenant override")  # The ledger cannot replace a limit for one of the two.
    run(features, seed)


@pytest.mark.parametrize(
    ("feature", "promise"), [("fair key", "shares"), ("weight", "shares"), ("ageing", "ageing")]
)
def test_ledger_finds_the_unfairness_of_entry_version_11(feature, promise):
    version = Since.TENANT_LIMITS - 1
    assert is_broken(promise, (feature, "task limit"), version)
    run((feature, "queue limit"), 0, version)


def _oldest_first(lane):
    return min(share.numbers.first() for share in lane.shares.values() if share.is_open)


def _newest_first(lane):
    return max(lane.shares[lane._heap[0][1]].numbers)


def _charge_only_the_tenant(lanes, lane, tenant, step):
    lane.charge(tenant, step)


MUTANTS = {
    "the oldest task goes first": (Lane, "first", _oldest_first, "shares", "fair key, task limit"),
    "the newest task goes first": (Lane, "first", _newest_first, "FIFO", "priority, task limit"),
    "weights are ignored": (Limiter, "_step", lambda *_: STEP, "shares", "weight, override"),
    "no token is taken": (Meter, "take_token", lambda *_: None, "limit", "tenant limit"),
    "a tenant has no override": (Gate, "override", lambda *_: None, "limit", "tenant override"),
    "no timer is reported": (Limiter, "next_ms", lambda _: None, "no idling", "task limit"),
    "timers do not fire": (Limiter, "advance", lambda _: None, "no idling", "tenant limit"),
    "lanes do not take turns": (
        Lanes,
        "charge",
        _charge_only_the_tenant,
        "no starvation",
        "shared key, task limit, override",
    ),
}
"""A method, its broken replacement, the promise that it breaks, and the features that show that."""


@pytest.mark.parametrize("name", MUTANTS)
def test_ledger_finds_a_broken_rule(name, monkeypatch):
    owner, method, replacement, promise, features = MUTANTS[name]
    monkeypatch.setattr(owner, method, replacement)
    assert is_broken(promise, features.split(", "))
