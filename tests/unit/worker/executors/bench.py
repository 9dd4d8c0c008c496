"""Helpers that run the tasks of `worker_tasks` on one executor, without a cluster."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Protocol
from uuid import UUID

from tests.support.apps.worker_tasks import app

from raftq.app.execution.run import Run
from raftq.app.tasks.task import Invocation, Task
from raftq.worker.executors.event_loop import LoopExecutor
from raftq.worker.executors.processes import ChildOptions, ProcessExecutor
from raftq.worker.executors.thread_bridge import LoopBridge
from raftq.worker.executors.threads import ThreadExecutor

TARGET = "tests.support.apps.worker_tasks:app"
TASK_ID = UUID("01a20cd2-2bb4-7edd-8c95-41046af9ae37")
GRACE = 0.3
KINDS: tuple[str, ...] = ("async", "thread", "process")


class Executor(Protocol):
    async def run(self, run: Run, invocation: Invocation) -> bytes | None: ...


def call(
    task: Task[..., Any], *args: object, timeout_ms: int | None = None
) -> tuple[Run, Invocation]:
    run = Run(TASK_ID.bytes, "q", 77, 2, task.payload(args, {}, {}, timeout_ms))
    return run, app.read(run.payload)


async def result(executor: Executor, task: Task[..., Any], *args: object) -> Any:
    return task.decode_result(await executor.run(*call(task, *args)))


@asynccontextmanager
async def executing(kind: str, size: int = 4, **options: Any) -> AsyncGenerator[Executor]:
    worker_loop = LoopBridge(asyncio.get_running_loop())
    if kind == "async":
        async with LoopExecutor(worker_loop, GRACE) as executor:
            yield executor
    elif kind == "thread":
        threads = ThreadExecutor(worker_loop, size, GRACE)
        yield threads
        threads.close()
    else:
        async with processes(size, **options) as executor:
            yield executor


@asynccontextmanager
async def processes(size: int = 4, **options: Any) -> AsyncGenerator[ProcessExecutor]:
    worker_loop = LoopBridge(asyncio.get_running_loop())
    async with ProcessExecutor(
        worker_loop, size, ChildOptions(TARGET, **options), GRACE
    ) as executor:
        yield executor


def lines(path: Path) -> list[str]:
    """Return the lines that a task wrote to a file."""
    return path.read_text().splitlines() if path.exists() else []
