"""Endless streams of calls that compete for limits and workers, in simulated time."""

from collections import defaultdict, deque
from functools import partial
from heapq import heappop, heappush
from itertools import count, pairwise, product
from random import Random

from msgspec.structs import replace
from tests.support.state_machine.machines import START_AT_MS, task_id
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

HOUR_MS = 3_600_000
SLOTS = 30
FEATURES = (
    "override",
    "priorities",
    "second queue",
    "long calls",
    "weights",
    "prefetch",
    "queue limit",
    "sleeps",
    "backlogs",
    "new tenants",
)
NEW_TENANT = "new"
"""Each call of a stream with this fair key gets one that has never been used."""


def limit_of(kind, interval_ms):
    return KeyLimit(1) if "concurrency" in kind else KeyLimit(rate=Rate(1, interval_ms, 1))


class Contest(Play):
    """The streams, and a worker that starts each call as soon as it may.

    The tasks `f` and `g` can share the limit key `k`, and `f` can have an override. The stream
    "key" needs only the former, "override" needs only the latter, and "both" needs both.
    """

    def __init__(self, slots=SLOTS):
        super().__init__()
        self.slots, self.prefetch, self.order = slots, 0, sorted
        """`order` returns the order in which the worker tries some queues."""
        self.streams, self.started = {}, defaultdict(list)
        self._numbers, self._ends, self._prefetched = count(1), [], deque()
        self._labels, self._sleeps_ms = {}, {}

    def declare(self, total, per_tenant, key="k"):
        names = [LimitedTask(queue, name) for queue in "ab" for name in "fg" if key == "k"]
        self.apply(DeclareLimit(key, total, per_tenant, names))

    def stream(self, label, run_ms, *, queue="a", priority=5, sleep_ms=0, calls=3, **options):
        """Start a stream whose calls take `run_ms`, which may be a function.

        With `sleep_ms`, each call runs twice, and only the second run counts as its start.
        """
        defaults = {"name": "g" if label.startswith("key") else "f", "fair_key": "t"}
        if label.startswith("override"):
            defaults["limit_key"] = UNLIMITED_KEY
        duration = run_ms if callable(run_ms) else lambda: run_ms
        self.streams[label] = duration, queue, priority, sleep_ms, TaskOptions(**defaults | options)
        return [self._enqueue(label) for _ in range(calls)]

    def _enqueue(self, label):
        _, queue, priority, sleep_ms, options = self.streams[label]
        number = next(self._numbers)
        if options.fair_key == NEW_TENANT:
            options = replace(options, fair_key=f"{'az'[number % 2]}{number}")
        task = NewTask(task_id(number), b"", priority, options=options)
        self._labels[task.id], self._sleeps_ms[task.id] = label, sleep_ms
        self.apply(Enqueue(queue, [task]))
        return task.id

    def _start_all(self):
        while True:
            while self._prefetched and len(self._ends) < self.slots:
                self._start(self._prefetched.popleft())
            free = max(self.slots - len(self._ends), 0)
            prefetch = self.prefetch - len(self._prefetched)
            queues = self.order([x for x in self.machine.queues() if self.machine.ready_count(x)])
            if not (queues and free + prefetch):
                return
            request = str(next(self._numbers))
            command = WorkerLease(queues, free + prefetch, HOUR_MS, "w", request, prefetch, True)
            self._prefetched += self.one(command).leases
            if not free:
                return

    def _start(self, lease):
        label = self._labels[lease.task_id]
        heappush(self._ends, (self.wall_at_ms + self.streams[label][0](), lease.token, lease))
        if not self._sleeps_ms[lease.task_id]:
            self.started[label].append(self.wall_at_ms - START_AT_MS)
            self._enqueue(label)

    def _end(self, lease):
        if sleep_ms := self._sleeps_ms[lease.task_id]:
            self._sleeps_ms[lease.task_id] = 0
            self.apply(Suspend([SuspendItem(lease.token, "sleep", sleep_ms)]))
        else:
            self.ack(lease)

    def run(self, duration_ms):
        end_ms = self.wall_at_ms + duration_ms
        while self.wall_at_ms < end_ms:
            self._start_all()
            timer_ms = self.machine.next_wall_due_at_ms() or end_ms
            next_ms = min(self._ends[0][0] if self._ends else end_ms, timer_ms, end_ms)
            self.apply(wall_ms=max(next_ms - self.wall_at_ms, 0))
            if self._ends and self._ends[0][0] <= self.wall_at_ms:
                self._end(heappop(self._ends)[2])
        self.machine.check_invariants()

    def longest_gap_ms(self, label):
        times = [0, *self.started[label], self.wall_at_ms - START_AT_MS]
        return max(later - earlier for earlier, later in pairwise(times))

    def starving_streams(self, seconds):
        """Run until each stream has started another call, and return those that did not in time."""
        self.started.clear()
        for _ in range(seconds):
            self.run(1_000)
            if self.started.keys() == self.streams.keys():
                break
        return self.streams.keys() - self.started.keys()


def random_contest(seed, features):
    """Return streams of two tasks, two keys and three tenants under random limits.

    Features other than "override" and "long calls" do not change the limits that a seed draws.
    """
    rng, extra, contest = Random(seed), Random(f"features {seed}"), Contest()
    intervals_ms = [50, 110, 370, 1_000, *[3_030] * ("long calls" in features)]

    def limit(chance):
        concurrency = rng.choice([1, 1, 2]) if rng.random() < chance else None
        if rng.random() >= chance:
            return KeyLimit(concurrency)
        return KeyLimit(concurrency, Rate(1, rng.choice(intervals_ms), rng.choice([1, 1, 2])))

    for key in ("k", "k2"):
        limits = limit(0.45), limit(0.35)
        contest.declare(*((KeyLimit(1), NO_LIMIT) if set(limits) == {NO_LIMIT} else limits), key)
    if "override" in features:
        total, of_tenant = limit(0.6), limit(0.3)
        contest.apply(SetOverride("a", "f", KeyLimit(2) if total == NO_LIMIT else total))
        contest.apply(SetOverride("a", "f", of_tenant, "t"))
        if rng.random() < 0.3:
            contest.apply(SetOverride("a", "g", limit(0.5)))
    _set_queues_and_worker(contest, features, extra)
    calls = [*product("f", ["k", "k2", UNLIMITED_KEY], "tuv"), *product("g", ["k", "k2"], "tuv")]
    is_periodic = rng.random() < 0.5  # Equal durations can repeat an unlucky order for ever.
    for number, call in enumerate(chosen := rng.sample(calls, rng.randint(3, 8))):
        options = {}
        if "priorities" in features:
            options["priority"] = extra.choice([4, 5, 6])
            call = extra.choice([call, call, chosen[0]])  # The same call can have two priorities.
        if "second queue" in features:
            options["queue"] = extra.choice("aab")
        if "sleeps" in features:
            options["sleep_ms"] = extra.choice([0, 0, 1, 200])
        if "backlogs" in features:
            options["calls"] = extra.choice([1, 1, 8])
        options |= dict(zip(["name", "limit_key", "fair_key"], call, strict=True))
        if "new tenants" in features and extra.random() < 0.3:
            options["fair_key"] = NEW_TENANT
        mean_ms = rng.choice([10, *intervals_ms])
        run_ms = mean_ms if is_periodic else partial(rng.randint, 1, 2 * mean_ms)
        contest.stream(f"{number} {options}", run_ms, **options)
        contest.run(rng.randint(1, 99))
    return contest


def _set_queues_and_worker(contest, features, rng):
    changes = {"ageing_ms": rng.choice([100, 500])}
    if "weights" in features:
        changes["fair_weights"] = {rng.choice("tuv"): 3}
    if "queue limit" in features:
        changes |= rng.choice([{"concurrency": rng.choice([1, 2])}, {"rate": Rate(1, 70, 1)}])
    contest.apply(SetQueue("a", QueueChanges(**changes)))
    if "second queue" in features:
        contest.apply(SetQueue("b", QueueChanges(ageing_ms=changes["ageing_ms"])))
        # Between queues the first to ask wins, so a fixed order may starve one of them.
        contest.order = lambda queues: rng.sample(queues, len(queues))
    contest.prefetch = 2 * ("prefetch" in features)
