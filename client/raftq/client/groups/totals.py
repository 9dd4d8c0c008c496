"""Combines the counts and lists of all groups. A group that does not answer fails the call.

The lists of queues and workers are read to their ends and returned as one page, because a page
boundary of one group means nothing in another.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from msgspec import Struct, structs

from raftq.client.groups.by_task import Handler, from_all, group_of
from raftq.client.groups.directory import Directory
from raftq.client.groups.paging import groups_with
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.transport.fail_fast import RECHECK_SECONDS
from raftq.protocol import limits
from raftq.protocol.calls import NamesCall, QueueCall, QueuesCall, ResumesCall, WorkersCall
from raftq.protocol.errors import InvalidRequest, UnavailableError
from raftq.protocol.placement import HOME, spread_group
from raftq.protocol.replies import NameList, QueueList, QueueStatus, WorkerList, WorkerStatus

S = TypeVar("S", bound=Struct)


def added(rows: Sequence[S], *fields: str, **changes: object) -> S:
    """Return the first row with the sums of some fields of all rows, and with other changes."""
    sums = {field: sum(getattr(row, field) for row in rows) for field in fields}
    return structs.replace(rows[0], **sums, **changes)


def by_key(lists: Iterable[Iterable[S]], key: Callable[[S], Hashable]) -> list[list[S]]:
    """Collect the rows that have the same key, in order of their first appearance."""
    rows_by_key: dict[Hashable, list[S]] = {}
    for rows in lists:
        for row in rows:
            rows_by_key.setdefault(key(row), []).append(row)
    return list(rows_by_key.values())


async def _whole_lists(
    directory: Directory, call: QueuesCall | WorkersCall, field: str, timeout: float
) -> list[list[Any]]:
    async def read(group: RaftGroup) -> list[Any]:
        rows: list[Any] = []
        after = None
        while True:
            page: Any = await group.call(structs.replace(call, after=after), timeout)
            rows += getattr(page, field)
            if (after := page.next_after) is None:
                return rows

    return await from_all(map(read, await groups_with(directory, None, timeout, call.consistency)))


def _queue_total(rows: Sequence[QueueStatus]) -> QueueStatus:
    """Add up a queue. Its settings are those of the first row, which is the home group's."""
    counts = {state: sum(row.counts.get(state, 0) for row in rows) for state in rows[0].counts}
    oldest = min((row.oldest_ready_at_ms for row in rows if row.oldest_ready_at_ms), default=None)
    parked_ms = min(filter(None, [row.oldest_parked_at_ms for row in rows]), default=None)
    sums = ("enqueued", "payload_bytes", "retrying", "waiting", "parked")
    return added(
        rows, *sums, counts=counts, oldest_ready_at_ms=oldest, oldest_parked_at_ms=parked_ms
    )


async def _queue(directory: Directory, call: QueueCall, timeout: float) -> object:
    groups = await groups_with(directory, call.queue, timeout, call.consistency)
    rows: list[Any] = await from_all([group.call(call, timeout) for group in groups])
    return _queue_total(rows)


async def _queues(directory: Directory, call: QueuesCall, timeout: float) -> object:
    lists = await _whole_lists(directory, call, "queues", timeout)
    queues = [_queue_total(rows) for rows in by_key(lists, lambda row: row.queue)]
    names = [None, *(row.queue for row in queues)]
    if call.after not in names:
        raise InvalidRequest(f"invalid page cursor: there is no queue {call.after}")
    return QueueList(queues[names.index(call.after) :])


async def _names(directory: Directory, call: NamesCall, timeout: float) -> object:
    groups = await groups_with(directory, None, timeout, call.consistency)
    replies: list[Any] = await from_all([group.call(call, timeout) for group in groups])
    sums = ("enqueued", "unfinished", "dead", "runs", "failures", "wait_ms", "run_ms")
    lists = [reply.names for reply in replies]
    names = [added(rows, *sums) for rows in by_key(lists, lambda row: row.name)]
    return NameList(sorted(names, key=lambda row: row.name))


def _worker_total(rows: Sequence[WorkerStatus]) -> WorkerStatus:
    tasks = sorted((task for row in rows for task in row.tasks), key=lambda task: task.leased_at_ms)
    return added(
        rows,
        "leased",
        about=next((row.about for row in rows if row.about is not None), None),
        silent_ms=min((row.silent_ms for row in rows if row.silent_ms is not None), default=None),
        tasks=tasks[: limits.TASKS_LISTED_PER_WORKER_MAX],
    )


async def _workers(directory: Directory, call: WorkersCall, timeout: float) -> object:
    lists = await _whole_lists(directory, call, "workers", timeout)
    workers = [_worker_total(rows) for rows in by_key(lists, lambda row: row.worker)]
    remaining = [row for row in workers if row.worker > (call.after or "")]
    return WorkerList(sorted(remaining, key=lambda row: row.worker))


async def _resumes(directory: Directory, call: ResumesCall, timeout: float) -> object:
    if call.task_ids:  # Each group ignores the ids that it does not have.
        numbers = sorted({spread_group(task_id) or HOME for task_id in call.task_ids})
        named = dict.fromkeys([await group_of(directory, number, timeout) for number in numbers])
        groups = [group for group in named if group.holds_tasks] or [directory.home]
    else:
        groups = await groups_with(directory, call.filter.queue, timeout, call.consistency)
    replies: list[Any] = await from_all([group.call(call, timeout) for group in groups])
    if directory.home not in groups and sum(reply.dead for reply in replies) < len(call.task_ids):
        with suppress(UnavailableError):  # An id may only look like that of an extra group.
            replies.append(await directory.home.call(call, min(timeout, RECHECK_SECONDS)))
    return added(replies, "dead", "descendants", "resumable")


HANDLERS: Final[Mapping[type, Handler]] = {
    QueueCall: _queue,
    QueuesCall: _queues,
    NamesCall: _names,
    WorkersCall: _workers,
    ResumesCall: _resumes,
}
