"""Generates entries in which tasks often wait for limits: for several at once, and in many lanes.

Hypothesis draws too few commands for a backlog to form, so these come from a seed.
"""

from random import Random

from tests.support.state_machine.machines import task_id

from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    ChosenLease,
    Edit,
    Enqueue,
    Fail,
    FailItem,
    FreeSlots,
    Requeue,
    RequeueItem,
    SetLimit,
    SetQueue,
    SetSchedule,
    Suspend,
    SuspendItem,
    Sweep,
    WorkerLease,
)
from raftq.protocol.fields import SweepAction
from raftq.protocol.options import (
    KeyLimit,
    NewTask,
    QueueChanges,
    Rate,
    Schedule,
    TaskFilter,
    TaskOptions,
)
from raftq.protocol.task_limits import (
    UNLIMITED_KEY,
    DeclareLimit,
    LimitedTask,
    SetOverride,
    WithdrawLimit,
)

_RATES = [Rate(1, 1_000, 1), Rate(2, 700, 2), Rate(3, 1_000, 1)]


class TenantLog:
    """Draws commands. Each seed uses some of the queues, keys and tenants."""

    def __init__(self, seed):
        self._rng = rng = Random(seed)
        self._queues = rng.choice(["a", "a", "aab"])
        self._priorities = rng.choice([[5], [5], [4, 5, 5]])
        self._tenants = rng.choice([[None], ["f1", "f2"], [None, "f1", "f2", "f3"]])
        self._keys = rng.choice([[None], ["l1"], [None, None, None, "l1", "l2", UNLIMITED_KEY]])
        self._rates = rng.choice([[None], [None, None, *_RATES]])
        self._calls = 0

    def released_commands(self, scene):
        """Return commands that an entry of version 11 can have, with a limit for each key."""
        totals = [SetLimit(key, KeyLimit(1, self._rng.choice(self._rates))) for key in ("l1", "l2")]
        newer = DeclareLimit | WithdrawLimit | SetOverride | FreeSlots
        keyless = Schedule("a", b"", every_ms=1_000, options=TaskOptions(name="f"))
        older = [each for each in self.commands(scene) if not isinstance(each, newer)]
        return [*totals, SetSchedule(f"often-{len(self._keys)}", keyless, 0), *older]

    def first_commands(self):
        return [self._declaration(), self._override(), self._settings()]

    def commands(self, scene):
        weights = {
            self._enqueue: 8,
            self._lease: 10,
            self._settlement: 10,
            self._control: 2,
            self._declaration: 1,
            self._override: 1.5,
            self._other_change: 1,
            self._settings: 0.5,
        }
        drawn = [draw() for draw in self._rng.choices([*weights], [*weights.values()], k=3)]
        return [x if isinstance(x, Enqueue) else scene.command(x) for x in drawn]

    def step_ms(self):
        return self._rng.choice([0, 0, 0, 1, 150, 400, 1_000])

    def _limit(self):
        return KeyLimit(self._rng.choice([None, 1, 1, 2, 3]), self._rng.choice(self._rates))

    def _names(self):
        names = [LimitedTask(queue, name) for queue in sorted({*self._queues}) for name in "fg"]
        return self._rng.sample(names, self._rng.randint(1, len(names)))

    def _declaration(self):
        key = self._rng.choice(["l1", "l1", "l2"])
        return DeclareLimit(key, self._limit(), self._limit(), self._names())

    def _override(self):
        choice = self._rng.choice
        limit = choice([KeyLimit(), self._limit()])
        return SetOverride(choice(self._queues), choice("ffg"), limit, choice([None, "f1"]))

    def _other_change(self):
        choice = self._rng.choice
        total = SetLimit(choice(["l1", "l2"]), choice([KeyLimit(), self._limit()]))
        return choice([total, total, WithdrawLimit(self._names())])

    def _settings(self):
        choice = self._rng.choice
        changes = QueueChanges(
            concurrency=choice([None, None, 3]),
            rate=choice([None, None, choice(self._rates)]),
            ageing_ms=choice([0, 200, 60_000]),
            fair_weights=choice([{}, {"f1": 3}, {"f1": 2, "f2": 3}]),
        )
        return SetQueue(choice(self._queues), changes)

    def _enqueue(self):
        tasks = [self._task() for _ in range(self._rng.randint(1, 3))]
        return Enqueue(self._rng.choice(self._queues), tasks)

    def _task(self):
        choice = self._rng.choice
        rare = [{"debounce_key": choice("de")}, {"order_key": "o"}, {"expires_after_ms": 900}]
        options = TaskOptions(
            name=choice("ffg"),
            fair_key=choice(self._tenants),
            limit_key=choice(self._keys),
            **choice([{}, {}, {}, {}, {}, *rare]),
        )
        self._calls += 1
        return NewTask(task_id(100 + self._calls), b"", choice(self._priorities), options=options)

    def _lease(self):
        rng, self._calls = self._rng, self._calls + 1
        count, prefetch = rng.choice([1, 1, 2, 5]), rng.choice([0, 0, 0, 1])
        queues = rng.sample("ab", 2)
        lease = WorkerLease(queues, count, 2_500, "w", str(self._calls), prefetch, True)
        if rng.random() < 0.1:
            lease = WorkerLease(["a"], count, 2_500, "w", str(self._calls), 0, True)
            return ChosenLease(lease, rng.sample(range(1, 100), 50))
        return lease

    def _settlement(self):
        token = self._rng.randint(1, 7)
        sleep = Suspend([SuspendItem(token, f"sleep {self._calls}", 300)])
        others = [Fail([FailItem(token, "x", 100)]), Requeue([RequeueItem(token)])]
        return self._rng.choice(
            [*[Ack([AckItem(token)])] * 6, sleep, sleep, *others, FreeSlots([token])]
        )

    def _control(self):
        rng = self._rng
        known, after = task_id(rng.randrange(7)), rng.randrange(40)
        move = Sweep(SweepAction.MOVE, TaskFilter(), after, tasks_max=2, to_queue=rng.choice("ab"))
        edits = [Edit(known, priority=rng.choice([4, 5])), Edit(known, delay_ms=300)]
        return rng.choice([Cancel([known]), move, *edits])


class ContestedLog(TenantLog):
    """Keeps tight limits on a shared key and on an override, so that tasks reserve capacity."""

    def __init__(self, seed):
        super().__init__(seed)
        self._keys = [None, None, None, UNLIMITED_KEY, *self._rng.choice([[], ["l2"]])]
        self._tenants = self._rng.choice([["f1"], ["f1", "f1", "f2"]])

    def first_commands(self):
        names = [LimitedTask(queue, name) for queue in "ab" for name in "fg"]
        choice, tight = self._rng.choice, self._limit
        limits = choice([(tight(), KeyLimit()), (KeyLimit(), tight()), (tight(), tight())])
        override = SetOverride("a", "f", tight(), choice([None, None, "f1"]))
        backlog = [self._enqueue() for _ in range(8)]
        return [DeclareLimit("l1", *limits, names), override, self._settings(), *backlog]

    def commands(self, scene):
        if self._rng.random() < 0.2:
            return super().commands(scene)
        if self._rng.random() < 0.1:
            pause, resume = (SetQueue("a", QueueChanges(paused=x)) for x in (True, False))
            return [pause, scene.command(self._settlement()), scene.command(self._lease()), resume]
        return [self._enqueue(), scene.command(self._settlement()), scene.command(self._lease())]

    def _limit(self):
        rate = self._rng.choice(self._rates)
        return KeyLimit(self._rng.choice([1, 1, 2, *[None] * 3 * bool(rate)]), rate)
