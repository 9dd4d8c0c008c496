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
from raftq.protocol.errors import NoLeader, OutcomeUnknown, RaftqError, UnavailableError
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
    errors = [each for each in outcomes if isinstance(each, BaseException)]
    for error in errors:
        if not isinstance(error, _SILENCE) or len(errors) == len(outcomes):
            raise error
    found: dict[int, Any] = dict.fromkeys(skipped, NoLeader(""))
    found.update(zip((each.number for each in calls), outcomes, strict=True))
    replies = {number: x for number, x in found.items() if not isinstance(x, RaftqError)}
    silent = Coverage(notice="it did not answer, so its tasks are missing", is_available=False)
    parts = {x: replies[x].coverage if x in replies else silent for x in sorted(found)}
    return replies, Coverage(
        next((each.node for each in parts.values() if each.node), ""),
        "; ".join(f"group {number}: {x.notice}" for number, x in parts.items() if x.notice),
        all(each.is_available for each in parts.values()),
        all(each.is_current for each in parts.values()),
        [gap for each in parts.values() for gap in each.gaps],
        max(each.trimmed_until_ms or 0 for each in parts.values()) or None,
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
    cursors = {x.number: call.before >> CURSOR_BITS * x.number & _SKIPPED for x in groups}
    skipped = [number for number, cursor in cursors.items() if cursor == _SKIPPED]
    calls = {
        each: structs.replace(call, before=cursors[each.number])
        for each in groups
        if each.number not in skipped
    }
    pages, coverage = await _ask(calls, timeout, skipped)
    left = {number: deque(getattr(page, field)) for number, page in pages.items()}
    rows: list[Any] = []
    # Once a group with further pages has no rows left, its next row may be the newest.
    while len(rows) < call.count_max and all(left[x] or not pages[x].next_before for x in pages):
        waiting = [each for each in left.values() if each]
        if not waiting:
            break
        rows.append(max(waiting, key=lambda each: getattr(each[0], time)).popleft())
    cursors = dict.fromkeys(cursors, _SKIPPED)
    for number, page in pages.items():
        rest = left[number]
        cursors[number] = rest[0].sequence + 1 if rest else page.next_before or _FINISHED
    cursor = sum(each << CURSOR_BITS * number for number, each in cursors.items())
    has_more = any(cursors[number] != _FINISHED for number in pages)
    return (SearchPage if is_search else WorkflowList)(rows, cursor if has_more else None, coverage)


def _percentiles(rows: Sequence[Any], field: str) -> Percentiles | None:
    """Approximate the percentiles by the groups' mean, weighted by their runs."""
    known = [(getattr(each, field), max(each.runs, 1)) for each in rows if getattr(each, field)]
    if not known:
        return None
    runs = sum(weight for _, weight in known)
    sums = (sum(getattr(x, name) * weight for x, weight in known) for name in ("p50", "p95", "p99"))
    return Percentiles(*(round(each / runs) for each in sums))


def _attempts(rows: Sequence[Any]) -> Any:
    wait, run = _percentiles(rows, "wait"), _percentiles(rows, "run")
    return added(rows, "runs", "failures", wait=wait, run=run)


async def _statistics(directory: Directory, call: StatisticsCall, timeout: float) -> object:
    replies, coverage = await _ask_all(directory, call, timeout)
    parts = list(replies.values())
    names = map(_attempts, by_key([each.names for each in parts], lambda each: each.name))
    points = map(_attempts, by_key([each.points for each in parts], lambda each: each.at_ms))
    return structs.replace(
        parts[0],
        step_ms=min(each.step_ms for each in parts),
        from_ms=min(each.from_ms for each in parts),
        until_ms=max(each.until_ms for each in parts),
        names=sorted(names, key=lambda each: (-each.failures, -each.runs, each.name or "")),
        points=sorted(points, key=lambda each: each.at_ms),
        coverage=coverage,
    )


def _error_total(rows: list[ErrorGroup]) -> ErrorGroup:
    rows.sort(key=lambda each: -each.last_at_ms)
    return added(rows, "count", first_at_ms=min(each.first_at_ms for each in rows))


async def _errors(directory: Directory, call: ErrorsCall, timeout: float) -> object:
    replies, coverage = await _ask_all(directory, call, timeout)
    same = by_key([each.groups for each in replies.values()], lambda x: (x.name, x.queue, x.group))
    errors = sorted(map(_error_total, same), key=lambda each: (-each.count, -each.last_at_ms))
    return ErrorList(errors, any(each.has_more for each in replies.values()), coverage)


async def _findings(directory: Directory, call: FindingsCall, timeout: float) -> object:
    replies, coverage = await _ask_all(directory, call, timeout)
    findings = [
        each if number == HOME else structs.replace(each, text=f"group {number}: {each.text}")
        for number, reply in replies.items()
        for each in reply.findings
    ]
    return TaskFindings(findings, coverage)


HANDLERS: Final[Mapping[type, Handler]] = {
    SearchCall: _page,
    WorkflowsCall: _page,
    StatisticsCall: _statistics,
    ErrorsCall: _errors,
    FindingsCall: _findings,
}
