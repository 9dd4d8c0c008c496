"""Reads: what they are answered from this node's machine, and how old the answer may be."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeGuard, TypeVar, assert_never, get_args

from msgspec import structs

from raftq.consensus.background.pausable import pause
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.protocol import codec, limits
from raftq.protocol.calls import (
    Call,
    NamesCall,
    NewestTasksCall,
    PayloadCall,
    QueueCall,
    QueuesCall,
    ReadCall,
    ResultCall,
    SchedulesCall,
    SettingsCall,
    TaskCall,
    TasksCall,
    WhyCall,
    WorkersCall,
)
from raftq.protocol.errors import (
    ForgottenTask,
    InvalidRequest,
    RaftqError,
    UnknownSchedule,
    UnknownTask,
)
from raftq.protocol.fields import Consistency, TaskId
from raftq.protocol.replies import (
    LimitStatus,
    NameList,
    QueueList,
    QueueStatus,
    ReadReply,
    ScheduleList,
    ScheduleStatus,
    Settings,
    TaskPage,
    TaskStatus,
    WorkerList,
    WorkerStatus,
)
from raftq.protocol.topics import Binding, BindingList, BindingsCall
from raftq.protocol.values import ValuesCall
from raftq.server.long_reads import LongReads
from raftq.server.result_waiters import ResultWaiters, is_over
from raftq.server.value_waiters import ValueWaiters, read_values
from raftq.server.workers import Workers

T = TypeVar("T", QueueStatus, LimitStatus, ScheduleStatus, WorkerStatus, Binding)
NO_SUCH_TASK: Final = "there is no such task, or it finished long ago and was forgotten"
_ROWS_AT_ONCE: Final = 200
"""Rows of a list that are made before others may get their turn of the loop."""
_STATUS_BYTES: Final = 1_000
"""What a task's status takes, at least about, beside the bytes and texts in it."""
_READS: Final = frozenset(get_args(ReadCall))
_LISTS: Final = (
    BindingsCall,
    TasksCall,
    QueuesCall,
    SettingsCall,
    SchedulesCall,
    NewestTasksCall,
    NamesCall,
    WorkersCall,
)
"""What costs the more, the more there is."""


def is_read(call: Call) -> TypeGuard[ReadCall]:
    """Tell whether a call is answered from a machine."""
    return type(call) in _READS


class Queries:
    """The reads of one node.

    Args:
        replica: This node's replica.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self.results = ResultWaiters(replica)
        self.values = ValueWaiters(replica)
        self.workers = Workers(lambda: int(self._loop.time() * 1_000))
        self._is_waiting_over = False
        self._lists: LongReads[ReadReply] = LongReads(replica)

    def end_waits(self) -> None:
        """Let no call wait any longer; each is told the present state."""
        self._is_waiting_over = True
        self.results.end_all()
        self.values.end_all()

    async def here(self, call: ReadCall) -> ReadReply:
        """Answer from what is applied here; the replica must be between entries.

        Raises:
            RequestError: There is no such thing, or too much of it.
        """
        if type(call) in _LISTS:
            return await self._lists.run(lambda machine: read(machine, self.workers, call))
        reply = read(self._replica.machine, self.workers, call, self._replica.applied_index)
        if not isinstance(reply, TaskStatus):
            return reply
        lag_ms = self._lag_ms() if call.consistency is Consistency.STALE else None
        index = self._replica.applied_index
        return structs.replace(reply, applied_index=index, lag_ms=lag_ms)

    async def stale(self, call: ReadCall, deadline: float) -> ReadReply:
        """Answer from what is applied here, once it is as new as the call asks for.

        Raises:
            NotReady: It was not by the deadline.
        """
        if isinstance(call, TaskCall) and call.min_index:
            await self.results.until_applied(call.min_index, deadline)
        await self._replica.between_entries()
        return await self.here(call)

    async def result(
        self,
        call: ResultCall,
        read_task: Callable[[TaskCall], Awaitable[TaskStatus]],
        wait_ends_at: float,
    ) -> TaskStatus:
        """Read a task until it is over or the wait has ended; in between, wait on this node.

        What is told at the end of a vain wait is read anew, so that a node that has lost touch
        with the others tells nothing old as new.

        Args:
            call: What is asked.
            read_task: Reads the task as its call says, here or on the leader.
            wait_ends_at: The loop-clock instant at which the wait ends.
        """
        task_call = TaskCall(call.task_id, call.consistency, call.min_index)
        while True:
            status = await read_task(task_call)
            if is_over(status) or self._is_waiting_over or self._loop.time() >= wait_ends_at:
                return status
            found = await self.results.until_over(call.task_id, status.applied_index, wait_ends_at)
            if found is not None:
                is_stale = call.consistency is Consistency.STALE
                return structs.replace(found, lag_ms=self._lag_ms() if is_stale else None)

    def _lag_ms(self) -> int:
        """Return how old what is applied here may be."""
        replica = self._replica
        lag_ms = replica.view().lag_ms
        if lag_ms is not None:
            return lag_ms
        # No leader was heard yet: it is as old as the newest entry.
        return max(replica.wall_ms - replica.machine.wall_now_ms, 0)


# ---------------------------------------------------------------- from the machine


def read(machine: Machine, workers: Workers, call: ReadCall, index: int = 0) -> ReadReply:
    """Answer a read from what is applied, which is the log up to an index.

    Raises:
        UnknownTask, ForgottenTask, UnknownSchedule: There is none.
        InvalidRequest: There is no queue behind which a list goes on.
    """
    match call:
        case TaskCall() | ResultCall():
            return found_task(machine, call.task_id)
        case QueueCall():
            return machine.queue(call.queue)
        case TasksCall():
            return _fitting(machine.tasks_page(call.filter, call.after, call.count_max))
        case NewestTasksCall():
            return _fitting(machine.newest_tasks_page(call.filter, call.before, call.count_max))
        case ValuesCall():
            return read_values(machine, call, index)
        case BindingsCall():
            behind = (each for each in machine.bindings.rows() if each.key > (call.after or ""))
            return BindingList(*_page(behind, lambda each: each.key))
        case NamesCall():
            return NameList(machine.names())
        case WorkersCall():
            statuses = workers.statuses(machine.held_tasks(), call.after)
            return WorkerList(*_page(statuses, lambda each: each.worker))
        case WhyCall():
            why = machine.why(call.task_id)
            if why is None:
                raise _not_found(machine, call.task_id)
            return why
        case PayloadCall():
            payload = machine.payload(call.task_id)
            if payload is None:
                raise _not_found(machine, call.task_id)
            return payload
        case QueuesCall():
            return _queues(machine, call.after)
        case SettingsCall():
            return _settings(machine, call.after)
        case SchedulesCall():
            return _schedules(machine, call.name, call.after)
        case _:
            assert_never(call)


def found_task(machine: Machine, task_id: TaskId) -> TaskStatus:
    """Return the status of a task.

    Raises:
        UnknownTask, ForgottenTask: There is none, or none any more.
    """
    status = machine.task(task_id)
    if status is None:
        raise _not_found(machine, task_id)
    return status


def _not_found(machine: Machine, task_id: TaskId) -> RaftqError:
    if machine.was_forgotten(task_id):
        return ForgottenTask("the task finished, and its outcome is not kept any more")
    return UnknownTask(NO_SUCH_TASK)


def _queues(machine: Machine, after: str | None) -> QueueList:
    names = machine.queues()
    if after is not None and after not in names:
        raise InvalidRequest(f"there is no queue {after} behind which the list could go on")
    first = 0 if after is None else names.index(after) + 1
    return QueueList(*_page(map(machine.queue, names[first:]), lambda each: each.queue))


def _settings(machine: Machine, after: str | None) -> Settings:
    settings = machine.settings()
    behind = [each for each in settings.limits if after is None or each.key > after]
    return Settings(settings.quota, *_page(behind, lambda each: each.key))


def _schedules(machine: Machine, name: str | None, after: str | None) -> ScheduleList:
    found = machine.schedule_list(name).schedules
    if name is not None and not found:
        raise UnknownSchedule(f"there is no schedule {name}")
    behind = [each for each in found if after is None or each.name > after]
    return ScheduleList(*_page(behind, lambda each: each.name))


def _page(items: Iterable[T], name_of: Callable[[T], str]) -> tuple[list[T], str | None]:
    """Return as many items as fit in a reply, one at least, and what the next page is behind."""
    page: list[T] = []
    room = limits.LEASE_REPLY_BYTES_MAX
    for count, item in enumerate(items):
        if not count % _ROWS_AT_ONCE:
            pause()
        room -= len(codec.encode(item))
        if page and (room < 0 or len(page) >= limits.ROWS_PER_REPLY_MAX):
            return page, name_of(page[-1])
        page.append(item)
    return page, None


def _fitting(page: TaskPage) -> TaskPage:
    """Return as much of a page as fits in a reply; the next one goes on behind it."""
    room = limits.LEASE_REPLY_BYTES_MAX
    for count, task in enumerate(page.tasks):
        room -= _size(task)
        if room < 0 and count:
            return TaskPage(page.tasks[:count], count, page.tasks[count - 1].sequence)
    return page


def _size(task: TaskStatus) -> int:
    """Return about how many bytes a status takes; characters of texts count as most they can."""
    size = _STATUS_BYTES + len(task.result or b"") + len(task.progress or b"")
    size += 4 * sum(map(len, task.errors))
    size += sum(4 * len(attempt.error) + 300 for attempt in task.history)
    if task.options is not None:
        size += 4 * limits.KEY_CHARACTERS_MAX + 18 * len(task.options.depends_on)
    return size
