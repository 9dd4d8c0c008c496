"""The parts of an erasure outside the state machine: stored results, and the Raft log."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from raftq.consensus.contract import Replica
from raftq.core.state.effects import Applied
from raftq.core.tasks.task import is_final
from raftq.protocol.calls import Call
from raftq.protocol.errors import RaftqError
from raftq.protocol.history import Erase, RecordCall
from raftq.protocol.replies import Reply
from raftq.protocol.result_keys import default_keys, pointer_key, prefixed_name
from raftq.protocol.values import DeleteValues, ValueList, ValuesCall
from raftq.server.history.lookups import Lookups

_log = logging.getLogger(__name__)

_COMPACTION_DELAY_SECONDS: Final = 15 * 60.0
"""Erasures within this time share a snapshot. Stored responses have expired by then."""
_ATTEMPT_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 1.0
_NO_CHANGE: Final = DeleteValues(["raftq-no-such-value"])
_ENTRIES_BEFORE_SNAPSHOT: Final = 3
"""One entry ends the journal's segment, and the snapshot has a copy of the last two."""


class Erasing:
    """`execute` runs a call on the leader, and `catch_up` applies all acknowledged writes here."""

    def __init__(
        self,
        replica: Replica,
        lookups: Lookups,
        *,
        execute: Callable[[Call, float], Awaitable[Reply]],
        catch_up: Callable[[float], Awaitable[None]],
    ) -> None:
        self.replica = replica
        self.lookups = lookups
        self.execute = execute
        self.catch_up = catch_up
        self._loop = asyncio.get_running_loop()
        self._erased_index = 0

    async def delete_result(self, call: Erase, deadline: float) -> None:
        """Delete a finished task's Celery or Dramatiq result from the key-value store.

        This precedes the erasure, because the keys derive from the task's record and `own_id`, its
        id in that framework.
        """
        await self.catch_up(deadline)
        machine = self.replica.machine
        task_in_memory = machine.record_of(call.id)
        if task_in_memory and not is_final(task_in_memory):
            return
        has_results_in_history = machine.values.released_index != 0
        may_have_results = bool(machine.values.by_key) or has_results_in_history
        if not may_have_results:
            return
        record = await self.lookups.record(RecordCall(call.id))
        task = None if record is None else record.task
        if task is None or task.own_id is None:
            return
        pointer = pointer_key(task.own_id)  # Its value is the custom result key, if there is one.
        candidate_keys = [pointer, *default_keys(task.queue, task.name, task.own_id)]
        await self._delete_result_keys(candidate_keys, pointer, deadline)

    async def _delete_result_keys(self, keys: list[str], pointer: str, deadline: float) -> None:
        """Delete the existing `keys`, and the custom key that the value of `pointer` names."""
        existing = await self.execute(ValuesCall(keys), deadline)
        assert isinstance(existing, ValueList)
        keys_to_delete = [item.key for item in existing.values]
        for item in existing.values:
            if item.key == pointer and item.value:
                # Any client can write the pointer, so its value may not be a valid key.
                custom_key = item.value.decode(errors="replace")
                sanitized_key = prefixed_name("", custom_key)
                keys_to_delete.append(sanitized_key)
        if keys_to_delete:
            await self.execute(DeleteValues(keys_to_delete), deadline)

    def on_applied(self, applied: Applied) -> None:
        if Erase in map(type, applied.history_events):
            self._erased_index = applied.index

    def _log_may_have_erased_data(self) -> bool:
        # The entries that a loaded snapshot covers are unknown, and may still be in the journal.
        replica = self.replica
        return 0 < replica.oldest_stored_index <= max(self._erased_index, replica.base_index)

    async def compact_log(self) -> None:
        """Compact the Raft log after erasures, because old entries still hold the erased data."""
        while True:  # Until it is cancelled.
            await asyncio.sleep(_POLL_SECONDS)
            if not self._log_may_have_erased_data():
                continue
            await asyncio.sleep(_COMPACTION_DELAY_SECONDS)  # Nearby erasures share one snapshot.
            if self._log_may_have_erased_data():  # A regular snapshot may have removed it by now.
                index = self.replica.applied_index
                while self.replica.oldest_stored_index <= index:
                    await self._try_to_compact(index)
                _log.info("log_compacted_for_erasure", extra={"index": index})

    async def _try_to_compact(self, index: int) -> None:
        """Request a snapshot, and wait a limited time for the log up to `index` to be deleted."""
        replica, deadline = self.replica, self._loop.time() + _ATTEMPT_SECONDS
        replica.end_segment()  # The journal deletes only whole, ended segments.
        with suppress(RaftqError):  # The caller tries again.
            # A snapshot copies the last entries, so make them no-ops without erased data.
            for _ in range(_ENTRIES_BEFORE_SNAPSHOT):
                await self.execute(_NO_CHANGE, deadline)
                await self.catch_up(deadline)
            replica.request_snapshot()
        while replica.oldest_stored_index <= index and self._loop.time() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
