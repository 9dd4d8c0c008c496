"""The list of live workers."""

from tests.support.state_machine.machines import Driver

from raftq.protocol import limits
from raftq.protocol.calls import AnnounceWorker
from raftq.server.presence.workers import Workers


def test_a_silent_worker_is_listed_only_as_long_as_it_holds_leases():
    driver, now_ms = Driver(), 0
    workers = Workers(lambda: now_ms)

    def listed():
        statuses = workers.statuses(driver.machine.held_tasks(), None)
        return {each.worker: (each.silent_ms, each.leased) for each in statuses}

    for name in ("alive", "gone", "w"):
        workers.announce(AnnounceWorker(name))
    driver.enqueue(1)
    driver.lease()
    now_ms = limits.WORKER_LISTED_MS
    workers.announce(AnnounceWorker("alive"))
    assert listed() == {"alive": (0, 0), "gone": (now_ms, 0), "w": (now_ms, 1)}
    now_ms += 1
    assert listed() == {"alive": (1, 0), "w": (None, 1)}
    driver.ack(1)
    assert listed() == {"alive": (1, 0)}


def test_the_list_is_bounded_and_resumes_after_a_name(monkeypatch):
    monkeypatch.setattr(limits, "WORKERS_LISTED_MAX", 3)
    workers = Workers(lambda: 0)
    for name in "dcba":
        workers.announce(AnnounceWorker(name))
    assert [each.worker for each in workers.statuses({}, "a")] == ["b", "c"]
