"""Methods that read tasks, queues, settings, schedules and the cluster's status."""

from collections.abc import AsyncIterator
from typing import TypeVar, Unpack

from msgspec import structs

from raftq.client.arguments.error_messages import one_spelling
from raftq.client.arguments.filters import (
    FilterKeywords,
    needing_new_filters,
    reusable,
    task_filter,
)
from raftq.client.arguments.ids import AnyId, task_id
from raftq.client.arguments.times import Duration, seconds
from raftq.client.methods.base import ClientBase, loop_time, needing_new_nodes
from raftq.protocol import limits
from raftq.protocol.calls import (
    Call,
    ClusterCall,
    NamesCall,
    NewestTasksCall,
    PayloadCall,
    QueueCall,
    QueuesCall,
    ResultCall,
    SchedulesCall,
    SettingsCall,
    TaskCall,
    TasksCall,
    WhyCall,
    WorkersCall,
)
from raftq.protocol.errors import UnknownSchedule
from raftq.protocol.fields import FINISHED_STATES, Consistency
from raftq.protocol.options import Quota
from raftq.protocol.replies import (
    ClusterStatus,
    LimitStatus,
    NameList,
    NameStatus,
    QueueList,
    QueueStatus,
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
from raftq.protocol.task_limits import QueueLimits, QueueLimitsCall
from raftq.protocol.topics import BindingList

P = TypeVar("P", QueueList, Settings, ScheduleList, WorkerList, BindingList)
PAGE_TASKS = 100


class QueryMethods(ClientBase):
    async def task(
        self,
        id: AnyId,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        min_index: int = 0,
        timeout: Duration | None = None,
    ) -> TaskStatus:
        """Return the status of a task, including its result and errors.

        Args:
            id: The task.
            min_index: The reply reflects at least this log index; see `last_index`. Defaults to 0.

        Raises:
            ForgottenTask: The task has finished and its outcome has expired.
            UnknownTask: No task has this id, or its tombstone has expired too.
        """
        call = TaskCall(task_id(id), consistency, min_index)
        return await self._call(call, TaskStatus, timeout)

    async def result(
        self,
        id: AnyId,
        *,
        wait: Duration = 0,
        consistency: Consistency = Consistency.LINEARIZABLE,
        min_index: int = 0,
        timeout: Duration | None = None,
    ) -> TaskStatus:
        """Wait for a task to finish, and return its status with the arguments and errors of `task`.

        Args:
            wait: The longest time to wait, in addition to `timeout`. Defaults to 0. The returned
                state shows whether the task finished in time.
        """
        left_seconds = seconds(wait)
        deadline = loop_time() + left_seconds
        while True:
            left_ms = max(round(left_seconds * 1_000), 0)
            wait_ms = min(left_ms, limits.WAIT_MS_MAX)
            call = ResultCall(task_id(id), wait_ms, consistency, min_index)
            status = await self._call(call, TaskStatus, timeout)
            if status.state in FINISHED_STATES or wait_ms == left_ms:
                return status
            left_seconds = deadline - loop_time()

    async def why(
        self,
        id: AnyId,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> Why:
        """Return the reasons why a task is not running, starting with the first to resolve.

        Raises:
            UnknownTask: No task has this id.
        """
        return await self._call(WhyCall(task_id(id), consistency), Why, timeout)

    async def payload(
        self,
        id: AnyId,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> bytes | None:
        """Return a task's payload, or None if the task is done, cancelled or expired.

        Raises:
            ForgottenTask, UnknownTask: As for `task`.
        """
        call = PayloadCall(task_id(id), consistency)
        return (await self._call(call, TaskPayload, timeout)).payload

    async def tasks_page(
        self,
        *,
        after: int = 0,
        max_count: int | None = None,
        count_max: int | None = None,
        newest_first: bool = False,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> TaskPage:
        """Return one page of matching tasks, in the order in which they were enqueued.

        Args:
            after: 0 (the default) for the first page, then `next_after` of the previous page.
            max_count: The page size, 100 by default. 0 only counts. Formerly `count_max`.
            newest_first: Reverse the order. Defaults to False.
            where: Criteria of `FilterKeywords`. By default all tasks match.
        """
        kind = NewestTasksCall if newest_first else TasksCall
        count = one_spelling("max_count", max_count, count_max)
        call = kind(task_filter(where), after, PAGE_TASKS if count is None else count, consistency)
        with needing_new_filters(call.filter.newest_criteria):
            return await self._call(call, TaskPage, timeout)

    async def tasks(
        self,
        *,
        newest_first: bool = False,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> AsyncIterator[TaskStatus]:
        """Iterate over all matching tasks, with the arguments of `tasks_page`.

        Pages are read on demand, so the result is not a snapshot. `timeout` applies to each page.
        """
        where = reusable(where)
        after: int | None = 0
        while after is not None:
            page = await self.tasks_page(
                after=after,
                newest_first=newest_first,
                consistency=consistency,
                timeout=timeout,
                **where,
            )
            for status in page.tasks:
                yield status
            after = page.next_after

    async def task_names(
        self,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> list[NameStatus]:
        """Return task and attempt counts for each task name."""
        return (await self._call(NamesCall(consistency), NameList, timeout)).names

    async def workers(self, *, timeout: Duration | None = None) -> list[WorkerStatus]:
        """Return the workers that are alive or hold leases, with the tasks that they run."""
        pages = self._pages(WorkersCall(), WorkerList, timeout)
        return [worker async for page in pages for worker in page.workers]

    async def queue(
        self,
        name: str,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> QueueStatus:
        """Return a queue's settings and its task counts by state.

        Example:
            >>> _ = client.enqueue("mail", b"hello")
            >>> client.queue("mail").counts["ready"]
            1
        """
        return await self._call(QueueCall(name, consistency), QueueStatus, timeout)

    async def queue_limits(
        self,
        queue: str,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> QueueLimits:
        """Return the limit keys and overrides of a queue's tasks, and its largest backlogs.

        The queue's own limits are in its settings. A spread queue has no such limits, and its
        backlogs cover only the home group.

        Example:
            >>> _ = client.enqueue("exports", b"report", fair_key="acme")
            >>> client.queue_limits("exports").backlogs
            [Backlog(fair_key='acme', ready=1, parked=0)]

        Raises:
            Conflict: The nodes are too old for this call.
        """
        with needing_new_nodes("reading the limits of a queue"):
            return await self._call(QueueLimitsCall(queue, consistency), QueueLimits, timeout)

    async def queues(
        self,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> list[QueueStatus]:
        """Return the status of every queue, oldest first."""
        pages = self._pages(QueuesCall(consistency), QueueList, timeout)
        return [queue async for page in pages for queue in page.queues]

    async def _pages(self, call: Call, kind: type[P], timeout: Duration | None) -> AsyncIterator[P]:
        """Yield the pages of a list. `call` is the request for the first page."""
        while True:
            page = await self._call(call, kind, timeout)
            yield page
            if page.next_after is None:
                return
            call = structs.replace(call, after=page.next_after)

    async def quota(
        self,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> Quota:
        """Return the cluster-wide quota."""
        return (await self._call(SettingsCall(consistency), Settings, timeout)).quota

    async def limits(
        self,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> list[LimitStatus]:
        """Return the limit keys that have a limit or are in use."""
        pages = self._pages(SettingsCall(consistency), Settings, timeout)
        return [limit async for page in pages for limit in page.limits]

    async def schedules(
        self,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> list[ScheduleStatus]:
        """Return all schedules, sorted by name."""
        pages = self._pages(SchedulesCall(None, consistency), ScheduleList, timeout)
        return [schedule async for page in pages for schedule in page.schedules]

    async def schedule(
        self,
        name: str,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> ScheduleStatus:
        """Return the status of a schedule, or raise `UnknownSchedule`."""
        found = await self._call(SchedulesCall(name, consistency), ScheduleList, timeout)
        if not found.schedules:
            raise UnknownSchedule(f"there is no schedule {name!r}", schedule=name)
        return found.schedules[0]

    async def cluster(self, *, timeout: Duration | None = None) -> ClusterStatus:
        """Return one node's view of the cluster: its members, leader, term and findings."""
        return await self._call(ClusterCall(), ClusterStatus, timeout)
