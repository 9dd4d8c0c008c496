"""A task that the failure of a parent released waits again when that parent comes back."""

import pytest
from tests.support.state_machine.machines import LEASE_MS, task_id, use_entry_version
from tests.support.state_machine.reloading import Cluster

from raftq.protocol import limits
from raftq.protocol.commands import (
    Confirm,
    SetLimit,
    Signal,
    Suspend,
    SuspendItem,
    Sweep,
    WorkerLease,
)
from raftq.protocol.fields import OnParentFailure, SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.options import KeyLimit, TaskFilter

CLEANUP = 9


@pytest.fixture
def cluster():
    return Cluster()


def add_cleanup(cluster, after=(1,), number=CLEANUP, **options):
    cluster.add(number, "cleanup", after=after, on_parent_failure=OnParentFailure.RUN, **options)


def release_cleanup(cluster, **options):
    cluster.add(1)
    add_cleanup(cluster, **options)
    cluster.kill()


def retry(cluster, number=1):
    cluster.one(RetryTask(task_id(number)))


def check_that_cleanup_runs_only_after_its_parent(cluster):
    assert cluster.take("cleanup") is None
    assert cluster.states(CLEANUP) == "blocked"
    assert [each.rule for each in cluster.machine.why(task_id(CLEANUP)).reasons] == ["parents"]
    cluster.succeed()
    cluster.pass_wall_ms(limits.DAY_MS)
    assert cluster.succeed("cleanup") == b"call 9"


@pytest.mark.parametrize("is_late", [False, True], ids=["enqueued before", "enqueued after"])
@pytest.mark.parametrize("parent", [1, 2], ids=["dead parent", "cancelled parent"])
@pytest.mark.parametrize("delay_ms", [0, 1_000], ids=["ready", "scheduled"])
def test_a_released_task_waits_again(cluster, is_late, parent, delay_ms):
    cluster.add(1), cluster.add(2, after=[1])
    if not is_late:
        add_cleanup(cluster, [parent], delay_ms=delay_ms)
    cluster.kill()
    if is_late:
        add_cleanup(cluster, [parent], delay_ms=delay_ms)
    assert cluster.states(CLEANUP) == ("scheduled" if delay_ms else "ready")
    retry(cluster)
    if parent == 2:
        cluster.succeed()
    check_that_cleanup_runs_only_after_its_parent(cluster)


def test_a_parent_that_dies_again_releases_the_task_again(cluster):
    release_cleanup(cluster)
    retry(cluster)
    cluster.kill()
    assert cluster.succeed("cleanup") == b"call 9"
    retry(cluster)
    assert cluster.states(1, CLEANUP) == "ready done"


def test_a_task_waits_for_a_retried_parent_that_had_stopped_blocking_it(cluster):
    cluster.add(1), cluster.add(2), add_cleanup(cluster, [1, 2])
    cluster.kill()
    retry(cluster)
    assert cluster.succeed() == b"call 2"
    check_that_cleanup_runs_only_after_its_parent(cluster)


def test_a_parked_task_waits_again(cluster):
    cluster.one(SetLimit("api", KeyLimit(concurrency=1)))
    cluster.add(5, "other", limit_key="api")
    holder = cluster.take("other")
    release_cleanup(cluster, limit_key="api")
    assert cluster.take("cleanup") is None
    retry(cluster)
    cluster.ack(holder.token)
    check_that_cleanup_runs_only_after_its_parent(cluster)


@pytest.mark.parametrize("is_leased", [False, True])
def test_a_task_that_waits_again_passes_its_order_key_to_its_parent(cluster, is_leased):
    cluster.add(1, order_key="k")
    add_cleanup(cluster, order_key="k"), add_cleanup(cluster, number=10, order_key="k")
    cluster.kill()
    lease = cluster.take("cleanup") if is_leased else None
    retry(cluster)
    if lease:
        assert cluster.states(1) == "blocked"
        cluster.requeue(lease.token)
    check_that_cleanup_runs_only_after_its_parent(cluster)
    assert cluster.succeed("cleanup") == b"call 10"


def test_a_running_attempt_may_finish(cluster):
    release_cleanup(cluster)
    lease = cluster.take("cleanup")
    retry(cluster)
    assert cluster.ack(lease.token).state == "done"


@pytest.mark.parametrize("end", ["fail", "requeue", "crash"])
def test_the_attempt_after_a_running_one_waits(cluster, end):
    release_cleanup(cluster)
    lease = cluster.take("cleanup")
    retry(cluster)
    if end == "crash":
        cluster.pass_lease_ms(LEASE_MS)
    else:
        assert getattr(cluster, end)(lease.token).state == "blocked"
    check_that_cleanup_runs_only_after_its_parent(cluster)


@pytest.mark.parametrize("is_retried_first", [False, True])
def test_a_suspended_task_receives_its_signal_and_then_waits(cluster, is_retried_first):
    release_cleanup(cluster)
    lease = cluster.take("cleanup")
    if is_retried_first:
        retry(cluster)
    cluster.one(Suspend([SuspendItem(lease.token, "approval", signals=["yes"])]))
    if not is_retried_first:
        retry(cluster)
    assert cluster.states(CLEANUP) == "scheduled"
    cluster.one(Signal(task_id(CLEANUP), "yes", b"1"))
    assert cluster.recorded(CLEANUP) == [("approval", "signal", b"1")]
    check_that_cleanup_runs_only_after_its_parent(cluster)


@pytest.mark.parametrize("order", [(1, CLEANUP), (CLEANUP, 1), None], ids=str)
def test_a_dead_task_that_is_retried_with_its_parent_waits(cluster, order):
    release_cleanup(cluster)
    cluster.kill("cleanup")
    if order is None:
        cluster.one(Sweep(SweepAction.REDRIVE, TaskFilter()))
    for number in order or ():
        retry(cluster, number)
    check_that_cleanup_runs_only_after_its_parent(cluster)


@pytest.mark.parametrize("is_being_checked", [False, True])
def test_a_prepared_task_waits_after_its_confirmation(cluster, is_being_checked):
    release_cleanup(cluster, confirm_within_ms=10, check_queue="checks")
    cluster.pass_wall_ms(10 * is_being_checked)
    retry(cluster)
    assert cluster.states(CLEANUP) == ("ready" if is_being_checked else "blocked")
    cluster.one(Confirm([task_id(CLEANUP)]))
    check_that_cleanup_runs_only_after_its_parent(cluster)


def test_a_task_that_waits_again_still_expires(cluster):
    release_cleanup(cluster, expires_after_ms=1_000)
    retry(cluster)
    cluster.pass_wall_ms(1_000)
    assert cluster.states(CLEANUP) == "expired"


def test_a_task_is_not_prefetched_while_its_parent_can_be_retried(cluster):
    release_cleanup(cluster)
    assert not cluster.one(WorkerLease(["cleanup"], 1, LEASE_MS, "w", "first", 1)).leases
    cluster.one(Sweep(SweepAction.DISCARD, TaskFilter()))
    assert cluster.one(WorkerLease(["cleanup"], 1, LEASE_MS, "w", "second", 1)).leases


def test_no_lease_is_granted_while_the_retry_is_on_its_way_to_the_task(cluster, monkeypatch):
    cluster.add(1)
    for number in range(2, 7):
        cluster.add(number, after=[number - 1])
    add_cleanup(cluster, [6])
    cluster.kill()
    monkeypatch.setattr(limits, "CHILDREN_PER_ENTRY_MAX", 1)
    retry(cluster)
    while cluster.states(CLEANUP) == "ready":
        assert cluster.take("cleanup") is None
    assert cluster.states(6, CLEANUP) == "blocked blocked"


@pytest.mark.parametrize("retry_version", [7, 8])
def test_a_task_that_version_7_released_waits_from_version_8_on(monkeypatch, retry_version):
    use_entry_version(monkeypatch, 7)
    cluster = Cluster()
    release_cleanup(cluster)
    use_entry_version(monkeypatch, retry_version)
    retry(cluster)
    assert cluster.states(CLEANUP) == ("ready" if retry_version == 7 else "blocked")
    use_entry_version(monkeypatch, 8)
    check_that_cleanup_runs_only_after_its_parent(cluster)
