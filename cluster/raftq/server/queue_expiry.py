"""Ends queues that nobody uses, by the commands that an operator would send.

Only the leader sees an empty poll, so it counts the time, in its memory. A new one counts from
zero, and one that stands still does not count: a queue may end late, but never early.
"""

import asyncio
from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from typing import Final

from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import Command, DeleteQueue, Sweep
from raftq.protocol.errors import RaftqError
from raftq.protocol.fields import OVER_FOR_GOOD, SweepAction, TaskState
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import Reply, Swept
from raftq.protocol.topics import Unbind

_TICK_MS: Final = 500


class UnusedQueues:
    """For how long each queue that expires was not used."""

    def __init__(self) -> None:
        self.unused_ms: dict[str | None, int] = {}

    def use(self, queues: Iterable[str | None]) -> None:
        """Begin anew for these."""
        for name in queues:
            self.unused_ms.pop(name, None)

    def pass_time(
        self, machine: Machine, by_ms: int, is_polled: Callable[[str], bool]
    ) -> list[str]:
        """Count for those that were unused the last time, too; return whose time is up."""
        self.unused_ms = {
            name: self.unused_ms.get(name, -by_ms) + by_ms
            for name in machine.expiring_queues
            if not is_polled(name) and not machine.queue(name).counts[TaskState.LEASED]
        }
        return [name for name in machine.expiring_queues if self._is_due(machine, name)]

    def _is_due(self, machine: Machine, name: str) -> bool:
        return 0 < machine.expiring_queues.get(name, 0) <= self.unused_ms.get(name, 0)

    def ending(self, machine: Machine, name: str) -> Generator[Command, Reply | None]:
        """Yield the commands that end a queue, and take their replies; stop if it is used."""
        if any(row.schedule.queue == name for row in machine.schedules.rows()):
            self.use([name])
        after: int | None = 0
        while self._is_due(machine, name):
            counts = machine.queue(name).counts
            if not any(count for state, count in counts.items() if state not in OVER_FOR_GOOD):
                yield DeleteQueue(name)
            elif bindings := machine.bindings.of_queue(name):
                yield Unbind(name, bindings[0].pattern, bindings[0].name)
            else:
                swept = yield Sweep(SweepAction.CANCEL, TaskFilter(queue=name), after or 0)
                assert isinstance(swept, Swept)
                after = swept.next_after


class QueueExpiry(UnusedQueues):
    """Does it on a node, while that leads and there are such queues."""

    def __init__(self, replica: Replica, is_polled: Callable[[str], bool]) -> None:
        super().__init__()
        self._replica = replica
        self._is_polled = is_polled
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._ending: set[str] = set()

    def watch(self) -> None:
        """Count from now on, if there is anything to count."""
        if (
            self._timer is None
            and self._replica.machine.expiring_queues
            and self._replica.is_leader
        ):
            self._timer = self._loop.call_later(_TICK_MS / 1_000, self._tick)

    def reset(self) -> None:
        """Stop, and forget what was counted."""
        self.unused_ms.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        self._timer = None
        machine = self._replica.machine
        for name in self.pass_time(machine, _TICK_MS, self._is_polled):
            if name not in self._ending:
                self._go_on(name, self.ending(machine, name))
        self.watch()

    def _go_on(
        self,
        name: str,
        steps: Generator[Command, Reply | None],
        last: "asyncio.Future[Reply] | None" = None,
    ) -> None:
        self._ending.discard(name)
        with suppress(StopIteration, RaftqError):  # After an error, the next tick begins again.
            command = steps.send(None if last is None else last.result())
            deadline = self._loop.time() + limits.TIMEOUT_MS_DEFAULT / 1_000
            proposed = self._replica.propose(command, deadline)
            proposed.add_done_callback(lambda done: self._go_on(name, steps, done))
            self._ending.add(name)
