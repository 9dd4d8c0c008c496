"""Merges the histories of all groups. A group that does not answer is reported in `Coverage`.

A page cursor has 64 bits for each group, in order of their numbers, which hold that group's own
cursor. A cursor of the home group alone is therefore valid too.
"""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, cast

from msgspec import structs

from raftq.client.groups.by_task import Handler
from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.groups.totals import added, by_key
from raftq.presentation.group_statistics import (
    SILENT,
    TOO_OLD,
    GroupMissing,
    combined_coverage,
    merged_statistics,
)
from raftq.presentation.statistics import NAMES_MAX, first_names
from raftq.protocol.errors import OutcomeUnknown, RaftqError, UnavailableError, UnknownMethod
from raftq.protocol.fields import Consistency
from raftq.protocol.history import (
    SPAN_MS,
    Coverage,
    ErrorGroup,
    ErrorList,
    ErrorsCall,
    FindingsCall,
    Histograms,
    HistogramsCall,
    PreviousPeriod,
    SearchCall,
    SearchPage,
    SortedStatisticsCall,
    Statistics,
    StatisticsCall,
    TaskFinding,
    TaskFindings,
    WorkflowList,
    WorkflowsCall,
)
from raftq.protocol.placement import HOME, spread_group

CURSOR_BITS: Final = 64
_CURSOR_MASK: Final = (1 << CURSOR_BITS) - 1
_FINISHED: Final = 1
"""The cursor of a group without further rows, because sequence numbers start at 1."""
_SKIPPED: Final = _CURSOR_MASK
"""The cursor of a group that did not answer. Later pages report that without waiting for it."""
_TABLE_SECONDS: Final = 1.0
_NO_SLOWDOWNS: Final = "the leader runs an older version of raftq, which finds no slow tasks"
_SILENCE: Final = (UnavailableError, OutcomeUnknown)


async def _groups(directory: Directory, call: object, timeout: float) -> list[RaftGroup]:
    """Return the groups to ask. Like the history itself, this works without a leader."""
    try:
        await directory.refresh(min(timeout, _TABLE_SECONDS))
    except _SILENCE:
        if directory.home.view is None:
            await directory.refresh(timeout, Consistency.STALE)
    if isinstance(call, SearchCall) and call.task_ids:
        numbers = {HOME, *map(spread_group, call.task_ids)}
        return [group for group in directory.live if group.number in numbers]
    queue = getattr(call, "queue", None)
    return directory.live if queue is None or queue in directory.home.queues else [directory.home]


async def _ask(
    calls: Mapping[RaftGroup, Any], timeout: float, skipped: Sequence[int] = ()
) -> tuple[dict[int, Any], Coverage]:
    """Return the replies by group and their combined coverage. Fail only if no group answers."""
    asking = [group.call(call, timeout) for group, call in calls.items()]
    outcomes = await asyncio.gather(*asking, return_exceptions=True)
    errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    for error in errors:
        if not isinstance(error, _SILENCE) or len(errors) == len(outcomes):
            raise error
    asked: dict[int, Any] = dict(zip((group.number for group in calls), outcomes, strict=True))
    replies = {number: reply for number, reply in asked.items() if reply not in errors}
    silent = Coverage(notice=SILENT, is_available=False)
    parts = dict.fromkeys(sorted([*asked, *skipped]), silent)
    parts.update({number: reply.coverage for number, reply in replies.items()})
    return replies, combined_coverage(parts)


async def _page(directory: Directory, call: SearchCall | WorkflowsCall, timeout: float) -> object:
    """Merge one page of each group by time, keeping each group's own order."""
    is_search = isinstance(call, SearchCall)
    field, time = ("tasks", "enqueued_at_ms") if is_search else ("workflows", "created_at_ms")
    groups = await _groups(directory, call, timeout)
    numbers = [group.number for group in groups]
    cursors = {number: (call.before >> CURSOR_BITS * number) & _CURSOR_MASK for number in numbers}
    skipped = [number for number, cursor in cursors.items() if cursor == _SKIPPED]
    calls = {
        group: structs.replace(call, before=cursors[group.number])
        for group in groups
        if group.number not in skipped
    }
    pages, coverage = await _ask(calls, timeout, skipped)
    left = {number: deque(getattr(page, field)) for number, page in pages.items()}
    rows: list[Any] = []
    # Once a group with further pages has no rows left, its next row may be the newest.
    unfinished = [left[number] for number, page in pages.items() if page.next_before]
    while len(rows) < call.count_max and all(unfinished) and any(left.values()):
        waiting = [rest for rest in left.values() if rest]
        rows.append(max(waiting, key=lambda rest: getattr(rest[0], time)).popleft())
    cursors = dict.fromkeys(cursors, _SKIPPED)
    for number, page in pages.items():
        rest = left[number]
        cursors[number] = rest[0].sequence + 1 if rest else page.next_before or _FINISHED
    before = sum(cursor << CURSOR_BITS * number for number, cursor in cursors.items())
    has_more = any(cursors[number] != _FINISHED for number in pages)
    return (SearchPage if is_search else WorkflowList)(rows, before if has_more else None, coverage)


async def _statistics(
    directory: Directory, call: StatisticsCall | SortedStatisticsCall, timeout: float
) -> object:
    if isinstance(call, StatisticsCall):
        call = SortedStatisticsCall(call.span, call.name, call.queue)
    groups = await _groups(directory, call, timeout)
    outages: dict[RaftGroup, RaftqError] = {}

    async def read(group: RaftGroup, request: HistogramsCall) -> Histograms:
        try:
            return cast(Histograms, await group.call(request, timeout))
        except _SILENCE as error:
            outages[group] = error
            raise GroupMissing(SILENT) from None
        except UnknownMethod:
            raise GroupMissing(TOO_OLD) from None

    readers = {group.number: partial(read, group) for group in groups}
    if (statistics := await merged_statistics(readers, call)) is not None:
        return statistics
    if len(outages) == len(groups):
        raise outages[groups[0]]
    # No group has histograms: their versions are too old, or their histories are unavailable.
    plain = StatisticsCall(call.span, call.name, call.queue)
    calls = {group: plain for group in groups if group not in outages}
    replies, coverage = await _ask(calls, timeout, [group.number for group in outages])
    return without_histograms(list(replies.values()), coverage, call)


def without_histograms(
    parts: Sequence[Statistics], coverage: Coverage, call: SortedStatisticsCall
) -> Statistics:
    """Merge the statistics of groups that return no histograms, such as those with older nodes.

    Counts are added up. Percentiles cannot be merged and periods cannot be compared, which the
    result's notices explain.
    """

    def merge_rows(rows: Sequence[Any]) -> Any:
        if len(rows) == 1:
            return rows[0]  # The percentiles `wait` and `run` are valid only for a single group.
        return added(rows, "runs", "failures", wait=None, run=None)

    rows_per_name = by_key([part.names for part in parts], lambda row: row.name)
    rows_per_time = by_key([part.points for part in parts], lambda row: row.at_ms)
    names, has_more = first_names(map(merge_rows, rows_per_name), call)

    notices = [coverage.notice]
    has_lost_percentiles = any(len(rows) > 1 for rows in rows_per_time)
    if has_lost_percentiles:
        notices.append("The nodes are too old to merge the percentiles of groups: upgrade them.")
    is_truncated = any(len(part.names) >= NAMES_MAX for part in parts)
    if is_truncated:
        notices.append(f"The nodes return only the {NAMES_MAX:,} names with the most failures.")

    from_ms = min(part.from_ms for part in parts)
    previous = _missing_comparison(from_ms, coverage, call) if call.is_comparison else None
    return Statistics(
        from_ms=from_ms,
        until_ms=max(part.until_ms for part in parts),
        step_ms=min(part.step_ms for part in parts),
        names=names,
        points=sorted(map(merge_rows, rows_per_time), key=lambda row: row.at_ms),
        coverage=structs.replace(coverage, notice=" ".join(filter(None, notices))),
        has_more=has_more or is_truncated,
        previous=previous,
    )


def _missing_comparison(
    until_ms: int, coverage: Coverage, call: SortedStatisticsCall
) -> PreviousPeriod:
    """Return the period that ends at `until_ms`, with a notice of why it has no statistics."""
    reason = "the nodes are too old" if coverage.is_available else "the history is unavailable"
    notice = f"There is no comparison with the previous {call.span}: {reason}."
    return PreviousPeriod(until_ms - SPAN_MS[call.span], until_ms, is_covered=False, notice=notice)


def _error_total(rows: list[ErrorGroup]) -> ErrorGroup:
    rows.sort(key=lambda row: -row.last_at_ms)
    return added(rows, "count", first_at_ms=min(row.first_at_ms for row in rows))


async def _errors(directory: Directory, call: ErrorsCall, timeout: float) -> object:
    groups = await _groups(directory, call, timeout)
    replies, coverage = await _ask(dict.fromkeys(groups, call), timeout)
    lists = [reply.groups for reply in replies.values()]
    same = by_key(lists, lambda row: (row.name, row.queue, row.group))
    errors = sorted(map(_error_total, same), key=lambda row: (-row.count, -row.last_at_ms))
    return ErrorList(errors, any(reply.has_more for reply in replies.values()), coverage)


async def _findings(directory: Directory, call: FindingsCall, timeout: float) -> object:
    groups = await _groups(directory, call, timeout)
    replies, coverage = await _ask(dict.fromkeys(groups, call), timeout)
    findings: list[TaskFinding] = []
    notes: list[TaskFinding] = []
    slow_tasks: set[tuple[str, str]] = set()
    for number, reply in sorted(replies.items()):
        prefix = "" if number == HOME else f"group {number}: "
        notes += [structs.replace(row, text=prefix + row.text) for row in reply.notes]
        for row in reply.findings:
            if row.code == "slow_task":  # Every group of a spread queue finds the same slowdown.
                if (row.subject, row.queue) in slow_tasks:
                    continue
                slow_tasks.add((row.subject, row.queue))
            findings.append(structs.replace(row, text=prefix + row.text))
    old = [number for number, reply in replies.items() if _skips_slowdowns(reply)]
    notices = [coverage.notice, *(f"group {number}: {_NO_SLOWDOWNS}" for number in old)]
    coverage = structs.replace(coverage, notice="; ".join(filter(None, notices)))
    checks_slowdowns = all(reply.checks_slowdowns for reply in replies.values())
    return TaskFindings(findings, coverage, checks_slowdowns, notes)


def _skips_slowdowns(reply: TaskFindings) -> bool:
    return reply.coverage.is_available and not reply.checks_slowdowns


def with_version_notice(reply: TaskFindings) -> TaskFindings:
    """Add a notice to a group's findings, once, if its leader is too old to detect slow tasks."""
    if not _skips_slowdowns(reply) or _NO_SLOWDOWNS in reply.coverage.notice:
        return reply
    notice = "; ".join(filter(None, [reply.coverage.notice, _NO_SLOWDOWNS]))
    return structs.replace(reply, coverage=structs.replace(reply.coverage, notice=notice))


HANDLERS: Final[Mapping[type, Handler]] = {
    SearchCall: _page,
    WorkflowsCall: _page,
    StatisticsCall: _statistics,
    SortedStatisticsCall: _statistics,
    ErrorsCall: _errors,
    FindingsCall: _findings,
}
