"""What the client's methods share: making a call, its deadline, its typed answer."""

import threading
from collections.abc import Callable, Sequence
from random import Random
from typing import Final, TypeVar, cast

from raftq.client.arguments.ids import AnyId, task_ids
from raftq.client.arguments.times import Duration, seconds
from raftq.client.transport.retries import Transport
from raftq.client.transport.task_ids import TaskIds
from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.commands import Cancel, Confirm
from raftq.protocol.errors import error_from_code
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Done, Enqueued, Reply, Settled, SettledTask, Swept, TaskStatus
from raftq.protocol.topics import Published
from raftq.protocol.values import Sum

R = TypeVar("R", bound=Reply)
_OF_WRITES: Final = (Enqueued, Settled, Done, Swept, Published, Sum)
_REFUSALS = {
    "lease_lost": "the lease is over or was never granted; its task is not this worker's any more",
    "cancelled": "the task was cancelled while it ran: stop, for its result is refused",
    "unknown_task": "there is no such task",
    "forgotten_task": "the task finished, and its outcome is not kept any more",
    "outcome_unknown": "the lease is over; what ended it is not known any more",
    "key_taken": "the unique key of a follow-up is another live task's",
    "invalid_request": "a follow-up cannot be enqueued: too many, too late, or no such parent",
}


class ClientBase:
    """Makes calls; `AsyncClient` is made of classes that build on this one."""

    def _begin(
        self, transport: Transport, timeout: Duration, random: Random, wall_ms: Callable[[], int]
    ) -> None:
        self._transport = transport
        self._timeout = seconds(timeout)
        self._ids = TaskIds(wall_ms, random)
        self._newest_index: dict[int, int] = {}
        """The newest log index that each thread heard of; those of ended ones are used again."""

    def new_id(self) -> bytes:
        """Return a new UUIDv7, greater than those before; safe on any thread."""
        return self._ids.new()

    @property
    def last_index(self) -> int:
        """The newest log index of which an answer told this client, of a write or of a read.

        A stale read that gives it as `min_index` sees all that this client wrote and read, and
        any node can answer it. It may travel to other programs.
        """
        return max(self._newest_index.values(), default=0)

    async def _call(self, call: Call, kind: type[R], timeout: Duration | None) -> R:
        """Return the answer to a call, which is of this kind."""
        limit = self._timeout if timeout is None else seconds(timeout)
        reply = await self._transport.call(call, limit)
        if type(reply) is TaskStatus:
            index = reply.applied_index
        elif isinstance(reply, _OF_WRITES):
            index = reply.index
        else:
            return cast(R, reply)
        thread = threading.get_ident()
        if index > self._newest_index.get(thread, 0):
            self._newest_index[thread] = index
        return cast(R, reply)

    async def _control(
        self,
        kind: type[Cancel] | type[Confirm],
        ids: Sequence[AnyId],
        timeout: Duration | None,
    ) -> list[SettledTask]:
        """Do one thing with each of many tasks, as many in each call as it may carry."""
        settled: list[SettledTask] = []
        all_ids = task_ids(ids)
        for at in range(0, len(all_ids), limits.TASKS_PER_CONTROL_MAX):
            some = all_ids[at : at + limits.TASKS_PER_CONTROL_MAX]
            settled += (await self._call(kind(some), Settled, timeout)).items
        return settled


def single(items: Sequence[SettledTask]) -> TaskState:
    """Return the state of the only item, or raise its error."""
    item = items[0]
    if item.state is None or item.error_code:
        code, state = item.error_code, item.state
        text = _REFUSALS.get(code, f"the task is {state}, which does not allow it")
        raise error_from_code(code, text, {} if state is None else {"state": str(state)})
    return item.state
