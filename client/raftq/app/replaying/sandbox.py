"""Takes the place of the cluster during a replay. It answers from a copy, and discards writes."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from random import SystemRandom
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from raftq.app.durable.drivers import run_blocking
from raftq.app.errors import Suspended
from raftq.app.replaying.records import TaskRecords
from raftq.client.async_client import AsyncClient, now_ms
from raftq.client.direct_calls import Inline
from raftq.protocol import calls, commands
from raftq.protocol.feeds import Emit, FeedBatch
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Done, Enqueued, EnqueuedTask, Settled, SettledTask
from raftq.protocol.steps import Recorded, RecordedStep, StepKind, StepList, StepsCall

T = TypeVar("T")


class Sandbox:
    """A `Diversion` for all Apps, the transport of its client, and the source of a lease.

    Its client has no codecs, so it does not write to the store of offloaded values either.
    """

    is_closed, is_connected = False, True

    def __init__(self, records: TaskRecords | None = None) -> None:
        self.steps = records.steps if records else StepList(b"")
        self._statuses = {x.id: x for x in (records.status, *records.related)} if records else {}
        self.client: Final = AsyncClient._over(self, random=SystemRandom(), wall_ms=now_ms)
        self.unanswered = ""
        """The request at which the replay had to stop, if any."""

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        work = call(self.client)
        return run_blocking(work) if isinstance(call, Inline) else run_on_new_loop(work)

    async def call(self, call: calls.Call, timeout: float) -> object:
        match call:
            case StepsCall(task_id) if task_id == self.steps.id:
                return self.steps
            case calls.TaskCall(task_id) | calls.ResultCall(task_id) if task_id in self._statuses:
                return self._statuses[task_id]
            case commands.RecordFailures():
                failures = {x.position: x for x in (*self.steps.failures, *call.failures)}
                self.steps = replace(self.steps, failures=[failures[x] for x in sorted(failures)])
                return Done(True)
            case commands.Enqueue() | commands.EnqueueParts():
                tasks = commands.new_tasks(call)
                return Enqueued([EnqueuedTask(task.id, TaskState.READY, True) for task in tasks])
            case Emit(batches):
                return Settled([*map(self.write_feed, batches)])
            case commands.Signal():
                return Done(True)
            case commands.WidenWait():
                return Recorded(self.steps.steps[-1], is_new=False)
            case commands.Checkpoint():  # The marker of a patch, which the next run adds again.
                return Recorded(RecordedStep(call.name, StepKind.VALUE, 0), is_new=True)
            case _:
                self.unanswered = type(call).__name__
                raise Suspended("a replay has no cluster")

    async def close(self) -> None:
        """There is no connection."""

    def lease_error(self, task_id: bytes, token: int) -> str | None:
        return None

    def write_feed(self, batch: FeedBatch) -> SettledTask:
        return SettledTask(TaskState.LEASED)


def run_on_new_loop(work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but the calling thread may have an event loop of its own."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, work).result()
