"""A minimal fake cluster for Apps, in which the test decides when and how tasks finish."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any, TypeVar
from uuid import UUID

import msgspec
from tests.support.fakes.fake_node import task_status

from raftq.client.async_client import AsyncClient
from raftq.protocol.calls import Call, ResultCall, SchedulesCall, TaskCall
from raftq.protocol.commands import Cancel, Confirm, Enqueue, EnqueueParts, SetSchedule
from raftq.protocol.errors import RaftqError, UnknownTask
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.options import NewTask, Schedule
from raftq.protocol.replies import (
    Done,
    Enqueued,
    EnqueuedTask,
    ScheduleList,
    ScheduleStatus,
    Settled,
    SettledTask,
    TaskStatus,
)

T = TypeVar("T")
_LOOK_SECONDS = 0.005


class FakeAccess:
    """Replaces an App's connections: `app.access = FakeAccess()`."""

    is_live = True

    def __init__(self) -> None:
        self.tasks: dict[bytes, tuple[str, NewTask]] = {}
        self.statuses: dict[bytes, TaskStatus] = {}
        self.enqueues: list[Enqueue] = []
        self.calls = 0
        self.asked: list[bytes] = []
        """The task of each status read, in order. A wait polls every few milliseconds."""
        self.waits: list[int] = []
        """The timeout of each wait for a result, in milliseconds."""
        self.waiting_most = 0
        """The peak number of concurrent waits."""
        self._waiting = 0
        self.controls: list[Call] = []
        """Calls that cancel, confirm or schedule."""
        self.schedules: dict[str, Schedule] = {}
        self.on_schedule: Callable[[str, Schedule], None] = lambda name, schedule: None
        """Called before a schedule is set. Its exception propagates to the caller."""
        self.enqueue: Callable[[str, NewTask], EnqueuedTask] = self._enqueue
        """Decides the outcome of each new task."""
        self.problems: list[RaftqError] = []
        """Raised by the next calls, one each."""
        self.on_asked: Callable[[bytes], None] = lambda task_id: None
        """Called before each answer."""
        self._client = AsyncClient.over(
            _Calls(self), random=Random(1), wall_ms=lambda: 1_700_000_000_000
        )

    # ------------------------------------------------------------ what an App asks for

    def new_id(self) -> bytes:
        return self._client.new_id()

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        return asyncio.run(call(self._client))

    async def client(self) -> AsyncClient:
        return self._client

    def leave(self) -> None:
        pass

    def close(self) -> None:
        pass

    async def aclose(self) -> None:
        pass

    # ------------------------------------------------------------ what its client asks for

    async def execute(self, call: Call) -> object:
        await asyncio.sleep(0)
        self.calls += 1
        if self.problems:
            raise self.problems.pop(0)
        match call:
            case Enqueue(queue=queue, tasks=tasks):
                self.enqueues.append(call)
                return Enqueued([self.enqueue(queue, each) for each in tasks])
            case EnqueueParts(parts=parts):
                self.enqueues += [Enqueue(part.queue, part.tasks) for part in parts]
                return Enqueued(
                    [self.enqueue(part.queue, each) for part in parts for each in part.tasks]
                )
            case TaskCall(task_id=task_id):
                return self._look(task_id)
            case ResultCall(task_id=task_id, wait_ms=wait_ms):
                self.waits.append(wait_ms)
                return await self._wait(task_id, wait_ms / 1_000)
            case Cancel(ids=ids) | Confirm(ids=ids):
                self.controls.append(call)
                return Settled([SettledTask(self._look(each).state) for each in ids])
            case SchedulesCall():
                found = sorted(self.schedules.items())
                return ScheduleList(
                    [ScheduleStatus(*each, 1, None, None, None, 0, 0) for each in found]
                )
            case SetSchedule(name=name, schedule=schedule):
                self.controls.append(call)
                self.on_schedule(name, schedule)
                before, self.schedules[name] = self.schedules.get(name), schedule
                return Done(before != schedule)
            case _:
                raise NotImplementedError(call)

    def _look(self, task_id: bytes) -> TaskStatus:
        self.asked.append(task_id)
        self.on_asked(task_id)
        if task_id not in self.statuses:
            raise UnknownTask("no such task")
        return self.statuses[task_id]

    async def _wait(self, task_id: bytes, seconds: float) -> TaskStatus:
        """Poll until the task has finished or the wait times out."""
        deadline = time.monotonic() + seconds
        self._waiting += 1
        self.waiting_most = max(self.waiting_most, self._waiting)
        try:
            while (status := self._look(task_id)).state not in FINISHED_STATES:
                if time.monotonic() >= deadline:
                    break
                await asyncio.sleep(_LOOK_SECONDS)
            return status
        finally:
            self._waiting -= 1

    def _enqueue(self, queue: str, task: NewTask) -> EnqueuedTask:
        created = task.id not in self.tasks
        self.tasks[task.id] = queue, task
        self.statuses.setdefault(
            task.id,
            msgspec.structs.replace(task_status(task.id), queue=queue, options=task.options),
        )
        return EnqueuedTask(task.id, TaskState.READY, created)

    # ------------------------------------------------------------ what a test tells

    @staticmethod
    def uuid(task_id: bytes) -> UUID:
        return UUID(bytes=task_id)

    def tell(self, id: UUID, progress: bytes) -> None:
        """Set a task's progress."""
        self.statuses[id.bytes] = msgspec.structs.replace(
            self.statuses[id.bytes], progress=progress
        )

    def payload(self, id: UUID) -> bytes:
        return self.tasks[id.bytes][1].payload

    def end(self, id: UUID, state: TaskState, result: bytes | None = None, *reasons: str) -> None:
        """Finish a task."""
        self.statuses[id.bytes] = msgspec.structs.replace(
            self.statuses[id.bytes],
            state=state,
            result=result,
            errors=list(reasons),
            failures=len(reasons),
        )


class _Calls:
    is_closed = False
    is_connected = True

    def __init__(self, access: FakeAccess) -> None:
        self._access = access

    async def call(self, call: Call, timeout: float) -> object:
        return await self._access.execute(call)

    async def close(self) -> None:
        pass
