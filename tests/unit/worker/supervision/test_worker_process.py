"""A worker process that the system cannot start leaks no resources."""

import subprocess
import warnings

import pytest

from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision.worker_process import WorkerProcess


@pytest.mark.filterwarnings("always::ResourceWarning")
def test_a_process_that_cannot_be_started_leaves_nothing_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail_to_start(*_: object, **__: object) -> None:
        raise BlockingIOError("no more processes")

    monkeypatch.setattr(subprocess, "Popen", fail_to_start)
    process = WorkerProcess(1, WorkerSettings(target="module:app"), lambda: None)
    with warnings.catch_warnings(record=True) as left_open:
        with pytest.raises(OSError, match="no more"):
            process.start()
        assert not process.is_running
    assert [str(each.message) for each in left_open] == []
