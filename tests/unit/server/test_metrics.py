"""The metrics of requests and of the replica."""

from uuid import UUID

import pytest
from tests.support.asyncs import asynchronous
from tests.support.fakes.fake_replica import FakeReplica

from raftq.protocol.commands import (
    Cancel,
    Enqueue,
    Fail,
    FailItem,
    Lease,
    SetQueue,
    Suspend,
    SuspendItem,
)
from raftq.protocol.options import NewTask, QueueChanges, Rate
from raftq.server.monitoring import metrics as metrics_module
from raftq.server.monitoring.metrics import Metrics


def samples(metrics: Metrics) -> dict[str, float]:
    """Return every sample of the page by its name with labels."""
    lines = [line for line in metrics.page().decode().splitlines() if not line.startswith("#")]
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines)}


def task(number: int) -> NewTask:
    return NewTask(UUID(int=number).bytes, b"payload")


@asynchronous
async def test_calls_are_counted_by_method_and_outcome_and_timed() -> None:
    metrics = Metrics(FakeReplica(), "1.2.3")
    metrics.count_call("enqueue", "ok", 0.004)
    metrics.count_call("enqueue", "ok", 0.3)
    metrics.count_call("enqueue", "queue_full", 0.001)
    found = samples(metrics)
    assert found['raftq_requests_total{code="ok",op="enqueue"}'] == 2
    assert found['raftq_requests_total{code="queue_full",op="enqueue"}'] == 1
    assert found['raftq_request_duration_seconds_count{op="enqueue"}'] == 3
    assert found['raftq_request_duration_seconds_bucket{le="0.005",op="enqueue"}'] == 2
    assert found['raftq_build_info{version="1.2.3"}'] == 1
    assert not any(name.startswith("raftq_group_info") for name in found)


@asynchronous
async def test_monotonic_values_are_prometheus_counters() -> None:
    metrics = Metrics(FakeReplica(), "1")
    metrics.add_counter("raftq_lost", "Lost since the start.", lambda: 3)
    assert b"# TYPE raftq_lost_total counter\nraftq_lost_total 3.0\n" in metrics.page()


@asynchronous
async def test_the_replica_is_read_at_each_scrape() -> None:
    replica = FakeReplica()
    metrics = Metrics(replica, "1")
    assert samples(metrics)["raftq_tasks_live"] == 0
    replica.apply([Enqueue("q", [task(1), task(2)])])
    found = samples(metrics)
    assert found["raftq_tasks_live"] == 2
    assert found["raftq_payload_bytes_live"] == 14
    assert found["raftq_raft_is_leader"] == found["raftq_raft_has_quorum"] == 1
    assert found["raftq_raft_term"] == found["raftq_raft_applied_index"] == 1
    assert found["raftq_ready"] == 1
    replica.not_ready_reason = "no leader"
    assert samples(metrics)["raftq_ready"] == 0


@asynchronous
async def test_queue_gauges_are_shown_by_the_leader_only() -> None:
    replica = FakeReplica()
    metrics = Metrics(replica, "1")
    replica.apply([Enqueue("mail", [task(1)])])
    assert samples(metrics)['raftq_queue_tasks{queue="mail",state="ready"}'] == 1
    replica.lead(False)
    assert not [name for name in samples(metrics) if name.startswith("raftq_queue_tasks")]


@asynchronous
async def test_the_number_of_queues_on_the_page_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_module, "_QUEUES_SHOWN_MAX", 3)
    replica = FakeReplica()
    replica.apply([Enqueue(f"q{number}", [task(number)]) for number in range(1, 9)])
    names = [name for name in samples(Metrics(replica, "1")) if 'state="ready"' in name]
    assert len(names) == 3


@asynchronous
async def test_a_further_gauge_is_read_at_each_scrape() -> None:
    metrics = Metrics(FakeReplica(), "1")
    values = [1.0]
    metrics.add_gauge("raftq_extra", "Something.", lambda: values[-1])
    assert samples(metrics)["raftq_extra"] == 1
    values.append(2.0)
    assert samples(metrics)["raftq_extra"] == 2


def lease(request_id, count=1):
    return Lease(["q"], count, 60_000, "w", request_id)


@pytest.mark.parametrize(
    ("settings", "afterwards", "minutes"),
    [
        pytest.param({}, [], 10, id="hanging"),
        pytest.param({"concurrency": 3}, [], 10, id="below the limit"),
        pytest.param({"concurrency": 2}, [], 10, id="at the limit"),
        pytest.param({"rate": Rate(1, 3_600_000, 2)}, [], 0, id="rate"),
        pytest.param(
            {"concurrency": 2}, [SetQueue("q", QueueChanges(paused=True))], 0, id="paused"
        ),
        pytest.param({}, [Suspend([SuspendItem(1, "nap", 9_000)]), lease("b")], 0, id="suspending"),
        pytest.param({}, [Fail([FailItem(1, "no")]), lease("b")], 0, id="failing"),
        pytest.param({}, [Fail([FailItem(1, "no"), FailItem(2, "no")])], 0, id="no worker"),
        pytest.param({}, [Cancel([task(2).id, task(3).id]), Enqueue("q", [task(4)])], 0, id="new"),
    ],
)
@asynchronous
async def test_a_queue_is_stalled_only_if_its_workers_hold_it_up(settings, afterwards, minutes):
    replica = FakeReplica()
    tasks = Enqueue("q", [task(number) for number in range(4)])
    replica.apply([SetQueue("q", QueueChanges(**settings)), tasks, lease("a", 2)])
    replica.wall_ms += 600_000
    replica.apply(afterwards)
    page = await Metrics(replica, "1").scrape()  # Like a new leader, it has observed nothing.
    seconds = page.split(b'raftq_queue_stalled_seconds{queue="q"}')[1].split()[0]
    assert round(float(seconds) / 60) == minutes
