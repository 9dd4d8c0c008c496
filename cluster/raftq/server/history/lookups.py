"""Reads outcomes, records and results that are no longer in memory.

Programs act on these answers, so "there is none" must be true. A node whose history may lack the
answer asks its peers. If the answer may be in a history that cannot be read, the caller is asked to
retry. A gap that every member has delays no caller, because no history will ever fill it.

What a history has removed early is a gap too, with one difference: every node trims by itself, and
at the size limit all of them do so all the time. No lookup therefore fails for such a gap, and one
that an untrimmed history would answer alone skips the peers whose last request timed out.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from functools import reduce
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from raftq.consensus.contract import Replica
from raftq.core.commands.group_rules import other_group_error
from raftq.core.machine import Machine
from raftq.history.gaps import common_gaps, gaps_through, gaps_without
from raftq.history.messages import (
    GetFeed,
    GetOutcome,
    GetResults,
    HistoryStatus,
    IndexGap,
    StoredRecord,
    StoredResult,
)
from raftq.protocol import limits
from raftq.protocol.errors import (
    ErrorReason,
    ForgottenTask,
    InvalidRequest,
    NotReady,
    RaftqError,
    UnknownTask,
)
from raftq.protocol.feeds import FeedChunk, LatestValue
from raftq.protocol.fields import TaskId
from raftq.protocol.history import RecordCall
from raftq.protocol.replies import TaskStatus
from raftq.protocol.values import Value, ValueList, ValuesCall
from raftq.server.history.in_memory import is_in_scope
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import History, NoHistory

T = TypeVar("T")
_LOCAL_SECONDS: Final = 2.0
_LOOKUPS_AT_ONCE: Final = 16
_Request: TypeAlias = GetOutcome | GetFeed | GetResults | RecordCall


NO_SUCH_TASK: Final = "there is no such task, or it finished long ago and was evicted"


def not_found(machine: Machine, task_id: TaskId) -> RaftqError:
    """Return the most specific error for a missing task: evicted, in another group, or unknown."""
    if machine.was_forgotten(task_id):
        return ForgottenTask("the task finished, but its outcome has been evicted")
    if (group := machine.groups.other_group(task_id)) is not None:
        message = other_group_error(task_id, group).message
        return InvalidRequest(message, reason=ErrorReason.OTHER_GROUP)
    return UnknownTask(NO_SUCH_TASK)


class _Reading(NamedTuple):
    """One history's answer, and the gaps in it that another history may be able to fill."""

    answer: Any
    gaps: list[IndexGap]
    status: HistoryStatus


class _Readings(NamedTuple):
    readings: list[_Reading]
    failures: dict[str, str]
    """Why each of the other members that may keep a history could not be read."""

    def require(self, matters: Callable[[IndexGap], bool]) -> None:
        """Raise `NotReady` if a gap that matters is in all readings, but maybe not in all nodes."""
        gaps = [reading.gaps for reading in self.readings]
        if self.failures and (not gaps or any(map(matters, reduce(common_gaps, gaps)))):
            reasons = "; ".join(f"{node}: {why}" for node, why in sorted(self.failures.items()))
            raise NotReady(
                f"the answer may be in a history that is unavailable ({reasons}); try again",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )


class Lookups:
    def __init__(self, replica: Replica, history: History) -> None:
        self._replica = replica
        self._history = history

    async def _read(
        self,
        request: _Request,
        kind: Any,
        index: int,
        is_conclusive: Callable[[list[_Reading]], bool],
        is_acceptable: Callable[[list[_Reading]], bool] = lambda _: False,
    ) -> _Readings:
        """Read this node's history and then all others, as of a log index, until that suffices.

        If this node's answer is acceptable without being conclusive, silent peers are not asked.
        """
        history, view = self._history, self._replica.view()
        readings: list[_Reading] = []
        failures: dict[str, str] = {}

        async def read(node: str) -> bool:
            try:
                if node == view.node:
                    answer, status = await history.read(request, kind, _LOCAL_SECONDS)
                else:
                    answer, status = await history.ask_peer(node, request, kind, index)
            except NoHistory:
                return False
            except HistoryUnavailable as error:
                failures[node] = str(error)
                return False
            gaps = gaps_without(gaps_through(status, index), history.lost)
            readings.append(_Reading(answer, gaps, status))
            return is_conclusive(readings)

        if await read(view.node):
            return _Readings(readings, {})
        skipped = history.silent_peers if readings and is_acceptable(readings) else ()
        asking = [asyncio.ensure_future(read(x)) for x in history.peers() if x not in skipped]
        try:
            for answered in asyncio.as_completed(asking):
                if await answered:
                    return _Readings(readings, {})
        finally:
            for question in asking:
                question.cancel()
        # If no connected node keeps a history, one that is down is assumed to keep none either.
        is_kept = bool(readings or failures)
        for node, is_up in view.reachable.items():
            if not is_up and (is_kept or node in history.peers_with_history):
                failures[node] = "it is unreachable"
        return _Readings(readings, failures)

    async def _task(
        self,
        request: GetOutcome | RecordCall,
        kind: Any,
        status_of: Callable[[T], TaskStatus | None],
        since_ms: int,
    ) -> T | None:
        """Return the answer that has a task which finished after a time, or None."""

        def finished_at_ms(readings: list[_Reading]) -> int:
            statuses = filter(None, [status_of(reading.answer) for reading in readings])
            return max([status.finished_at_ms or 0 for status in statuses], default=since_ms)

        def decides(reading: _Reading, readings: list[_Reading]) -> bool:
            """Return whether no other history can contradict this one's answer."""
            # A gap after the outcome may hide its erasure, and the size limit differs by node.
            at_ms, status = finished_at_ms(readings), reading.status
            is_whole = all(gap.until_ms < at_ms for gap in reading.gaps)
            may_be_trimmed = max(status.trimmed_until_ms, status.cut.finished_ms) >= max(at_ms, 1)
            return is_whole and not (may_be_trimmed and status_of(reading.answer) is None)

        def is_conclusive(readings: list[_Reading]) -> bool:
            return any(decides(reading, readings) for reading in readings)

        def is_acceptable(readings: list[_Reading]) -> bool:
            (own,) = readings
            return all(gap.until_ms < since_ms for gap in own.gaps)

        index = self._replica.applied_index
        read = await self._read(request, kind, index, is_conclusive, is_acceptable)
        readings = read.readings
        read.require(lambda gap: gap.until_ms >= finished_at_ms(readings))
        deciding = [reading for reading in readings if decides(reading, readings)] or readings
        answers = [reading.answer for reading in deciding if status_of(reading.answer) is not None]
        return max(answers, key=lambda one: getattr(status_of(one), "sequence", 0), default=None)

    def _now_ms(self) -> int:
        return max(self._replica.machine.wall_now_ms, self._replica.wall_ms)

    async def outcome(self, task_id: bytes, grace_ms: int = 0) -> TaskStatus | None:
        """Return the status of an evicted task, unless its result TTL and a grace period ended.

        Raises:
            NotReady: It may be in a history that cannot be read.
        """
        if not self._replica.machine.has_evicted:
            return None
        return await self._status(GetOutcome(task_id, self._now_ms() - grace_ms))

    async def _status(self, request: GetOutcome) -> TaskStatus | None:
        since_ms = request.now_ms - limits.RESULT_TTL_MS_MAX
        return await self._task(request, TaskStatus | None, lambda status: status, since_ms)

    async def outcomes(
        self, task_ids: Iterable[bytes], grace_ms: int = 0
    ) -> AsyncIterator[list[TaskStatus]]:
        """Yield the `outcome` of each known id, in batches that are looked up concurrently."""
        remaining = iter(task_ids)
        while batch := list(islice(remaining, _LOOKUPS_AT_ONCE)):
            lookups = [self.outcome(task_id, grace_ms) for task_id in batch]
            statuses: list[TaskStatus] = []
            for answer in await asyncio.gather(*lookups, return_exceptions=True):
                if isinstance(answer, BaseException):
                    raise answer
                if answer is not None:
                    statuses.append(answer)
            yield statuses

    async def record(self, call: RecordCall) -> StoredRecord | None:
        """Return the record of a finished task from any history. The errors are as in `outcome`."""

        def visible(record: StoredRecord) -> TaskStatus | None:
            status = record.status
            return status if status and is_in_scope(status.queue, call.scope) else None

        machine = self._replica.machine
        if not machine.has_evicted and machine.record_of(call.task_id) is None:
            return None
        since_ms = self._now_ms() - max(self._history.kept_ms(), limits.RESULT_TTL_MS_MAX)
        return await self._task(call, StoredRecord, visible, since_ms)

    async def feed_latest(self, task_id: bytes, sequence: int) -> list[LatestValue] | None:
        """Return the latest values of a finished task's feed. The errors are as in `outcome`."""
        status = await self._status(GetOutcome(task_id, self._now_ms(), with_feed_latest=True))
        return status.feed_latest if status is not None and status.sequence == sequence else None

    async def feed_chunks(
        self, request: GetFeed, since_ms: int, cached: list[FeedChunk]
    ) -> list[FeedChunk]:
        """Return the page of a feed that starts soonest after `request.after`.

        The candidates are `cached` and a page from each node's history. A gap in the histories
        matters only if it lies between the enqueue (`since_ms`) and that page.

        Raises:
            NotReady: Older chunks may be in a history that cannot be read.
        """

        def earliest_page(readings: list[_Reading]) -> list[FeedChunk]:
            pages = filter(None, [cached, *[reading.answer for reading in readings]])
            return min(pages, key=lambda page: page[0].after, default=cached)

        def has_next_entry(readings: list[_Reading]) -> bool:
            page = earliest_page(readings)
            return bool(page) and page[0].after <= request.after

        applied_index = self._replica.applied_index
        read = await self._read(request, list[FeedChunk], applied_index, has_next_entry)
        chunks = earliest_page(read.readings)
        page_index = chunks[0].index if chunks else applied_index
        read.require(lambda gap: gap.until_ms >= since_ms and gap.after < page_index)
        return chunks

    async def with_released(self, call: ValuesCall, from_memory: ValueList) -> ValueList:
        """Add the results that are only in the history to what was read from memory."""
        machine, index = self._replica.machine, from_memory.index
        after = 0 if call.after > index else call.after
        if machine.values.released_index <= after:
            return from_memory
        keys, now_ms = call.keys[: from_memory.keys_read], machine.wall_now_ms
        missing = [key for key in keys if machine.values.get(key, now_ms) is None]
        if not missing:
            return from_memory
        newest = await self._newest(missing, machine.values.first_result_index - 1, index)
        # A released result has no timer, so no entry advances the machine's time when it expires.
        clock_ms = max(now_ms, self._replica.wall_ms)
        in_memory = {item.key: item.value for item in from_memory.values}
        values: list[Value] = []
        bytes_left, absent = limits.LEASE_REPLY_BYTES_MAX, set(missing)
        for count, key in enumerate(keys):
            is_unread = key in absent and key not in newest  # The history's reply was full.
            if bytes_left < 0 or is_unread:
                return ValueList(values, count, index)
            value = in_memory.get(key)
            if (stored := newest.get(key)) is not None and stored.index > after:
                if stored.value is not None:
                    value = stored.value if stored.ends_at_ms > clock_ms else None
                elif kept := self._replica.machine.values.get(key, now_ms):
                    value = bytes(kept.value)  # An ordinary value has replaced it meanwhile.
            if value is not None:
                values.append(Value(key, value))
                bytes_left -= len(value)
        return ValueList(values, len(keys), index)

    async def _newest(self, keys: list[str], after: int, index: int) -> dict[str, StoredResult]:
        """Return the last write of the first keys, as many as fit into a reply."""

        def newest(readings: list[_Reading]) -> list[StoredResult]:
            if not readings:
                return [StoredResult(0, None, 0)] * len(keys)
            writes = zip(*[reading.answer for reading in readings], strict=False)
            return [max(candidates, key=lambda write: write.index) for candidates in writes]

        def known_through(readings: list[_Reading]) -> int:
            return max(min([write.index for write in newest(readings)], default=index), after)

        def has_no_gap(readings: list[_Reading]) -> bool:
            gaps = reduce(common_gaps, [reading.gaps for reading in readings])
            through = known_through(readings) if gaps else index
            return all(gap.through <= through for gap in gaps)

        def may_be_cut(readings: list[_Reading]) -> list[int]:
            """Return the positions of the keys whose last write all readings may have removed."""
            is_cut = [reading.status.cut.until_ms > now_ms for reading in readings]
            positions: list[int] = []
            for at, write in enumerate(newest(readings) if any(is_cut) else []):
                pairs = zip(readings, is_cut, strict=True)
                gaps = [x.gaps for x, has_cut in pairs if x.answer[at].index or not has_cut]
                through = max(write.index, after)
                if not gaps or any(gap.through > through for gap in reduce(common_gaps, gaps)):
                    positions.append(at)
            return positions

        def is_conclusive(readings: list[_Reading]) -> bool:
            return has_no_gap(readings) and not may_be_cut(readings)

        now_ms, request = self._now_ms(), GetResults(keys)
        read = await self._read(request, list[StoredResult], index, is_conclusive, has_no_gap)
        readings = read.readings
        read.require(lambda gap: gap.through > known_through(readings))
        writes = newest(readings)
        if readings and has_no_gap(readings[:1]):
            for at in may_be_cut(readings):  # A peer's gap may hide the deletion of its result.
                writes[at] = readings[0].answer[at]
        return dict(zip(keys, writes, strict=False))
