"""Methods for durable tasks: recording steps, suspending a task, and signals."""

from collections.abc import Sequence

from raftq.client.arguments.ids import AnyId, task_id
from raftq.client.arguments.times import Duration
from raftq.client.methods.base import ClientBase, is_unknown_call
from raftq.protocol.commands import Checkpoint, EnqueuePart, Signal, Suspend, SuspendItem
from raftq.protocol.errors import Conflict, RequestError
from raftq.protocol.fields import Consistency
from raftq.protocol.replies import Done, Settled, SettledTask
from raftq.protocol.steps import Recorded, StepList, StepsCall


class StepMethods(ClientBase):
    async def checkpoint(
        self,
        token: int,
        name: str,
        value: bytes,
        *,
        children: Sequence[EnqueuePart] = (),
        timeout: Duration | None = None,
    ) -> Recorded:
        """Record a step of a leased task, and enqueue its children atomically with it.

        If the task has a step of this name, nothing changes and the reply has that step.

        Raises:
            LeaseLost: The lease has ended, or the task was cancelled.
            InvalidRequest, PayloadTooLarge: The task has too many steps, or they are too large.
        """
        return await self._call(Checkpoint(token, name, value, list(children)), Recorded, timeout)

    async def suspend_many(
        self, items: Sequence[SuspendItem], *, timeout: Duration | None = None
    ) -> list[SettledTask]:
        """End leases until a time, a signal or the end of other tasks, without using an attempt."""
        return (await self._call(Suspend(list(items)), Settled, timeout)).items

    async def signal(
        self, id: AnyId, name: str, value: bytes = b"", *, timeout: Duration | None = None
    ) -> None:
        """Send a signal to a task. It is kept until the task waits for it.

        Args:
            id: The task, which must be unfinished or dead.
            name: The signal's name.
            value: Up to 64 KiB. An App's task reads it as MessagePack, and no bytes as None.

        Raises:
            Conflict: The task has finished, or has 100 signals that it has not waited for.
            UnknownTask: No task has this id.
        """
        try:
            await self._call(Signal(task_id(id), name, value), Done, timeout)
        except RequestError as error:
            if is_unknown_call(error):
                raise Conflict(
                    "the cluster's nodes are too old for signals: upgrade them"
                ) from None
            raise

    async def steps(
        self,
        id: AnyId,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> StepList:
        """Return the steps and signals of an unfinished or dead task, and what it waits for."""
        return await self._call(StepsCall(task_id(id), consistency), StepList, timeout)
