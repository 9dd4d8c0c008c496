"""Programs that a task has started end with its run, also those of a shell."""

import asyncio
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from tests.support import worker_tasks as tasks
from tests.support.asyncs import asynchronous, until
from tests.unit.worker.executors.bench import call, executing, lines, result

from raftq.worker.errors import RunFailed
from raftq.worker.executors import started_programs
from raftq.worker.runs.outcomes import StillRunning
from raftq.worker.tasks.task import Task

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="they are found in /proc")
DEAF = "trap '' TERM;"
KINDS = [
    ("async", tasks.call_from_loop),
    ("thread", tasks.call_from_thread),
    ("process", tasks.call_from_process),
]


def running(mark: Path) -> list[started_programs.Program]:
    """Return what has not ended of the programs that a task has marked."""
    pids = {int(line) for line in lines(mark)}
    return started_programs.where(lambda each: each.pid in pids)


@pytest.mark.parametrize("deaf", ["", DEAF])
@pytest.mark.parametrize(("kind", "task"), KINDS)
@asynchronous
async def test_they_have_ended_when_the_run_has_at_its_time_limit(
    kind: str, task: Task[..., Any], deaf: str, tmp_path: Path
) -> None:
    mark = tmp_path / "mark"
    async with executing(kind, 1) as executor:
        with pytest.raises(RunFailed, match="time limit") as caught:
            await executor.run(*call(task, str(mark), deaf, timeout_ms=500))
        assert not isinstance(caught.value, StillRunning)
        assert len(lines(mark)) == 2 and running(mark) == []


@pytest.mark.parametrize(("kind", "task"), KINDS)
@asynchronous
async def test_they_end_with_a_run_that_is_cancelled(
    kind: str, task: Task[..., Any], tmp_path: Path
) -> None:
    mark = tmp_path / "mark"
    async with executing(kind, 1) as executor:
        run = asyncio.create_task(result(executor, task, str(mark)))
        await until(lambda: len(lines(mark)) == 2)
        assert len(running(mark)) == 2
        run.cancel()
        with pytest.raises(asyncio.CancelledError):
            await run
        assert running(mark) == []


def test_what_a_thread_started_for_an_earlier_run_is_not_found() -> None:
    with subprocess.Popen(["sleep", "30"]) as earlier:
        time.sleep(0.1)
        with subprocess.Popen(["sleep", "30"]) as later:
            found = started_programs.below_thread(threading.get_native_id(), 0.05)
            both = started_programs.below_thread(threading.get_native_id(), 10)
            later.kill()
        earlier.kill()
    assert [each.pid for each in found] == [later.pid]
    assert {each.pid for each in both} == {earlier.pid, later.pid}


@asynchronous
async def test_a_killed_program_is_waited_for(monkeypatch) -> None:
    with subprocess.Popen(["sleep", "1"]) as program:
        late = asyncio.get_running_loop().call_later
        monkeypatch.setattr(started_programs, "send", lambda *_: late(0.1, program.kill))
        await started_programs.ended(started_programs.below([program.pid]), 0)
        assert program.poll() is not None
