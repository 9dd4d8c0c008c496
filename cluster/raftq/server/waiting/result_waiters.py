"""Calls that wait until a task has finished or a log entry has been applied.

They wait on this node's own state machine, whether or not it is the leader, so a leader change does
not affect them. Waiting writes nothing to the log. The replica reports every applied entry, except
those that arrive inside a snapshot, so all waits are checked again after a snapshot.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec import Struct, structs

from raftq.consensus.contract import Replica
from raftq.core.state.effects import Applied
from raftq.protocol.errors import NotReady
from raftq.protocol.fields import FINISHED_STATES, TaskId
from raftq.protocol.replies import TaskStatus
from raftq.server.waiting.keyed_waiters import KeyedWaiters
from raftq.server.waiting.wait_timers import WaitTimers

_CHECK_INTERVAL_SECONDS: Final = 0.5
"""The longest delay in detecting a snapshot that is not followed by an entry."""


def is_finished(status: TaskStatus) -> bool:
    """Return whether a task has finished. A dead task counts, although it can be retried."""
    return status.state in FINISHED_STATES


class _Wait(Struct, eq=False):
    """One waiting call. `end` receives the finished task's status, or None."""

    task_id: TaskId
    after_index: int
    end: Callable[[TaskStatus | None], None]


class ResultWaiters(KeyedWaiters[TaskId, _Wait]):
    def __init__(self, replica: Replica) -> None:
        super().__init__("calls are already waiting for results")
        self._replica = replica
        self._base_index = replica.base_index
        self._entries: dict[asyncio.Future[None], int] = {}
        self._timeouts = WaitTimers()
        self._check_timer: asyncio.TimerHandle | None = None

    def watch(
        self,
        task_id: TaskId,
        after_index: int,
        ends_at: float,
        until: asyncio.Future[Any],
        end: Callable[[TaskStatus | None], None],
    ) -> None:
        """Wait until a task has finished, and pass its status at that log entry to `end`.

        Args:
            after_index: A log index at which the task had not finished.
            ends_at: The event-loop time at which the wait ends.
            until: `end` may be called repeatedly until this future is done.
            end: Receives None if the wait timed out or the task was evicted. The caller should then
                read the task again.

        Raises:
            RateLimited: Too many calls are waiting.
        """
        wait = _Wait(task_id, after_index, end)
        self._register(until, [task_id], wait)
        self._start_checks()
        timeout_id = self._timeouts.start(ends_at, partial(end, None))
        until.add_done_callback(partial(self._end_watch, task_id, timeout_id))
        self._check(wait)  # Entries after `after_index` may already have been applied.

    def _end_watch(self, task_id: TaskId, timeout_id: int, until: asyncio.Future[Any]) -> None:
        self._timeouts.cancel(timeout_id)
        self._unregister(until, [task_id], None)

    async def until_applied(self, index: int, deadline: float) -> None:
        """Wait until this node has applied a log entry.

        Raises:
            NotReady: The deadline passed first.
            RateLimited: Too many calls are waiting.
        """
        if self._replica.applied_index >= index:
            return
        self._count_call()
        self._start_checks()
        future: asyncio.Future[None] = self._loop.create_future()
        self._entries[future] = index
        try:
            async with asyncio.timeout_at(deadline):
                await future
        except TimeoutError:
            applied = self._replica.applied_index
            raise NotReady(
                f"this node has applied the log up to entry {applied}, not up to {index}; "
                "use another node, or try again"
            ) from None
        finally:
            self.waiting -= 1
            del self._entries[future]

    def end_all(self) -> None:
        """End every wait for a task, so that its caller returns the current status."""
        for waits in self.by_key.values():
            for wait in waits.values():
                wait.end(None)

    def _start_checks(self) -> None:
        self._replica.end_delays()
        if self._check_timer is None:
            self._check_timer = self._loop.call_later(
                _CHECK_INTERVAL_SECONDS, self._run_periodic_check
            )

    def on_applied(self, applied: Applied) -> None:
        if not self.waiting:
            return
        self._detect_snapshot()
        for task_id in applied.finished:
            if task_id not in self.by_key:
                continue
            status = self._finished_status(task_id, applied.index)
            for wait in self.by_key[task_id].values():
                if applied.index > wait.after_index:
                    wait.end(status)
        if self._entries:
            self._wake(applied.index)

    def _finished_status(self, task_id: TaskId, index: int) -> TaskStatus | None:
        """Return the status of a finished task. It is read now, because it may be evicted soon."""
        status = self._replica.machine.task(task_id)
        if status is None or not is_finished(status):
            return None
        return structs.replace(status, applied_index=index)

    def _wake(self, index: int) -> None:
        for future, wanted in self._entries.items():
            if wanted <= index and not future.done():
                future.set_result(None)

    def _run_periodic_check(self) -> None:
        """Detect what `on_applied` does not report: snapshots, and entries without commands.

        The timer outlives the last wait, so that consecutive waits do not each set and cancel it.
        """
        if not self.waiting:
            self._check_timer = None
            return
        self._check_timer = self._loop.call_later(_CHECK_INTERVAL_SECONDS, self._run_periodic_check)
        self._detect_snapshot()
        self._wake(self._replica.applied_index)

    def _detect_snapshot(self) -> None:
        """Check every wait again if a snapshot has replaced the state machine."""
        if self._replica.base_index == self._base_index:
            return
        self._base_index = self._replica.base_index
        for waits in self.by_key.values():
            for wait in waits.values():
                self._check(wait)

    def _check(self, wait: _Wait) -> None:
        """End a wait if its task has finished or disappeared after the wait's index."""
        index = self._replica.applied_index
        if index <= wait.after_index:
            return
        status = self._replica.machine.task(wait.task_id)
        if status is None or is_finished(status):
            wait.end(self._finished_status(wait.task_id, index))
