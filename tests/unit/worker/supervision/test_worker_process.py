"""A worker process that fails to start or hangs does not harm its supervisor."""

import signal
import subprocess
import warnings

import pytest
from tests.support.asyncs import asynchronous, until

from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision import link
from raftq.worker.supervision.releases import Release
from raftq.worker.supervision.worker_process import WorkerProcess

SLEEPER = Release(["sh", "-c", "exec sleep 60"], None, {}, [])


@pytest.mark.filterwarnings("always::ResourceWarning")
def test_a_process_that_cannot_be_started_leaves_nothing_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail_to_start(*_: object, **__: object) -> None:
        raise BlockingIOError("no more processes")

    monkeypatch.setattr(subprocess, "Popen", fail_to_start)
    process = WorkerProcess(1, WorkerSettings(target="module:app"), on_loaded=lambda: None)
    with warnings.catch_warnings(record=True) as left_open:
        with pytest.raises(OSError, match="no more"):
            process.start(SLEEPER)
        assert not process.is_running
    assert [str(each.message) for each in left_open] == []


@asynchronous
async def test_a_process_that_reads_no_commands_does_not_block_the_supervisor():
    process = WorkerProcess(1, WorkerSettings(target="module:app"), on_loaded=lambda: None)
    process.start(SLEEPER)
    for _ in range(20_000):  # The socket buffers fewer commands.
        process.request_stop(link.DRAIN)
    process.kill()
    await until(lambda: process.poll() == -signal.SIGKILL)
