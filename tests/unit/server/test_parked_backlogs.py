"""The metrics of the tasks that wait for a limit, and the note about a backlog that grows."""

from itertools import count
from random import Random
from uuid import UUID

import pytest
from tests.support.fakes.fake_replica import FakeReplica
from tests.unit.server.test_metrics import samples

from raftq.protocol.commands import Cancel, Enqueue, Lease, SetLimit, SetQueue
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, TaskOptions
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask, SetOverride
from raftq.server.monitoring.growing_backlogs import GrowingBacklogs
from raftq.server.monitoring.metrics import Metrics

ONE = KeyLimit(concurrency=1)


class LimitedQueue:
    """The queue `q`, whose task `export` has the limit key `crm`."""

    def __init__(self, limit=ONE, per_fair_key=NO_LIMIT):
        self.replica = FakeReplica()
        self.backlogs = GrowingBacklogs(self.replica)
        self._numbers, self._ids = count(1), {}
        self.declare("crm", "export", limit, per_fair_key)

    def declare(self, key, name, limit=ONE, per_fair_key=NO_LIMIT):
        self.replica.apply([DeclareLimit(key, limit, per_fair_key, [LimitedTask("q", name)])])

    def enqueue(self, size, name="export", fair_key=None):
        ids = [UUID(int=next(self._numbers)).bytes for _ in range(size)]
        self._ids.setdefault(name, []).extend(ids)
        options = TaskOptions(name=name, fair_key=fair_key)
        for start in range(0, size, 1_000):
            tasks = [
                NewTask(task_id, b"", options=options) for task_id in ids[start : start + 1_000]
            ]
            self.replica.apply([Enqueue("q", tasks)])

    def lease(self, count=100):
        self.replica.apply([Lease(["q"], count, 60_000, "w", str(next(self._numbers)))])

    def change(self, size, name="export"):
        """Enqueue tasks and park them, or cancel the newest ones if `size` is negative."""
        if size < 0:
            self.replica.apply([Cancel([self._ids[name].pop() for _ in range(-size)])])
        self.enqueue(max(size, 0), name)
        self.lease()

    def sample(self):
        self.replica.wall_ms += 10_000
        self.backlogs.sample()
        return list(self.backlogs.notes())

    def run(self, changes):
        """Apply one change every ten seconds, and return the notes after each."""
        return [self.change(size) or self.sample() for size in changes]

    def gauge(self, name):
        return samples(Metrics(self.replica, "1"))[f'raftq_queue_{name}{{queue="q"}}']


def test_parked_tasks_have_their_own_count_and_age():
    queue = LimitedQueue()
    queue.enqueue(30)
    assert queue.gauge("parked_tasks") == queue.gauge("oldest_parked_age_seconds") == 0
    queue.lease()
    queue.replica.wall_ms += 600_000
    queue.change(10)
    assert queue.gauge("parked_tasks") == 39
    assert round(queue.gauge("oldest_parked_age_seconds")) == 600
    assert queue.gauge("oldest_ready_age_seconds") == queue.gauge("stalled_seconds") == 0


def test_metrics_have_no_label_for_a_fair_key():
    queue = LimitedQueue(NO_LIMIT, ONE)
    queue.enqueue(5, fair_key="acme")
    queue.lease()
    assert queue.gauge("parked_tasks") == 4
    assert b"acme" not in Metrics(queue.replica, "1").page()


def test_demand_includes_only_the_parked_tasks_that_their_limit_admits():
    queue = LimitedQueue()
    queue.change(100)
    assert queue.gauge("demand") == 1
    queue.replica.apply([SetLimit("crm", KeyLimit(concurrency=40))])
    assert queue.gauge("demand") == 40
    queue.replica.apply([SetQueue("q", QueueChanges(concurrency=1))])
    assert queue.gauge("demand") == 40
    queue.replica.apply([SetQueue("q", QueueChanges(paused=True))])
    assert queue.gauge("demand") == 1


def test_demand_includes_the_free_slots_of_every_fair_key():
    queue = LimitedQueue(NO_LIMIT, ONE)
    for tenant in "abcde":
        queue.enqueue(10, fair_key=tenant)
    queue.lease()
    assert queue.gauge("demand") == 5
    queue.declare("crm", "export", NO_LIMIT, KeyLimit(concurrency=3))
    assert queue.gauge("demand") == 15


def test_growing_backlog_gets_a_note_after_four_minutes():
    notes = LimitedQueue().run([5] * 24)
    assert not any(notes[:-1])
    (note,) = notes[-1]
    assert (note.code, note.subject, note.queue) == ("growing_backlog", "q", "q")
    assert "'crm'" in note.text and "119" in note.text
    assert "raftq queue show q" in note.advice and "raise" in note.advice


def test_backlog_that_grows_in_batches_gets_a_note():
    assert LimitedQueue().run(([150] + [-3] * 29) * 6)[-1]


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param([500] + [0] * 130, id="steady"),
        pytest.param([500] + [-3] * 130, id="shrinking"),
        pytest.param([0] * 125 + [900] + [-1] * 130, id="one burst"),
        pytest.param([0] * 123 + [100] * 9 + [0] * 130, id="one slow burst"),
        pytest.param([200] + ([145] + [-5] * 29) * 6, id="batches that are worked off"),
        pytest.param([1, 0, 0, 0, 0, 0] * 10, id="negligible"),
    ],
)
def test_backlog_that_does_not_keep_growing_gets_no_note(changes):
    assert not any(LimitedQueue().run(changes))


def test_noise_around_a_steady_backlog_gets_no_note():
    random = Random(1)
    sizes = [0, *(random.randrange(200, 400) for _ in range(600))]
    assert not any(LimitedQueue().run(map(int.__sub__, sizes[1:], sizes, strict=False)))


def test_burst_that_is_parked_slowly_gets_no_note():
    queue = LimitedQueue()
    queue.change(2)
    for _ in range(30):  # A busy worker parks the limited tasks only up to the next other one.
        queue.enqueue(20)
        queue.enqueue(1, "other")
    for step in range(30):
        queue.lease(1)
        assert queue.gauge("parked_tasks") == 21 + 20 * step and not queue.sample()


def test_note_ends_when_the_backlog_stops_growing():
    queue = LimitedQueue()
    assert queue.run([5] * 30)[-1]
    assert not queue.run([0] * 6)[-1]


def test_note_names_the_limit_whose_backlog_grows_and_not_the_largest():
    queue = LimitedQueue()
    queue.replica.apply([SetOverride("q", "sync", ONE)])
    queue.change(900)
    for _ in range(24):
        queue.change(-10)
        queue.change(5, "sync")
        notes = queue.sample()
    (note,) = notes
    assert "'sync'" in note.text and "crm" not in note.text


def test_note_does_not_recommend_raising_a_limit_that_the_workers_do_not_reach():
    queue = LimitedQueue()
    queue.change(50)
    queue.replica.apply([SetLimit("crm", KeyLimit(concurrency=500))])
    for step in range(24):
        for tenant in range(10):
            queue.enqueue(1, fair_key=f"{step}-{tenant}")
        queue.lease(2)
        notes = queue.sample()
    (note,) = notes
    assert "workers" in note.advice and "raise" not in note.advice


def test_node_that_is_catching_up_takes_no_samples():
    queue = LimitedQueue()
    queue.replica.not_ready_reason = "it is catching up"
    assert not any(queue.run([5] * 30))
