"""Executes queries on this node's state machine, at the requested consistency."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, TypeGuard, TypeVar, assert_never

from msgspec import structs

from raftq.consensus.background.long_reads import LongReads
from raftq.consensus.background.pausable import pause
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.core.queries.why import finished_reason
from raftq.core.tasks.spill import spilled_bytes
from raftq.core.tasks.task import TaskRecord
from raftq.presentation.timeline_layout import paced
from raftq.protocol import limits
from raftq.protocol.calls import (
    Call,
    NamesCall,
    NewestTasksCall,
    PayloadCall,
    QueueCall,
    QueuesCall,
    ReadCall,
    ResultCall,
    ResumesCall,
    SchedulesCall,
    SettingsCall,
    TaskCall,
    TasksCall,
    WhyCall,
    WorkersCall,
)
from raftq.protocol.errors import (
    InvalidRequest,
    NotLeader,
    NotReady,
    UnknownSchedule,
    UnknownTask,
)
from raftq.protocol.fields import Consistency, TaskId, TaskState
from raftq.protocol.groups import GroupsCall
from raftq.protocol.operations import Execution, calls_with
from raftq.protocol.replies import (
    LimitStatus,
    NameList,
    QueueList,
    QueueStatus,
    ReadReply,
    Reason,
    Reply,
    Resumes,
    ScheduleList,
    ScheduleStatus,
    Settings,
    TaskPage,
    TaskPayload,
    TaskStatus,
    Why,
    WorkerList,
    WorkerStatus,
)
from raftq.protocol.steps import StepList, StepsCall
from raftq.protocol.task_limits import QueueLimitsCall
from raftq.protocol.topics import Binding, BindingList, BindingsCall
from raftq.protocol.values import ValueList, ValuesCall
from raftq.protocol.wire import codec
from raftq.server.history.in_memory import text_test
from raftq.server.history.local import History
from raftq.server.history.lookups import Lookups, not_found
from raftq.server.presence.assignments import Assignments
from raftq.server.presence.workers import Workers
from raftq.server.waiting.keyed_waiters import complete
from raftq.server.waiting.result_waiters import ResultWaiters, is_finished
from raftq.server.waiting.value_waiters import ValueWaiters, read_values

T = TypeVar("T", QueueStatus, LimitStatus, ScheduleStatus, WorkerStatus, Binding)
R = TypeVar("R")
_ROWS_PER_STEP: Final = 200
"""The number of rows that a listing builds before it yields to the event loop."""
_STATUS_BYTES: Final = 1_000
"""An upper estimate of the size of a task's status, without its variable-length fields."""
_READS: Final = calls_with(Execution.READ, Execution.LIST)
_LISTS: Final = calls_with(Execution.LIST)
_SPILLED_READS_MAX: Final = 4
"""Each read loads its own copy from the disk, before its response is charged to a budget."""


def _reads_spilled(machine: Machine, call: ReadCall) -> bool:
    if not machine.spilled_bytes:
        return False
    if isinstance(call, ValuesCall):
        values = map(machine.values.by_key.get, call.keys)
        return any(spilled_bytes(kept.value) for kept in values if kept)
    task = machine.record_of(call.task_id) if isinstance(call, TaskCall | ResultCall) else None
    return task is not None and spilled_bytes(task.result) > 0


def is_read(call: Call) -> TypeGuard[ReadCall]:
    return type(call) in _READS


class Queries:
    """Answers reads. `memory_reason` explains why short memory holds back a task, if it does."""

    def __init__(
        self,
        replica: Replica,
        history: History,
        memory_reason: Callable[[TaskRecord | None], Reason | None] = lambda _: None,
    ) -> None:
        self._replica = replica
        self._memory_reason = memory_reason
        self.lookups = Lookups(replica, history)
        self._loop = asyncio.get_running_loop()
        self.results = ResultWaiters(replica)
        self.values = ValueWaiters(replica)
        self.workers = Workers(lambda: int(self._loop.time() * 1_000))
        self.assignments = Assignments(lambda: int(self._loop.time() * 1_000))
        self._is_shutting_down = False
        self._lists: LongReads[ReadReply] = LongReads(replica)
        self._spilled_reads = asyncio.Semaphore(_SPILLED_READS_MAX)

    def end_waits(self) -> None:
        """Make all waiting and future long polls return the current state immediately."""
        self._is_shutting_down = True
        self.results.end_all()
        self.values.end_all()

    async def here(self, call: ReadCall) -> ReadReply:
        """Execute a query on the local state. The replica must not be in the middle of an entry."""
        if type(call) in _LISTS:
            return await self._lists.run(lambda machine: read(machine, self.workers, call))
        if _reads_spilled(self._replica.machine, call):
            async with self._spilled_reads:
                await asyncio.sleep(0)  # The earlier responses are counted or rejected meanwhile.
                await self._replica.between_entries()
        index = self._replica.applied_index
        try:
            reply = read(self._replica.machine, self.workers, call, index)
        except UnknownTask:
            if not isinstance(call, TaskCall | ResultCall | WhyCall | StepsCall | PayloadCall):
                raise
            if (evicted := await self.lookups.outcome(call.task_id)) is None:
                raise
            reply = _read_evicted(call, evicted)
        if isinstance(call, ValuesCall) and isinstance(reply, ValueList):
            return await self.lookups.with_released(call, reply)
        if isinstance(reply, Why):
            return self._with_memory_reason(reply)
        if not isinstance(reply, TaskStatus):
            return reply
        lag_ms = self._lag_ms() if call.consistency is Consistency.STALE else None
        return structs.replace(reply, applied_index=index, lag_ms=lag_ms)

    def _with_memory_reason(self, why: Why) -> Why:
        reason = self._memory_reason(self._replica.machine.record_of(why.id))
        if reason is None:
            return why
        others = [other for other in why.reasons if other.rule != "nothing"]
        return structs.replace(why, reasons=[reason, *others])

    async def stale(self, call: ReadCall, deadline: float) -> ReadReply:
        """Execute a query locally once its `min_index` is applied, or raise `NotReady`."""
        if isinstance(call, TaskCall) and call.min_index:
            await self._replica.between_entries()  # This applies a follower's pending batch.
            await self.results.until_applied(call.min_index, deadline)
        try:
            await self._replica.between_entries()
        except NotReady:
            # An operator needs the addresses of the groups to resolve their disputes.
            if not isinstance(call, GroupsCall):
                raise
        return await self.here(call)

    def final_outcome(self, call: ResultCall) -> asyncio.Future[Reply] | None:
        """On the leader, wait for an outcome that can never change, which needs no read barrier.

        Returns None if the call needs `result`. The future fails with `NotLeader` if that turns out
        later, because the wait has timed out, or the task is dead and could be retried.
        """
        replica = self._replica
        may_serve = replica.is_leader and replica.is_between_entries and not self._is_shutting_down
        if not may_serve or not call.wait_ms or call.consistency is Consistency.STALE:
            return None
        if _reads_spilled(replica.machine, call):
            return None
        status = replica.machine.task(call.task_id)
        if status is None or _may_be_retried(status):
            return None
        answer: asyncio.Future[Reply] = self._loop.create_future()

        def end(status: TaskStatus | None) -> None:
            if answer.done():
                return
            if status is None or _may_be_retried(status):
                answer.set_exception(NotLeader("the task must be read after a read barrier"))
            else:
                answer.set_result(status)

        index = replica.applied_index
        if is_finished(status):
            end(structs.replace(status, applied_index=index))
        else:
            ends_at = self._loop.time() + call.wait_ms / 1_000
            self.results.watch(call.task_id, index, ends_at, answer, end)
        return answer

    async def result(
        self,
        call: ResultCall,
        read_task: Callable[[TaskCall], Awaitable[Reply]],
        wait_ends_at: float,
    ) -> TaskStatus:
        """Return a task's status when it has finished, or at the event-loop time `wait_ends_at`.

        The waiting happens on this node, but `read_task` reads locally or on the leader, as the
        call's consistency requires. The status is read again after a timeout, so that a partitioned
        node does not present old state as current.
        """
        task_call = TaskCall(call.task_id, call.consistency, call.min_index)
        while True:
            status = await read_task(task_call)
            assert isinstance(status, TaskStatus)
            if is_finished(status) or self._is_shutting_down or self._loop.time() >= wait_ends_at:
                return status
            waiting: asyncio.Future[TaskStatus | None] = self._loop.create_future()
            end = partial(complete, waiting)
            self.results.watch(call.task_id, status.applied_index, wait_ends_at, waiting, end)
            finished = await waiting
            if finished is not None:
                is_stale = call.consistency is Consistency.STALE
                return structs.replace(finished, lag_ms=self._lag_ms() if is_stale else None)

    def _lag_ms(self) -> int:
        """Return an upper bound on the staleness of the local state."""
        replica = self._replica
        lag_ms = replica.view().lag_ms
        if lag_ms is not None:
            return lag_ms
        # No leader has made contact yet, so the state is as old as its newest entry.
        return max(replica.wall_ms - replica.machine.wall_now_ms, 0)


def read(machine: Machine, workers: Workers, call: ReadCall, index: int = 0) -> ReadReply:
    """Execute a query on a state machine that has applied the log up to `index`.

    Raises:
        UnknownTask, ForgottenTask, UnknownSchedule: The task or schedule does not exist.
        InvalidRequest: The queue that the page cursor names does not exist.
    """
    match call:
        case TaskCall() | ResultCall():
            return _require_task(machine, call.task_id, machine.task(call.task_id))
        case QueueCall():
            return machine.queue(call.queue)
        case TasksCall():
            has_text = text_test(machine, call.filter)
            return _truncate(machine.tasks_page(call.filter, call.after, call.count_max, has_text))
        case NewestTasksCall():
            has_text = text_test(machine, call.filter)
            page = machine.newest_tasks_page(call.filter, call.before, call.count_max, has_text)
            return _truncate(page)
        case ValuesCall():
            return read_values(machine, call, index)
        case QueueLimitsCall():
            return machine.queue_limits(call.queue)
        case BindingsCall():
            remaining = (row for row in machine.bindings.rows() if row.key > (call.after or ""))
            return BindingList(*_page(remaining, lambda row: row.key))
        case GroupsCall():
            return machine.group_table()
        case NamesCall():
            return NameList(machine.names())
        case WorkersCall():
            statuses = workers.statuses(machine.held_tasks(), call.after)
            return WorkerList(*_page(statuses, lambda status: status.worker))
        case WhyCall():
            why = _require_task(machine, call.task_id, machine.why(call.task_id))
            stack = workers.stacks.live_stack(machine.record_of(call.task_id))
            return structs.replace(why, stack=stack)
        case StepsCall():
            return _require_task(machine, call.task_id, machine.steps(call.task_id))
        case ResumesCall():
            return _resumes(machine, call)
        case PayloadCall():
            return _require_task(machine, call.task_id, machine.payload(call.task_id))
        case QueuesCall():
            return _queues(machine, call.after)
        case SettingsCall():
            return _settings(machine, call.after)
        case SchedulesCall():
            return _schedules(machine, call.name, call.after)
        case _:
            assert_never(call)


def _read_evicted(call: ReadCall, task: TaskStatus) -> ReadReply:
    """Answer a read of an evicted task. Like any finished task, it has no payload or steps."""
    match call:
        case WhyCall():
            at_ms = task.finished_at_ms or 0
            reason = finished_reason(task.state, at_ms, task.replaced_by, task.cause)
            return Why(task.id, task.state, [reason])
        case StepsCall():
            return StepList(task.id)
        case PayloadCall():
            return TaskPayload(task.id, payload=None)
        case _:
            return task


def _may_be_retried(status: TaskStatus) -> bool:
    return status.state is TaskState.DEAD or status.is_resumable


def _resumes(machine: Machine, call: ResumesCall) -> Resumes:
    if not call.task_ids:
        may_be_dead = not call.filter.states or TaskState.DEAD in call.filter.states
        wanted = structs.replace(call.filter, states=[TaskState.DEAD])
        has_text = text_test(machine, wanted)
        dead = list(machine.search(wanted, has_text=has_text)) if may_be_dead else []
    else:
        tasks = map(machine.record_of, dict.fromkeys(call.task_ids))
        dead = [task for task in tasks if task is not None and task.state is TaskState.DEAD]
    return Resumes(len(dead), len(machine.resumed_by(dead)), machine.count_resumable(dead))


def _require_task(machine: Machine, task_id: TaskId, reply: R | None) -> R:
    if reply is None:
        raise not_found(machine, task_id)
    return reply


def _queues(machine: Machine, after: str | None) -> QueueList:
    names = machine.queues()
    if after is not None and after not in names:
        raise InvalidRequest(f"invalid page cursor: there is no queue {after}")
    first = 0 if after is None else names.index(after) + 1
    return QueueList(*_page(map(machine.queue, names[first:]), lambda status: status.queue))


def _settings(machine: Machine, after: str | None) -> Settings:
    settings = machine.settings()
    remaining = [limit for limit in settings.limits if after is None or limit.key > after]
    return Settings(settings.quota, *_page(remaining, lambda limit: limit.key))


def _schedules(machine: Machine, name: str | None, after: str | None) -> ScheduleList:
    schedules = machine.schedules.statuses(name)
    if name is not None and not schedules:
        raise UnknownSchedule(f"there is no schedule {name}")
    remaining = [status for status in schedules if after is None or status.name > after]
    return ScheduleList(*_page(remaining, lambda status: status.name))


def _page(items: Iterable[T], name_of: Callable[[T], str]) -> tuple[list[T], str | None]:
    """Return as many items as fit in a reply (at least one), and the next page's cursor."""
    page: list[T] = []
    bytes_left = limits.LEASE_REPLY_BYTES_MAX
    for item in paced(items, pause, _ROWS_PER_STEP):
        bytes_left -= len(codec.encode(item))
        if page and (bytes_left < 0 or len(page) >= limits.ROWS_PER_REPLY_MAX):
            return page, name_of(page[-1])
        page.append(item)
    return page, None


def _truncate(page: TaskPage) -> TaskPage:
    """Truncate a page to what fits in a reply, and move its cursor accordingly."""
    bytes_left = limits.LEASE_REPLY_BYTES_MAX
    for count, task in enumerate(page.tasks):
        bytes_left -= _size(task)
        if bytes_left < 0 and count:
            return TaskPage(page.tasks[:count], count, page.tasks[count - 1].sequence)
    return page


def _size(task: TaskStatus) -> int:
    """Estimate the encoded size of a status, counting four bytes per character."""
    size = _STATUS_BYTES + len(task.result or b"") + len(task.progress or b"")
    size += 4 * sum(map(len, task.errors))
    size += sum(4 * len(attempt.error) + 300 for attempt in task.history)
    if task.options is not None:
        size += 4 * limits.KEY_CHARACTERS_MAX + 18 * len(task.options.depends_on)
    if task.wait is not None:
        size += 4 * sum(map(len, (task.wait.step, *task.wait.signals)))
    return size
