"""Methods that search and read the history of tasks. The contacted node answers from its own."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Unpack

from raftq.client.arguments.filters import SearchKeywords, needing_new_filters, search_call
from raftq.client.arguments.ids import AnyId, task_id, task_ids
from raftq.client.arguments.times import Duration, Moment
from raftq.client.groups.history import CURSOR_BITS, with_version_notice, without_histograms
from raftq.client.methods.base import ClientBase
from raftq.protocol.errors import UnknownMethod
from raftq.protocol.fields import Consistency
from raftq.protocol.history import (
    AttemptReport,
    Coverage,
    Erase,
    ErrorList,
    ErrorsCall,
    FindingsCall,
    MarkSecrets,
    RecordCall,
    ReportAttempts,
    ScheduleRuns,
    ScheduleRunsCall,
    SearchPage,
    ShownState,
    SortedStatisticsCall,
    Span,
    Statistics,
    StatisticsCall,
    StatisticsSort,
    TaskFindings,
    TaskReport,
    Workflow,
    WorkflowCall,
    WorkflowList,
    WorkflowsCall,
    bounded_places,
)
from raftq.protocol.replies import Done
from raftq.protocol.vocabulary import one_of


class HistoryMethods(ClientBase):
    async def search(
        self,
        text: str = "",
        *,
        name: str | None = None,
        queue: str | None = None,
        states: str | Sequence[str] = (),
        since: Moment | None = None,
        until: Moment | None = None,
        error_group: str | None = None,
        ids: Sequence[AnyId] | None = None,
        before: int = 0,
        count: int = 50,
        timeout: Duration | None = None,
        **where: Unpack[SearchKeywords],
    ) -> SearchPage:
        """Return a page of finished and unfinished tasks, most recently enqueued first.

        A page takes about a second at most, so it can be empty although its `next_before` is set.
        Its `coverage.notice` is empty unless the node's history lacks something, or a Raft
        group did not answer. Such a group is left out of all later pages too.

        Example:
            >>> task = client.enqueue("searched", b"hello")
            >>> [task.state.value for task in client.search(queue="searched").tasks]
            ['ready']

        Args:
            text: Terms that must all occur in the call, the keys or the latest error, in any case.
                A number matches whole numbers, `order=17` matches a parameter, and double quotes
                enclose a phrase. It can also be a task's id, or its id in Celery or Dramatiq.
            name: The task's name.
            queue: The task's queue.
            states: One or more states, including `waiting`, `retrying` and `failed`.
                Defaults to all.
            since: The earliest finish time, or enqueue time of an unfinished task.
            until: The latest such time.
            error_group: The `group` of the latest error, as `errors` returns it.
            ids: Instead of `text`, the ids of up to 1,000 tasks.
            before: The `next_before` of the previous page. Defaults to the first page.
            count: The maximum number of tasks, up to 1,000. Defaults to 50.
            where: The other criteria of `FilterKeywords`, such as `signal` or `unique_key`.
        """
        named: dict[str, object] = {"name": name, "queue": queue, "states": states, "text": text}
        named |= {"since": since, "until": until, "error_group": error_group}
        given = {keyword: value for keyword, value in named.items() if value is not None}
        call = search_call({**given, **where}, before, count, task_ids(ids or []))
        if ids is not None and not call.task_ids:
            return SearchPage([], None, Coverage())
        await self._find_groups_for(before, timeout)
        waiting = ["the state waiting"] if ShownState.WAITING in call.states else []
        with needing_new_filters([*waiting, *where, *(["ids"] if ids else [])]):
            return await self._call(call, SearchPage, timeout)

    async def _find_groups_for(self, cursor: int, timeout: Duration | None) -> None:
        """Prepare a new client for a cursor of several groups, which no single node accepts."""
        if cursor >> CURSOR_BITS > 0 and not self._directory.has_groups:
            await self._directory.refresh(self._seconds(timeout), Consistency.STALE)

    async def record(self, id: AnyId, *, timeout: Duration | None = None) -> TaskReport:
        """Return a task with its call, its result, and the worker, error and log of each attempt.

        Raises:
            UnknownTask: No task has this id, or its record has passed the retention.
        """
        return await self._call(RecordCall(task_id(id)), TaskReport, timeout)

    async def erase(self, id: AnyId, *, timeout: Duration | None = None) -> None:
        """Delete the outcome and the record of a finished task on every node.

        That includes a result in raftq's backend for Celery or Dramatiq. The manual's page on the
        history lists where copies remain, and for how long.

        Raises:
            Conflict: The task is unfinished or dead, or its workflow still needs it.
        """
        await self._call(Erase(task_id(id)), Done, timeout)

    async def statistics(
        self,
        span: str = "hour",
        *,
        name: str | None = None,
        queue: str | None = None,
        sort: str = "failures",
        reverse: bool = False,
        compare: bool = False,
        timeout: Duration | None = None,
    ) -> Statistics:
        """Return runs, failures and percentiles by name for the last `hour`, `day` or `week`.

        With several Raft groups, their histograms are added up. A group that does not answer or is
        too old for that is named in `coverage.notice`. `group(n).statistics()` reads one group.

        Example:
            >>> report = client.statistics("day", sort="change")
            >>> slower = [row.name for row in report.names if (row.run_change or 0) > 2]

        Args:
            span: The period, which ends now. Defaults to `hour`.
            name: Only tasks with this name.
            queue: Only tasks in this queue.
            sort: `name`, `attempts`, `per_minute`, `failures`, `ratio`, `change`, or a percentile
                from `wait_p50` to `run_p99`. The first 1,000 names in this order are returned.
                Names ascend, and numbers descend. Defaults to `failures`.
            reverse: Sort in the opposite direction.
            compare: Add the values of the previous period to each name. If the history does not
                cover it, `previous.notice` explains why. Sorting by `change` implies this.
        """
        period, column = one_of(Span, span, "span"), one_of(StatisticsSort, sort, "sort")
        call = SortedStatisticsCall(period, name, queue, column, reverse, compare)
        plain = StatisticsCall(period, name, queue)
        if call == SortedStatisticsCall(period, name, queue):
            return await self._call(plain, Statistics, timeout)
        with suppress(UnknownMethod):
            return await self._call(call, Statistics, timeout)
        reply = await self._call(plain, Statistics, timeout)
        return without_histograms([reply], reply.coverage, call)

    async def errors(
        self,
        span: str = "day",
        *,
        name: str | None = None,
        queue: str | None = None,
        timeout: Duration | None = None,
    ) -> ErrorList:
        """Return the errors of the last `hour`, `day` or `week`, by task, class and line."""
        call = ErrorsCall(one_of(Span, span, "span"), name, queue)
        return await self._call(call, ErrorList, timeout)

    async def workflows(
        self, *, before: int = 0, count: int = 50, timeout: Duration | None = None
    ) -> WorkflowList:
        """Return a page of workflows, newest first. `before` is a previous page's `next_before`."""
        await self._find_groups_for(before, timeout)
        return await self._call(WorkflowsCall(before, count), WorkflowList, timeout)

    async def workflow(self, id: AnyId, *, timeout: Duration | None = None) -> Workflow:
        """Return all tasks of the workflow to which a task belongs, with their current states."""
        return await self._call(WorkflowCall(task_id(id)), Workflow, timeout)

    async def schedule_runs(self, name: str, *, timeout: Duration | None = None) -> ScheduleRuns:
        """Return the last 20 runs of a schedule, newest first."""
        return await self._call(ScheduleRunsCall(name), ScheduleRuns, timeout)

    async def findings(self, *, timeout: Duration | None = None) -> TaskFindings:
        """Return the failing and slow tasks, failing schedules and queues without a worker."""
        return with_version_notice(await self._call(FindingsCall(), TaskFindings, timeout))

    async def _mark_secrets(self, token: int, *places: int | str) -> None:
        """Mask a leased call's arguments at these positions and keywords. Workers call this.

        Raises:
            LeaseLost: The lease has ended, or the task was cancelled.
        """
        await self._call(MarkSecrets(token, bounded_places(places)), Done, None)

    async def report_attempts(
        self, reports: Sequence[AttemptReport], *, timeout: Duration | None = None
    ) -> None:
        """Add the logs or outcomes of up to 500 attempts to the history. Workers call this."""
        await self._call(ReportAttempts(list(reports)), Done, timeout)
