"""Merges the histories of all groups. A group that does not answer is reported in `Coverage`.

A page cursor has 64 bits for each group, in order of their numbers, which hold that group's own
cursor. A cursor of the home group alone is therefore valid too.
"""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec import structs

from raftq.client.groups.by_task import Handler
from raftq.client.groups.directory import Directory, RaftGroup
from raftq.client.groups.totals import added, by_key
from raftq.protocol.errors import OutcomeUnknown, UnavailableError
from raftq.protocol.fields import Consistency
from raftq.protocol.history import (
    Coverage,
    ErrorGroup,
    ErrorList,
    ErrorsCall,
    FindingsCall,
    Percentiles,
    SearchCall,
    SearchPage,
    StatisticsCall,
    TaskFindings,
    WorkflowList,
    WorkflowsCall,
)
from raftq.protocol.placement import HOME

CURSOR_BITS: Final = 64
_FINISHED: Final = 1
"""The cursor of a group without further rows, because sequence numbers start at 1."""
_SKIPPED: Final = (1 << CURSOR_BITS) - 1
"""The cursor of a group that did not answer. Later pages report that without waiting for it."""
_TABLE_SECONDS: Final = 1.0
_SILENCE: Final = (UnavailableError, OutcomeUnknown)


async def _groups(directory: Directory, call: object, timeout: float) -> list[RaftGroup]:
    """Return the groups to ask. Like the history itself, this works without a leader."""
    try:
        await directory.refresh(min(timeout, _TABLE_SECONDS))
    except _SILENCE:
        if directory.home.view is None:
            await directory.refresh(timeout, Consistency.STALE)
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
    silent = Coverage(notice="it did not answer, so its tasks are missing", is_available=False)
    parts = dict.fromkeys(sorted([*asked, *skipped]), silent)
    parts.update({number: reply.coverage for number, reply in replies.items()})
    notices = [f"group {number}: {part.notice}" for number, part in parts.items() if part.notice]
    return replies, Coverage(
        next((part.node for part in parts.values() if part.node), ""),
        "; ".join(notices),
        all(part.is_available for part in parts.values()),
        all(part.is_current for part in parts.values()),
        [gap for part in parts.values() for gap in part.gaps],
        max(part.trimmed_until_ms or 0 for part in parts.values()) or None,
    )


async def _ask_all(
    directory: Directory, call: object, timeout: float
) -> tuple[dict[int, Any], Coverage]:
    return await _ask(dict.fromkeys(await _groups(directory, call, timeout), call), timeout)


async def _page(directory: Directory, call: SearchCall | WorkflowsCall, timeout: float) -> object:
    """Merge one page of each group by time, keeping each group's own order."""
    is_search = isinstance(call, SearchCall)
    field, time = ("tasks", "enqueued_at_ms") if is_search else ("workflows", "created_at_ms")
    groups = await _groups(directory, call, timeout)
    numbers = [group.number for group in groups]
    cursors = {number: call.before >> CURSOR_BITS * number & _SKIPPED for number in numbers}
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


def _percentiles(rows: Sequence[Any], field: str) -> Percentiles | None:
    """Approximate the percentiles by the groups' mean, weighted by their runs."""
    known = [(getattr(row, field), max(row.runs, 1)) for row in rows if getattr(row, field)]
    if not known:
        return None
    runs = sum(weight for _, weight in known)
    names = ("p50", "p95", "p99")
    sums = [sum(getattr(times, name) * weight for times, weight in known) for name in names]
    return Percentiles(*(round(total / runs) for total in sums))


def _attempts(rows: Sequence[Any]) -> Any:
    wait, run = _percentiles(rows, "wait"), _percentiles(rows, "run")
    return added(rows, "runs", "failures", wait=wait, run=run)


async def _statistics(directory: Directory, call: StatisticsCall, timeout: float) -> object:
    replies, coverage = await _ask_all(directory, call, timeout)
    parts = list(replies.values())
    names = map(_attempts, by_key([part.names for part in parts], lambda row: row.name))
    points = map(_attempts, by_key([part.points for part in parts], lambda row: row.at_ms))
    return structs.replace(
        parts[0],
        step_ms=min(part.step_ms for part in parts),
        from_ms=min(part.from_ms for part in parts),
        until_ms=max(part.until_ms for part in parts),
        names=sorted(names, key=lambda row: (-row.failures, -row.runs, row.name or "")),
        points=sorted(points, key=lambda row: row.at_ms),
        coverage=coverage,
    )


def _error_total(rows: list[ErrorGroup]) -> ErrorGroup:
    rows.sort(key=lambda row: -row.last_at_ms)
    return added(rows, "count", first_at_ms=min(row.first_at_ms for row in rows))


async def _errors(directory: Directory, call: ErrorsCall, timeout: float) -> object:
    replies, coverage = await _ask_all(directory, call, timeout)
    lists = [reply.groups for reply in replies.values()]
    same = by_key(lists, lambda row: (row.name, row.queue, row.group))
    errors = sorted(map(_error_total, same), key=lambda row: (-row.count, -row.last_at_ms))
    return ErrorList(errors, any(reply.has_more for reply in replies.values()), coverage)


async def _findings(directory: Directory, call: FindingsCall, timeout: float) -> object:
    replies, coverage = await _ask_all(directory, call, timeout)
    findings = [
        row if number == HOME else structs.replace(row, text=f"group {number}: {row.text}")
        for number, reply in replies.items()
        for row in reply.findings
    ]
    return TaskFindings(findings, coverage)


HANDLERS: Final[Mapping[type, Handler]] = {
    SearchCall: _page,
    WorkflowsCall: _page,
    StatisticsCall: _statistics,
    ErrorsCall: _errors,
    FindingsCall: _findings,
}
