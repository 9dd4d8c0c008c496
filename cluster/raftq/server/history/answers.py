"""Answers history reads from this node's history and its state machine.

Unfinished and dead tasks are in the state machine, and all others are in the history.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, assert_never

from msgspec import structs

from raftq.consensus.background.long_reads import LongReads
from raftq.consensus.background.pausable import pause
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.core.queries.statuses import step_list
from raftq.core.state.refined_states import is_waiting, wait_of
from raftq.core.tasks.task import TaskRecord
from raftq.history.messages import StoredRecord, StoredWorkflows
from raftq.presentation.statistics import StatisticsPeriod
from raftq.presentation.task_code import code_of
from raftq.protocol import limits
from raftq.protocol.errors import NotReady, UnavailableError, UnknownTask
from raftq.protocol.fields import TERMINAL_STATES
from raftq.protocol.history import (
    SPAN_MS,
    AttemptRecord,
    Coverage,
    ErrorList,
    ErrorsCall,
    Histograms,
    HistogramsCall,
    HistoryRead,
    HistoryReply,
    RecordCall,
    ScheduleRun,
    ScheduleRuns,
    ScheduleRunsCall,
    SearchCall,
    SearchPage,
    ShownState,
    SortedStatisticsCall,
    Statistics,
    StatisticsCall,
    TaskReport,
    TaskSummary,
    Workflow,
    WorkflowCall,
    WorkflowList,
    WorkflowsCall,
)
from raftq.protocol.steps import StepList
from raftq.protocol.wire import lost_data
from raftq.server.history import in_memory, timelines
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import SWITCHED_OFF, History
from raftq.server.history.lookups import Lookups

_CATCH_UP_SECONDS: Final = 1.0
_NO_GAPS: Final = Coverage()


class Answers:
    """`catch_up` waits until this node has applied all acknowledged writes, or until a deadline."""

    def __init__(
        self, replica: Replica, history: History, catch_up: Callable[[float], Awaitable[None]]
    ) -> None:
        self._replica = replica
        self._history = history
        self._lookups = Lookups(replica, history)
        self._catch_up = catch_up
        self._reads: LongReads[HistoryReply] = LongReads(replica)

    async def answer(self, call: HistoryRead) -> HistoryReply:
        is_current = True
        try:
            await self._catch_up(asyncio.get_running_loop().time() + _CATCH_UP_SECONDS)
        except UnavailableError:  # A stale answer is most useful during an outage.
            is_current = False
        now_ms = self._replica.machine.wall_now_ms
        if isinstance(call, RecordCall):
            task = self._replica.machine.record_of(call.task_id)
            if task is None or not in_memory.is_in_scope(task.queue, call.scope):
                return await self._evicted_record(call, is_current=is_current)
        if isinstance(call, HistogramsCall) and not call.until_ms:
            call = structs.replace(call, until_ms=self._replica.wall_ms)
        empty = _empty_answer(call, now_ms)
        stored, failure = empty, ""
        try:
            stored = await self._history.ask(call, type(empty))
        except HistoryUnavailable as error:
            failure = str(error)
        since_ms, until_ms = 0, 0
        if isinstance(call, SearchCall):
            since_ms, until_ms = call.since_ms, call.until_ms
        elif isinstance(call, StatisticsCall | SortedStatisticsCall | HistogramsCall | ErrorsCall):
            since_ms = now_ms - SPAN_MS[call.span]
        coverage = self._history.coverage(
            is_current=is_current, failure=failure, since_ms=since_ms, until_ms=until_ms
        )
        # Memory still has some of the tasks that are missing from the history.
        recorded_until_ms = 0 if failure or coverage.gaps else now_ms
        try:
            return await self._reads.run(
                lambda machine: _complete(
                    machine, call, stored, coverage, recorded_until_ms, self._replica.wall_ms
                )
            )
        except UnknownTask:
            if not isinstance(call, RecordCall):
                raise
            return await self._evicted_record(call, is_current=is_current)  # Just evicted.

    async def _evicted_record(self, call: RecordCall, *, is_current: bool) -> HistoryReply:
        """Report on a task that is not in memory. `is_current` means this node has caught up."""
        stored = await self._lookups.record(call)
        if stored is None and not is_current:
            raise NotReady(
                "this node does not know the task, but it cannot reach a leader; try again",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )
        lacks_history = stored is None and self._history.link is None
        failure = SWITCHED_OFF if lacks_history else ""
        coverage = self._history.coverage(is_current=is_current, failure=failure)
        record = stored or _empty_answer(call, now_ms=0)
        return await self._reads.run(
            lambda machine: _report(machine, call, record, coverage, self._replica.wall_ms)
        )


def answer_from_memory(machine: Machine, call: HistoryRead, coverage: Coverage) -> HistoryReply:
    """Answer a read without any history."""
    now_ms = machine.wall_now_ms
    return _complete(machine, call, _empty_answer(call, now_ms), coverage, 0, now_ms)


def _empty_answer(call: HistoryRead, now_ms: int) -> Any:
    match call:
        case SearchCall():
            return SearchPage([], None, _NO_GAPS)
        case RecordCall():
            return StoredRecord(None, None, [], None, None)
        case StatisticsCall():
            span_ms = SPAN_MS[call.span]
            return Statistics(now_ms - span_ms, now_ms, span_ms, [], [], _NO_GAPS)
        case SortedStatisticsCall():
            empty = _empty_answer(StatisticsCall(call.span), now_ms)
            previous = StatisticsPeriod(call.span, now_ms).previous(None, now_ms)
            return structs.replace(empty, previous=previous if call.is_comparison else None)
        case HistogramsCall():
            period = StatisticsPeriod(call.span, call.until_ms or now_ms)
            times = period.from_ms, period.until_ms, period.step_ms
            return Histograms(*times, [], [], False, None, period.until_ms, _NO_GAPS)
        case ErrorsCall():
            return ErrorList([], False, _NO_GAPS)
        case WorkflowsCall():
            return StoredWorkflows(WorkflowList([], None, _NO_GAPS), [])
        case WorkflowCall():
            return Workflow([], False, _NO_GAPS)
        case ScheduleRunsCall():
            return ScheduleRuns([], _NO_GAPS)
        case _:
            assert_never(call)


def _complete(
    machine: Machine,
    call: HistoryRead,
    stored: Any,
    coverage: Coverage,
    recorded_until_ms: int,
    now_ms: int,
) -> HistoryReply:
    """Add what only the state machine knows to the history's answer."""
    reply: Any = stored
    match call:
        case SearchCall():
            live = in_memory.search(machine, call, stored.next_before or 0, recorded_until_ms)
            if coverage.gaps:
                missing = filter(partial(_may_be_unrecorded, machine, coverage), live.tasks)
                live = structs.replace(live, tasks=list(missing))
            stored, live = in_memory.narrowed_to_id(call, stored, live)
            reply = _merged(stored, live, call.count_max)
        case RecordCall():
            return _report(machine, call, stored, coverage, now_ms)
        case WorkflowsCall():
            reply = _with_live_counts(machine, stored)
        case WorkflowCall():
            tasks = list(stored.tasks)
            for at, task in enumerate(tasks):
                if task.state is None and (record := _live_task(machine, task.id, at + 1)):
                    state = in_memory.shown_state(record)
                    tasks[at] = structs.replace(task, state=state, wait=wait_of(record))
            reply = structs.replace(stored, tasks=tasks)
        case ScheduleRunsCall():
            reply = ScheduleRuns([live_run(machine, run) for run in stored.runs], coverage)
        case _:
            pass
    completed: HistoryReply = structs.replace(reply, coverage=coverage)
    return completed


def _may_be_unrecorded(machine: Machine, coverage: Coverage, task: TaskSummary) -> bool:
    """Outside its gaps the history decides, because only it knows that a done task has failed."""
    at_ms = task.finished_at_ms or 0
    if task.state != ShownState.DONE or not machine.is_recorded(task.queue):
        return True
    return any(gap.from_ms <= at_ms <= gap.until_ms for gap in coverage.gaps)


def _merged(stored: SearchPage, live: SearchPage, count_max: int) -> SearchPage:
    """Combine two pages, down to the sequence number that both searches have reached."""
    reached = max(stored.next_before or 0, live.next_before or 0)
    by_sequence = {task.sequence: task for task in (*live.tasks, *stored.tasks)}
    tasks = [by_sequence[key] for key in sorted(by_sequence, reverse=True) if key >= reached]
    if len(tasks) > count_max:
        return SearchPage(tasks[:count_max], tasks[count_max - 1].sequence, _NO_GAPS)
    return SearchPage(tasks, reached or None, _NO_GAPS)


def _report(
    machine: Machine, call: RecordCall, stored: StoredRecord, coverage: Coverage, now_ms: int
) -> TaskReport:
    task, status, attempts = stored.task, stored.status, stored.attempts
    live = machine.record_of(call.task_id)
    if live is not None and (task is None or task.sequence != live.sequence):
        task, status = in_memory.summary(machine, live), machine.task(live.id)
    if task is None or status is None or not in_memory.is_in_scope(task.queue, call.scope):
        text = "there is no such task, or its record has passed the retention or was erased"
        raise UnknownTask(f"{text}. {coverage.notice}" if coverage.notice else text)
    # The id may have belonged to an earlier task, and the history may lack the newest attempts.
    attempts = [attempt for attempt in attempts if attempt.began_at_ms >= task.enqueued_at_ms]
    known = {(attempt.number, attempt.began_at_ms) for attempt in attempts}
    for attempt in status.history:
        if (attempt.number, attempt.began_at_ms) not in known:
            attempts.append(AttemptRecord(*structs.astuple(attempt)))
    attempts.sort(key=lambda attempt: attempt.began_at_ms)
    if status.state not in TERMINAL_STATES and status.worker and status.leased_at_ms:
        attempts.append(
            AttemptRecord(status.attempts, status.worker, status.leased_at_ms, None, "running")
        )
    steps, code = None, status.code
    if live is not None and live.durable is not None:
        listed = step_list(live)
        steps = _without_notes(listed)
        code = code_of(listed.steps, listed.failures, listed.open_waits)
    elif status.steps or status.failed_steps or status.divergence:
        steps = StepList(
            task.id, status.steps, failures=status.failed_steps, divergence=status.divergence
        )
    notices = [
        loss.notice
        for loss in stored.lost_data
        if loss.queue == task.queue and loss.at_ms >= task.enqueued_at_ms
    ]
    report = TaskReport(
        *(task, status.result, status.is_call, attempts, stored.workflow, stored.schedule),
        *(coverage, steps, status.is_resumable, status.replaced_by),
        code=code,
        lost_data=notices[: lost_data.NOTICES_MAX] or None,
    )
    return timelines.with_timeline(machine, report, status, stored, call.scope, now_ms)


def _without_notes(steps: StepList) -> StepList:
    """Remove the notes, which workers store only for replays and which are never displayed."""
    return structs.replace(
        steps,
        steps=[structs.replace(step, note=b"") for step in steps.steps],
        failures=[structs.replace(failure, note=b"") for failure in steps.failures],
        open_waits=[structs.replace(wait, note=b"") for wait in steps.open_waits],
    )


def _live_task(machine: Machine, task_id: bytes, count: int) -> TaskRecord | None:
    if not count % 500:
        pause()
    return machine.record_of(task_id)


def _with_live_counts(machine: Machine, stored: StoredWorkflows) -> WorkflowList:
    workflows = list(stored.page.workflows)
    for position, unfinished in enumerate(stored.unfinished):
        counts, waiting = Counter(workflows[position].counts), 0
        for count, task_id in enumerate(unfinished, 1):
            task = _live_task(machine, task_id, count)
            counts["unknown" if task is None else str(in_memory.shown_state(task))] += 1
            waiting += task is not None and is_waiting(task)
        workflows[position] = structs.replace(
            workflows[position], counts=dict(counts), waiting=waiting
        )
    return structs.replace(stored.page, workflows=workflows)


def live_run(machine: Machine, run: ScheduleRun) -> ScheduleRun:
    """Return a run with its current state, if the history has no outcome for it."""
    task = None if run.state else machine.record_of(run.task_id)
    if task is None:
        return run
    state, error = in_memory.shown_state(task), in_memory.latest_error(task)
    return structs.replace(
        run,
        state=state,
        finished_at_ms=task.finished_at_ms or None,
        error=error,
        wait=wait_of(task),
    )
