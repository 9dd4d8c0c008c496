"""Reads outcomes and results that are no longer in memory.

Programs act on these answers, so "there is none" must be true. A node whose history may lack the
answer asks its peers. If too few of them can be read, the caller is asked to retry.
"""

from collections.abc import AsyncIterator
from typing import Any, Final, cast

from raftq.consensus.contract import Replica
from raftq.history.messages import GetOutcome, GetResults, HistoryStatus, StoredResult
from raftq.protocol import limits
from raftq.protocol.errors import NotReady
from raftq.protocol.replies import TaskStatus
from raftq.protocol.values import Value, ValueList, ValuesCall
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import SWITCHED_OFF, History

_LOCAL_SECONDS: Final = 2.0


class Lookups:
    def __init__(self, replica: Replica, history: History) -> None:
        self._replica = replica
        self._history = history

    async def _answers(
        self, request: GetOutcome | GetResults, kind: Any, index: int, needed: int = 1
    ) -> AsyncIterator[tuple[Any, HistoryStatus]]:
        """Yield this node's answer and then those of its peers, all as of a log index or later.

        The caller stops at a conclusive answer. A history that is switched off counts as read,
        because waiting for it would not help.

        Raises:
            NotReady: Fewer than `needed` histories could be read.
        """
        history, failure = self._history, "too few nodes are reachable"
        for peer in (None, *history.peers()):
            try:
                if peer is None:
                    yield await history.ask(request, kind, _LOCAL_SECONDS), history.status
                else:
                    yield await history.ask_peer(peer, request, kind, index)
            except HistoryUnavailable as error:
                if not str(error).endswith(SWITCHED_OFF):
                    failure = str(error)
                    continue
            needed -= 1
        if needed > 0:
            raise NotReady(
                f"the answer may be in the history, which is unavailable ({failure}); try again",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )

    async def outcome(self, task_id: bytes) -> TaskStatus | None:
        """Return the status of an evicted task whose result TTL has not ended."""
        if self._history.link is None or not self._replica.machine.has_evicted:
            return None
        index = self._replica.applied_index
        request = GetOutcome(task_id, max(self._replica.machine.wall_now_ms, self._replica.wall_ms))
        candidate: TaskStatus | None = None

        async for found, status in self._answers(request, TaskStatus | None, index):
            candidate = candidate or found
            # A gap after the outcome may hide its erasure, and the size limit differs by node.
            since_ms = (candidate and candidate.finished_at_ms) or 0
            is_whole = status.through >= index and all(x.until_ms < since_ms for x in status.gaps)
            if is_whole and (found is not None or not status.results_cut_at_ms):
                return cast("TaskStatus | None", found)
        return candidate

    async def with_released(self, call: ValuesCall, found: ValueList) -> ValueList:
        """Add the results that are only in the history to what was read from memory."""
        machine, index = self._replica.machine, found.index
        after = 0 if call.after > index else call.after
        if machine.values.released_index <= after:
            return found
        keys, now_ms = call.keys[: found.keys_read], machine.wall_now_ms
        missing = [key for key in keys if machine.values.get(key, now_ms) is None]
        if not missing:
            return found
        newest = await self._newest(missing, machine.values.first_result_index - 1, index)
        # A released result has no timer, so no entry advances the machine's time when it expires.
        clock_ms = max(now_ms, self._replica.wall_ms)
        in_memory = {each.key: each.value for each in found.values}
        values: list[Value] = []
        bytes_left, absent = limits.LEASE_REPLY_BYTES_MAX, set(missing)
        for count, key in enumerate(keys):
            if bytes_left < 0 or (key in absent and key not in newest):
                return ValueList(values, count, index)
            value = in_memory.get(key)
            if (stored := newest.get(key)) is not None and stored.index > after:
                if stored.value is not None:
                    value = stored.value if stored.ends_at_ms > clock_ms else None
                elif kept := self._replica.machine.values.get(key, now_ms):
                    value = kept.value  # An ordinary value has replaced it in the meantime.
            if value is not None:
                values.append(Value(key, value))
                bytes_left -= len(value)
        return ValueList(values, len(keys), index)

    async def _newest(self, keys: list[str], after: int, index: int) -> dict[str, StoredResult]:
        """Return the last write of the first keys, as many as fit into a reply."""
        newest: list[StoredResult] | None = None
        answer: list[StoredResult]
        # A result was released only when a majority had it, and any two majorities overlap.
        majority = len(self._replica.view().reachable) // 2 + 1
        answers = self._answers(GetResults(keys), list[StoredResult], index, majority)
        async for answer, status in answers:
            pairs = zip(newest or answer, answer, strict=False)
            newest = [max(pair, key=lambda each: each.index) for pair in pairs]
            if not any(status.lacks(max(each.index, after), index) for each in newest):
                break
        return dict(zip(keys, newest or [StoredResult(0, None, 0)] * len(keys), strict=False))
