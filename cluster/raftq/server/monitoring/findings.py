"""Finds the problems with tasks and with the history that an operator must know about."""

import asyncio
import shlex
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, NamedTuple
from uuid import UUID

from msgspec import structs

from raftq.consensus.background.long_reads import LongReads
from raftq.consensus.background.pausable import pause
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.core.state.refined_states import needed_code
from raftq.core.tasks.task import LEASED
from raftq.history.gaps import gaps_without
from raftq.history.messages import GetFailures, GetSlowdowns
from raftq.history.slowdowns import Slowdown
from raftq.presentation.timeline_layout import paced
from raftq.protocol import limits
from raftq.protocol.history import ScheduleRun, ShownState, TaskFinding, TaskFindings
from raftq.protocol.replies import Finding
from raftq.protocol.stacks import HANGING_MS
from raftq.protocol.waiting import code_advice
from raftq.server.history.answers import live_run
from raftq.server.history.in_memory import is_in_scope
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import History, describe_gap
from raftq.server.monitoring.growing_backlogs import GROWING_BACKLOG, GrowingBacklogs
from raftq.server.monitoring.skipping_schedules import SKIPPING_SCHEDULE, skipping_schedules
from raftq.server.presence.workers import ReportedStacks

_WINDOW_MS: Final = 15 * limits.MINUTE_MS
_FAILURES_MIN: Final = 5
_FAILURE_RATIO_MIN: Final = 0.25
_UNSERVED_MS: Final = 15 * limits.SECOND_MS
_UNCHANGED_MS_MIN: Final = 30 * limits.SECOND_MS
_FINDINGS_MAX: Final = 200
_TASKS_COUNTED_MAX: Final = 20_000
_READ_SECONDS: Final = 2.0
_REUSE_PER_READ_SECOND: Final = 20
"""A search for slowdowns that takes 0.1 s is reused for 2 s."""
_SLOWDOWNS_SECONDS: Final = 3.0
_FAILED: Final = (ShownState.DEAD, ShownState.FAILED, ShownState.EXPIRED)
_NOTES: Final = ("long_task", SKIPPING_SCHEDULE, GROWING_BACKLOG)
"""The codes of the findings that may be intended."""
_Failures = tuple[list[tuple[str, str, int, int]], list[list[ScheduleRun]]]
_Slowdowns = list[tuple[str, str, Slowdown]]


class TaskProblems:
    """Runs on the leader. `served` returns a test of whether a queue has a worker."""

    def __init__(
        self,
        replica: Replica,
        history: History,
        stacks: ReportedStacks,
        *,
        served: Callable[[], Callable[[str], bool]],
    ) -> None:
        self.replica = replica
        self.history = history
        self.served = served
        self.stacks = stacks

        self.backlogs = GrowingBacklogs(replica)
        self._reads: LongReads[list[TaskFinding]] = LongReads(replica)
        self._last_search: tuple[_Slowdowns, str] = [], ""
        self._fresh_until = 0.0
        self._searching = asyncio.Lock()

    async def find(self, scope: list[str]) -> TaskFindings:
        now_ms, failure = self.replica.wall_ms, ""
        schedules = self.replica.machine.schedules
        names = [row.name for row in schedules.rows() if not row.schedule.paused]
        stored: _Failures = ([], [])
        try:
            request = GetFailures(now_ms - _WINDOW_MS, names)
            stored = await self.history.ask(request, _Failures, _READ_SECONDS)
        except HistoryUnavailable as error:
            failure = str(error)
        failure_counts, schedule_runs = stored
        latest_runs = dict(zip(names, schedule_runs or [[] for _ in names], strict=True))
        slowdowns, search_failure = ([], "") if failure else await self._search_slowdowns()

        def gather(machine: Machine) -> list[TaskFinding]:
            kinds = (
                long_attempts(self.stacks, machine, now_ms),
                _failing_tasks(failure_counts),
                _slow_tasks(slowdowns, now_ms),
                _failing_schedules(machine, latest_runs),
                skipping_schedules(machine, latest_runs),
                paced(self.backlogs.notes(), pause, step=10),
                _unserved_queues(machine, self.served(), now_ms),
                _tasks_needing_code(machine),
            )
            findings: list[TaskFinding] = []
            for kind in kinds:
                visible = (finding for finding in kind if is_in_scope(finding.queue, scope))
                findings += islice(visible, _FINDINGS_MAX)
            return findings

        coverage = self.history.coverage(failure=failure, since_ms=now_ms - _WINDOW_MS)
        if search_failure:
            notice = f"{coverage.notice} Slow tasks were not checked: {search_failure}.".strip()
            coverage = structs.replace(coverage, notice=notice, is_available=False)
        findings = await self._reads.run(gather)
        problems = [finding for finding in findings if finding.code not in _NOTES]
        notes = [finding for finding in findings if finding.code in _NOTES]
        return TaskFindings(problems, coverage, checks_slowdowns=True, notes=notes)

    async def _search_slowdowns(self) -> tuple[_Slowdowns, str]:
        """Return the slowdowns, and why the search failed if it did.

        To limit the load, a slower search is cached for longer, even if it timed out.
        """
        clock = asyncio.get_running_loop().time
        async with self._searching:
            if (began_at := clock()) >= self._fresh_until:
                request = GetSlowdowns(self.replica.wall_ms)
                try:
                    found = await self.history.ask(request, _Slowdowns, _SLOWDOWNS_SECONDS)
                    self._last_search = found, ""
                except HistoryUnavailable as error:
                    self._last_search = [], str(error)
                self._fresh_until = clock() + (clock() - began_at) * _REUSE_PER_READ_SECOND
        return self._last_search


class _AttemptGroup(NamedTuple):
    name: str
    queue: str
    place: str = ""
    """Empty for attempts that keep moving or have no stack."""
    is_hanging: bool = False


def long_attempts(stacks: ReportedStacks, machine: Machine, now_ms: int) -> Iterator[TaskFinding]:
    """Yield findings about attempts whose stack has stopped changing, or whose lease is old.

    Attempts with the same name, queue and place in the code share a finding. Hanging ones come
    first, and then the largest groups.
    """
    groups = _group_long_attempts(stacks, machine, now_ms)
    by_urgency = sorted(groups, key=lambda group: (not group.is_hanging, -len(groups[group])))
    for group in paced(by_urgency, pause):
        yield _long_attempt_finding(group, groups[group])


def _group_long_attempts(
    stacks: ReportedStacks, machine: Machine, now_ms: int
) -> dict[_AttemptGroup, list[tuple[int, bytes]]]:
    """Return the duration in milliseconds and the task id of each long attempt, by group.

    The duration is how long a stuck attempt's stack has been unchanged, or else the lease's age.
    """
    groups: dict[_AttemptGroup, list[tuple[int, bytes]]] = {}
    for task in paced(machine.leased_records(), pause):
        if task.state is not LEASED or task.lease is None:
            continue
        group = _AttemptGroup(task.label.name or "", task.queue)
        stack, attempt = stacks.sample_of(task) or (None, None)
        if stack and attempt and attempt.unchanged_ms >= _UNCHANGED_MS_MIN:
            if stack.place:
                place = stack.place  # For example, "courier.py:41".
            elif attempt.steps:
                place = f"step {attempt.steps[0]!r}"
            else:
                place = "one place"  # The finding reads "has been in one place for ...".
            group = group._replace(place=place, is_hanging=attempt.is_hanging)
            groups.setdefault(group, []).append((attempt.unchanged_ms, task.id))
        elif task.lease.granted_at_ms:  # It is 0 if the time of the grant is unknown.
            leased_ms = now_ms - task.lease.granted_at_ms
            if leased_ms >= HANGING_MS:
                groups.setdefault(group, []).append((leased_ms, task.id))
    return groups


def _long_attempt_finding(group: _AttemptGroup, durations: list[tuple[int, bytes]]) -> TaskFinding:
    """Describe a group of long attempts, each given as its milliseconds and its task id."""
    name, queue, place, is_hanging = group
    (shortest_ms, _), (longest_ms, task_id) = min(durations), max(durations)
    shortest, longest = _span(shortest_ms), _span(longest_ms)
    span = shortest if shortest == longest else f"{shortest} to {longest}"
    noun, verb = ("task", "has") if len(durations) == 1 else ("tasks", "have")
    tasks = f"{len(durations):,} {name or 'unnamed'} {noun} of the queue {queue}"
    where = f"in {place}" if place else "leased"
    text = f"{tasks} {verb} been {where} for {span}"
    advice = f"inspect the longest with `raftq task show {UUID(bytes=task_id)}`"
    if is_hanging:
        minutes = shortest_ms // limits.MINUTE_MS
        options = f"--queue {queue} --name {shlex.quote(name)} --running-for {minutes}m"
        advice += f"; add a timeout, and restart with `raftq task restart {options}`"
        advice += ", which may repeat work"
    code = "hanging_task" if is_hanging else "long_task"
    return TaskFinding(code, name, queue, text, advice, task_id)


def _span(duration_ms: int) -> str:
    minutes = duration_ms // limits.MINUTE_MS
    return f"{minutes:,} min" if minutes else f"{duration_ms // limits.SECOND_MS} s"


def _failing_tasks(counts: list[tuple[str, str, int, int]]) -> Iterator[TaskFinding]:
    for name, queue, runs, failures in counts:
        if failures >= max(_FAILURES_MIN, _FAILURE_RATIO_MIN * runs):
            tasks = f"{name or 'unnamed tasks'} in {queue}"
            text = f"{failures:,} of {runs:,} attempts of {tasks} failed in the last 15 min"
            advice = f"see why with `raftq errors --queue {queue}`"
            yield TaskFinding("failing_task", name, queue, text, advice)


def _slow_tasks(slowdowns: _Slowdowns, now_ms: int) -> Iterator[TaskFinding]:
    for name, queue, (usual_ms, latest_ms, began_at_ms) in slowdowns:
        minutes = max((now_ms - began_at_ms) // limits.MINUTE_MS, 1)
        text = (
            f"the median run time of {name or 'unnamed tasks'} in {queue} rose from "
            f"{_duration(usual_ms)} to {_duration(latest_ms)} about {minutes} min ago"
        )
        options = f"--name {shlex.quote(name)} " if name else ""
        advice = f"see its times with `raftq stats {options}--queue {queue} --compare`"
        yield TaskFinding("slow_task", name, queue, text, advice)


def _duration(duration_ms: int) -> str:
    return f"{duration_ms} ms" if duration_ms < 1_000 else f"{duration_ms / 1_000:,.1f} s"


def _failing_schedules(
    machine: Machine, latest: dict[str, list[ScheduleRun]]
) -> Iterator[TaskFinding]:
    """A schedule fails if its latest finished run did, or if its last runs are all retrying."""
    for name, stored in paced(latest.items(), pause, step=200):
        runs = [live_run(machine, run) for run in stored]
        finished = next((run for run in runs if run.finished_at_ms), None)
        failing = [run for run in runs if run.error and run.state is not ShownState.DONE]
        if finished is not None and finished.state in _FAILED:
            text = f"the last run of the schedule {name} is {finished.state}"
            yield _schedule_finding(name, finished, text)
        elif finished is None and len(failing) > 1:
            text = f"the last {len(failing)} runs of the schedule {name} are failing"
            yield _schedule_finding(name, failing[0], text)


def _schedule_finding(name: str, run: ScheduleRun, text: str) -> TaskFinding:
    if reason := run.error.partition("\n")[0]:
        text += f": {reason[:200]}"
    advice = f"see its runs with `raftq schedule runs {name}`"
    return TaskFinding("failing_schedule", name, run.queue, text, advice)


def _unserved_queues(
    machine: Machine, is_served: Callable[[str], bool], now_ms: int
) -> Iterator[TaskFinding]:
    for queue in paced(machine.queues(), pause):
        if not machine.ready_count(queue) or queue in machine.expiring_queues or is_served(queue):
            continue
        counts, due_at_ms = machine.queue(queue).counts, machine.oldest_due_at_ms(queue) or now_ms
        if not counts["leased"] and now_ms - due_at_ms >= _UNSERVED_MS:
            text = f"no worker serves the queue {queue}, which has {counts['ready']:,} ready tasks"
            advice = "start a worker for it, or pause the queue if that is intended"
            yield TaskFinding("no_worker", queue, queue, text, advice)


def _tasks_needing_code(machine: Machine) -> Iterator[TaskFinding]:
    """Yield findings about tasks that wait for a worker with a newer version of their code."""
    tasks = machine.needing_code(_TASKS_COUNTED_MAX)
    groups: dict[tuple[str, str, str], list[bytes]] = {}
    for task in paced(tasks, pause):
        if code := needed_code(task):  # It may have woken while `paced` yielded.
            groups.setdefault((task.label.name or "", task.queue, code), []).append(task.id)
    for (name, queue, code), ids in paced(sorted(groups.items()), pause):
        count = f"at least {len(ids):,}" if len(tasks) == _TASKS_COUNTED_MAX else f"{len(ids):,}"
        noun, verb = ("task", "waits") if len(ids) == 1 else ("tasks", "wait")
        text = f"{count} {name or 'unnamed'} {noun} in {queue} {verb} for newer code ({code})"
        yield TaskFinding("needs_code", name, queue, text, code_advice(min(ids), code))


def are_results_cut(history: History, now_ms: int) -> bool:
    """Return whether the history removed a result before its TTL ended, in the last hour."""
    cut_at_ms = history.status.results_cut_at_ms
    return bool(cut_at_ms) and now_ms - cut_at_ms < limits.HOUR_MS


def history_findings(history: History, node: str, now_ms: int) -> Iterator[Finding]:
    if history.link is None:
        return
    if problem := history.link.problem:
        text = f"the history of {node} is not being written: {problem}"
        advice = "check its disk and its log; the queue is not affected"
        yield Finding("history_unavailable", text, advice)
    elif gaps := [gap for gap in history.gaps() if gap.from_ms]:
        text = f"the history of {node} has no records {describe_gap(gaps[-1])}"
        is_lost = not gaps_without(history.status.gaps[-1:], history.lost)
        advice = "no node has them" if is_lost else "it copies them from a peer that has them"
        yield Finding("history_gap", text, advice, is_note=True)
    status = history.status
    if status.is_disk_short and not history.link.problem:
        text = (
            f"the disk of {node} is short, so its history keeps only the "
            f"{status.size_bytes // limits.MIB:,} MiB of results that are still readable"
        )
        advice = "free disk space, or lower history_mib to give up the oldest results"
        yield Finding("history_disk_short", text, advice)
    is_recent = are_results_cut(history, now_ms)
    if is_recent or status.cut.until_ms > now_ms:
        effect = "reads ask its peers for them"
        if history.is_cut_everywhere:
            effect = "no other node has all of them, so they may read as missing"
        text = f"the history of {node} has removed results before their TTL ended; {effect}"
        advice = "raise history_mib or free disk space on every node, or shorten the result TTL"
        yield Finding("results_cut", text, advice, is_note=not is_recent)
