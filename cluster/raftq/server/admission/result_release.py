"""Releases the results of the key-value store from memory once the histories hold them.

A result normally stays in memory for `RESULT_VALUE_MS_IN_MEMORY`. On a full node, this would limit
the rate of tasks to what fits into the working room in that time, so its results leave at once.
See docs/decisions/history.md.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import dropwhile, takewhile
from typing import Final

from raftq.consensus.contract import Replica
from raftq.core.state.values import KeptValue
from raftq.history.messages import GetStatus, HistoryStatus
from raftq.protocol import limits
from raftq.protocol.errors import RaftqError
from raftq.protocol.values import (
    ReleaseResults,
)
from raftq.protocol.versions import Since
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import SYNC_SECONDS, History

_INTERVAL_SECONDS: Final = 1.0
_FULL_INTERVAL_SECONDS: Final = 0.25


@dataclass(eq=False, repr=False)
class ResultRelease:
    """The leader's part of moving results to the history."""

    replica: Replica
    history: History
    voters: Callable[[], list[str]]
    memory_is_full: Callable[[], bool]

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

        def is_safe(after: int, through: int) -> bool:
            holding = [x for x in statuses if after >= x.cut.index and not x.lacks(after, through)]
            return 2 * len(holding) > len(voters)

        searched = 0
        while excess := excess_results(searched):
            # Skip the results that lie in gaps, and release the next range that has no gap.
            indexes = [result.index for result in excess]
            rest = list(dropwhile(lambda index: not is_safe(index - 1, index), indexes))
            if rest:
                after = rest[0] - 1
                *_, through = takewhile(partial(is_safe, after), rest)
                deadline = asyncio.get_running_loop().time() + SYNC_SECONDS
                await self.replica.propose(ReleaseResults(after, through), deadline)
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
