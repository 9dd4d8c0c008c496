"""Releases the results of the key-value store from memory once the histories hold them.

A conditional write or a counter must see a result for `RESULT_VALUE_MS_IN_MEMORY`, and the state
machine never reads the history. A result therefore normally stays in memory for that long. On a
full node, this would limit the rate of tasks to what fits into the working room in that time, so
its results leave at once, and the leader looks into the history for such writes.
See docs/decisions/history.md.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import dropwhile, takewhile
from typing import Final, TypeAlias, cast

from raftq.consensus.contract import Replica
from raftq.core.commands.values import counter_error
from raftq.core.state.values import KeptValue
from raftq.history.messages import GetStatus, HistoryStatus
from raftq.protocol import limits
from raftq.protocol.errors import NotLeader, QueueFull, RaftqError
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.replies import Done, Reply
from raftq.protocol.values import (
    EARLY_RELEASE_KEY,
    AddToValue,
    ReleaseResults,
    SetValue,
    ValueList,
    ValuesCall,
)
from raftq.protocol.versions import Since
from raftq.server.admission.evicted_tasks import Propose
from raftq.server.admission.first_responses import answer_retry
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import SYNC_SECONDS, History

_INTERVAL_SECONDS: Final = 1.0
_FULL_INTERVAL_SECONDS: Final = 0.25
ValueWrite: TypeAlias = SetValue | AddToValue


@dataclass(eq=False, repr=False)
class ResultRelease:
    """The leader's part of moving results to the history.

    Args:
        read: Reads values from the local memory and the histories.
        submit: Proposes a command that has been admitted.
    """

    replica: Replica
    history: History
    voters: Callable[[], list[str]]
    memory_is_full: Callable[[], bool]
    read: Callable[[ValuesCall], Awaitable[Reply]]
    submit: Propose
    _lookups: dict[object, int] = field(default_factory=dict[object, int])
    """For each running lookup, the log index at its start. It may miss the results after that, so
    these stay in memory."""

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            is_full = self.memory_is_full()
            await asyncio.sleep(_FULL_INTERVAL_SECONDS if is_full else _INTERVAL_SECONDS)
            if self.replica.is_leader:
                with suppress(RaftqError):
                    await self._release()

    async def _release(self) -> None:
        """Drop the oldest results from memory, if a majority of the voters has them on disk."""
        is_full = self.memory_is_full()
        is_early = is_full and self.replica.machine.entry_version >= Since.EARLY_RESULT_RELEASE

        def excess_results(after: int) -> list[KeptValue]:
            machine = self.replica.machine
            return machine.values.excess_results(
                machine.wall_now_ms,
                after,
                kept_bytes=0 if is_full else limits.RESULT_VALUE_BYTES_IN_MEMORY,
                kept_ms=0 if is_early else limits.RESULT_VALUE_MS_IN_MEMORY,
            )

        if not excess_results(0):
            return
        voters = self.voters()
        statuses = [*filter(None, await asyncio.gather(*map(self._synced_status, voters)))]
        if 2 * len(statuses) <= len(voters):
            return
        # The announcement is newer than every result in these histories, so it outlasts them.
        is_early = is_early and await self._announce_early_release()

        def is_safe(after: int, through: int) -> bool:
            holding = [x for x in statuses if after >= x.cut.index and not x.lacks(after, through)]
            return 2 * len(holding) > len(voters) and through <= oldest_lookup

        searched = 0
        while excess := excess_results(searched):
            oldest_lookup = min(self._lookups.values(), default=self.replica.applied_index)
            # Skip the results that lie in gaps, and release the next range that has no gap.
            indexes = [result.index for result in excess]
            rest = list(dropwhile(lambda index: not is_safe(index - 1, index), indexes))
            if rest:
                after = rest[0] - 1
                *_, through = takewhile(partial(is_safe, after), rest)
                await self.replica.propose(ReleaseResults(after, through), _sync_deadline())
            elif len(excess) < limits.DUE_PER_ENTRY_MAX:
                return
            else:
                searched = indexes[-1]
                await asyncio.sleep(0)

    async def _synced_status(self, node: str) -> HistoryStatus | None:
        history, request = self.history, GetStatus(sync=True)
        try:
            if node != self.replica.view().node:
                return (await history.ask_peer(node, request, None))[1]
            await history.ask(request, None)
        except HistoryUnavailable:
            return None
        return history.status

    async def _announce_early_release(self) -> bool:
        """Make this leader and later ones consult the history. Return whether that succeeded."""
        announcement = SetValue(EARLY_RELEASE_KEY, max(limits.RESULT_VALUE_MS_IN_MEMORY, 1), b"")
        try:
            await self.replica.propose(announcement, _sync_deadline())
        except QueueFull:
            return False
        return True

    def needs_lookup(self, write: ValueWrite) -> bool:
        """Return whether a write depends on a value that may have left memory early."""
        values, now_ms = self.replica.machine.values, self.replica.machine.wall_now_ms
        is_conditional = isinstance(write, AddToValue) or write.if_absent
        if not (is_conditional and values.get(EARLY_RELEASE_KEY, now_ms)):
            return False
        return write.key in values.results or write.key not in values.by_key

    async def propose_after_lookup(
        self, write: ValueWrite, deadline: float, key: IdempotencyKey | None
    ) -> Reply:
        """Execute a write as if the result under its key, if there is one, were in memory."""
        replica, lookup = self.replica, object()
        self._lookups[lookup] = replica.applied_index
        try:
            await replica.read_barrier(deadline)
            found = cast(ValueList, await self.read(ValuesCall([write.key])))
        except RaftqError as error:
            return await answer_retry(replica, write, deadline, key, error)
        finally:
            del self._lookups[lookup]
        if replica.machine.values.released_index > found.index:
            raise NotLeader("another node has led in the meantime")
        if not found.values or self._was_executed(key):
            return await self.submit(write, deadline, key)
        if isinstance(write, SetValue):
            return Done(False, found.index)
        value = found.values[0].value
        if rejection := counter_error(write.key, value):
            raise rejection.error()
        restore = SetValue(write.key, write.ttl_ms, value, if_absent=True)
        proposed = self.submit(restore, deadline, None), self.submit(write, deadline, key)
        return (await asyncio.gather(*proposed))[1]

    def _was_executed(self, key: IdempotencyKey | None) -> bool:
        """A retry finds its own value, and must get its first response from the state machine."""
        responses = self.replica.machine.stored_responses
        return key is not None and (
            responses.recall(key.id) is not None or key.id in responses.used_keys
        )


def _sync_deadline() -> float:
    return asyncio.get_running_loop().time() + SYNC_SECONDS
