"""A worker process retires once at its limit, and only if the supervisor allows it."""

import logging
from unittest.mock import Mock

import pytest
from tests.unit.worker.observing import logged, manual_clock

from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision import recycling

MIB = 1 << 20


class RecycledWorker:
    """A worker that needs 100 MiB to start."""

    def __init__(self, monkeypatch, **limits):
        self.runs_total, self.size_mib, self.is_stopping = 0, 100, False
        self.retire, self.on_retired, self._on_activity = Mock(), Mock(), Mock()
        self._clock = manual_clock(monkeypatch, recycling)
        monkeypatch.setattr(recycling, "memory_bytes", lambda: self.size_mib * MIB)
        settings = WorkerSettings(target="jobs:app", **limits)
        self.recycling = recycling.Recycling(settings, self, self.on_retired)
        self.recycling.start()

    def run_task(self, size_mib=100, seconds=1):
        """Return how often the worker has retired after one more task."""
        self.runs_total += 1
        self.size_mib = size_mib
        self._clock.seconds += seconds
        self._on_activity()
        assert self.retire.call_count == self.on_retired.call_count
        return self.retire.call_count


def test_process_retires_once_at_its_task_limit(monkeypatch, caplog):
    caplog.set_level(logging.INFO, "raftq.worker")
    worker = RecycledWorker(monkeypatch, process_tasks_max=2)
    worker.recycling.allow()
    assert [worker.run_task() for _ in range(3)] == [0, 1, 1]
    assert logged(caplog, "worker_process_retires", "memory_mib") == [100]


@pytest.mark.parametrize(("limit_mib", "effective_mib"), [(111, 111), (109, 200)])
def test_memory_limit_applies_unless_it_is_close_to_the_size_at_startup(
    monkeypatch, caplog, limit_mib, effective_mib
):
    worker = RecycledWorker(monkeypatch, process_memory_max_bytes=limit_mib * MIB)
    worker.recycling.allow()
    assert [worker.run_task(effective_mib), worker.run_task(effective_mib + 1)] == [0, 1]
    assert ("memory_limit_too_low" in caplog.messages) == (limit_mib != effective_mib)


def test_memory_is_not_measured_for_every_short_task(monkeypatch):
    worker = RecycledWorker(monkeypatch, process_memory_max_bytes=200 * MIB)
    worker.recycling.allow()
    assert [worker.run_task(), worker.run_task(300, 0.001), worker.run_task(300)] == [0, 0, 1]


def test_process_over_its_limit_warns_once_and_continues_until_it_may_retire(monkeypatch, caplog):
    worker = RecycledWorker(monkeypatch, process_tasks_max=1)
    assert [worker.run_task(), worker.run_task()] == [0, 0]
    assert caplog.messages == ["worker_process_over_limit"]
    worker.recycling.allow()
    assert worker.recycling.has_retired


def test_unused_or_stopping_process_does_not_retire(monkeypatch):
    worker = RecycledWorker(monkeypatch, process_memory_max_bytes=200 * MIB)
    worker.size_mib = 300
    worker.recycling.allow()
    worker.is_stopping = True
    assert worker.run_task(300) == 0
