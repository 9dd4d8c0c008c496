"""Methods for durable tasks: recording steps, suspending a task, signals and repairs."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Final, cast
from uuid import UUID

from msgspec import structs

from raftq.client.arguments.ids import AnyId, task_id
from raftq.client.arguments.iterables import listed
from raftq.client.arguments.times import Duration
from raftq.client.methods.base import ClientBase, needing_new_nodes
from raftq.protocol import repairs
from raftq.protocol.calls import TaskCall
from raftq.protocol.commands import (
    AnyWaitItem,
    Checkpoint,
    EndRuns,
    EndWait,
    EnqueuePart,
    KeyedSignal,
    KeyedSignalWithStart,
    RecordFailures,
    RecordStep,
    RunEnd,
    Signal,
    SignalWithStart,
    StartWaits,
    Suspend,
    SuspendItem,
    TimedFailures,
    TimedStep,
    WaitItem,
    WidenWait,
)
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import Consistency
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask
from raftq.protocol.repairs import RepairPlan
from raftq.protocol.replies import Done, Enqueued, EnqueuedTask, Settled, SettledTask, TaskStatus
from raftq.protocol.steps import (
    REPAIR_SIGNAL,
    FailedStep,
    Recorded,
    RecordedStep,
    StepDuration,
    StepList,
    StepsCall,
    WaitEnded,
)

duplicate_listener: Final = ContextVar[Callable[[UUID, str, bool], None] | None](
    "raftq_duplicate_listener", default=None
)
"""Receives the task and the name of a signal that may be a duplicate, and whether that is certain.
It is neither a parameter nor a result, because programs replace the public methods with mocks."""
_KEYED: Final = "a signal with an idempotency key"


class StepMethods(ClientBase):
    async def checkpoint(
        self,
        token: int,
        name: str,
        value: bytes,
        *,
        children: Sequence[EnqueuePart] = (),
        position: int = 0,
        note: bytes = b"",
        failures: Sequence[FailedStep] = (),
        durations: Sequence[StepDuration] = (),
        timeout: Duration | None = None,
    ) -> Recorded:
        """Record a step of a leased task, and enqueue its children atomically with it.

        If the task has a step of this name, it stays as it is and the reply has that step. Use
        `position`, `note` and `failures` only if the lease has `keeps_failures` set.

        Args:
            token: The lease's fencing token.
            name: The step's name, which is unique in the task.
            value: The step's value.
            children: The tasks to enqueue if the step is new. None by default.
            position: The step's number in the order in which the task sees its steps, failures and
                waits, from 1. Defaults to 0, which means unknown.
            note: Up to 32 KiB for a later replay, which are never displayed. Empty by default.
            failures: Failures to record atomically with the step, as `record_failures` does. They
                are also recorded if the step exists. None by default.
            durations: For the timeline, the position of the step and of each failure, how many
                milliseconds its function ran, and how many have passed since. Use it only if the
                lease has `keeps_feeds` set. None by default.

        Raises:
            LeaseLost: The lease has ended, or the task was cancelled.
            InvalidRequest, PayloadTooLarge: The task has too many steps, or they are too large.
        """
        call: Checkpoint
        if durations:
            fields = (token, name, value, list(children), position, note, list(failures))
            call = TimedStep(*fields, list(durations))
        elif position or note or failures:
            call = RecordStep(token, name, value, list(children), position, note, list(failures))
        else:
            call = Checkpoint(token, name, value, list(children))
        return await self._call(call, Recorded, timeout)

    async def record_failures(
        self,
        token: int,
        failures: Sequence[FailedStep],
        *,
        escaped_wait: str | None = None,
        divergence: str | None = None,
        durations: Sequence[StepDuration] = (),
        timeout: Duration | None = None,
    ) -> None:
        """Record failed steps of a leased task whose lease has `keeps_failures` set.

        A replay raises a failure again if it has `is_replayed`. A failure replaces the one stored
        at its position, unless that would turn this flag back on, as a delayed duplicate could. A
        failure with neither the flag nor a note is only informational, and replaces such failures
        that earlier calls stored under its step name. The call is idempotent.

        Args:
            token: The lease's fencing token.
            failures: Up to 10,000 failures. The list may be empty.
            escaped_wait: The wait whose error is about to end the attempt. If the task dies and
                this is its last step, a retry starts the wait again. None by default.
            divergence: How the replay differed from the recorded steps, in up to 1,000 characters.
                By default an earlier text is kept.
            durations: The same as for `checkpoint`.

        Raises:
            LeaseLost: The lease has ended, or the task was cancelled.
            InvalidRequest, PayloadTooLarge: The task has too many failures, or they are too large.
        """
        fields = (token, list(failures), escaped_wait, divergence)
        call = TimedFailures(*fields, list(durations)) if durations else RecordFailures(*fields)
        await self._call(call, Done, timeout)

    async def suspend_many(
        self, items: Sequence[SuspendItem], *, timeout: Duration | None = None
    ) -> list[SettledTask]:
        """End leases until a time, a signal or the end of other tasks, without using an attempt.

        An item may be a `WaitItem` if its lease has `keeps_failures` set.
        """
        items = listed("items", items)
        waits = [each for each in items if isinstance(each, WaitItem)]
        plain = [each for each in items if not isinstance(each, WaitItem)]
        if not waits:
            return (await self._call(Suspend(plain), Settled, timeout)).items
        started = iter((await self._call(StartWaits(waits), Settled, timeout)).items)
        # The plain items need their own call, because they may belong to a group of older nodes.
        suspended = iter(await self.suspend_many(plain, timeout=timeout) if plain else ())
        return [next(started if isinstance(each, WaitItem) else suspended) for each in items]

    async def end_runs(
        self, items: Sequence[RunEnd], *, timeout: Duration | None = None
    ) -> list[SettledTask]:
        """End leases for a new round, for closing or combined waits, or after a clean-up."""
        return (await self._call(EndRuns(listed("items", items)), Settled, timeout)).items

    async def end_wait(
        self, item: AnyWaitItem, *, timeout: Duration | None = None
    ) -> RecordedStep | None:
        """End a wait whose event has already happened, keep the lease, and return the step.

        If all waits of the item are still open, nothing changes and the result is None. The call is
        idempotent. Use it only if the lease has `combines_waits` set.

        Raises:
            LeaseLost: The lease has ended, or the task was cancelled.
            InvalidRequest, PayloadTooLarge: The task has too many steps, or they are too large.
        """
        return (await self._call(EndWait(*structs.astuple(item)), WaitEnded, timeout)).step

    async def widen_wait(
        self, token: int, name: str, signals: Sequence[str], *, timeout: Duration | None = None
    ) -> RecordedStep:
        """End the wait `name` again as if it had also listed `signals`, and return its step.

        Suppose that signal B arrived before signal A, a task or a timeout ended the wait. If B is
        the oldest unread one of `signals`, it becomes the outcome, and A is unread again. Nothing
        changes if the task has recorded anything since the wait.
        The call is idempotent. Use it only if the lease has `combines_waits` set.

        Raises:
            LeaseLost: The lease has ended, or the task was cancelled.
            InvalidRequest: The task has no such step.
        """
        call = WidenWait(token, name, listed("signals", signals))
        return (await self._call(call, Recorded, timeout)).step

    async def signal_with_start(
        self,
        queue: str,
        task: NewTask,
        name: str,
        value: bytes = b"",
        *,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> EnqueuedTask:
        """Send a signal to a task, and enqueue it in the same log entry unless it exists.

        The task is found by its id, or by its unique key with `on_conflict="existing"`. The payload
        and the options only matter if it is created. A repeated `idempotency_key` starts and sends
        nothing, and returns the first receiver, whose state is `done` once it has been evicted.

        Raises:
            Conflict: The task with this id has finished or is ending, has another name or queue,
                or has 100 signals that it has not waited for. A new task that ends at once, for
                example because its parent was cancelled, is stored without the signal.
        """
        call = SignalWithStart([EnqueuePart(queue, [task])], name, value)
        if idempotency_key is not None:
            call = KeyedSignalWithStart(call.parts, name, value, idempotency_key)
        with needing_new_nodes(_KEYED if idempotency_key else "a signal that starts a task"):
            receiver = (await self._call(call, Enqueued, timeout)).tasks[0]
        if not receiver.created and (listener := duplicate_listener.get()):
            listener(receiver.uuid, name, False)
        return receiver

    async def signal(
        self,
        id: AnyId,
        name: str,
        value: bytes = b"",
        *,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Send a signal to a task. It is kept until the task waits for it.

        Args:
            id: The task, which must be unfinished or dead.
            name: The signal's name.
            value: Up to 64 KiB. An App's task reads it as MessagePack, and no bytes as None.
            idempotency_key: If the task has received a signal with this name and key, the call
                succeeds and sends nothing, even if the task has finished. None by default.

        Raises:
            Conflict: The task has finished, or has 100 signals that it has not waited for.
            UnknownTask: No task has this id.
        """
        is_sent = await self._signal(id, name, value, idempotency_key, timeout)
        if not is_sent and (listener := duplicate_listener.get()):
            listener(UUID(bytes=task_id(id)), name, True)

    async def _signal(
        self, id: AnyId, name: str, value: bytes, key: str | None, timeout: Duration | None = None
    ) -> bool:
        """Send a signal. Return False if it is a duplicate of one with this idempotency `key`."""
        call = Signal(task_id(id), name, value)
        if key is not None:
            call = KeyedSignal(call.id, name, value, key)
        with needing_new_nodes(_KEYED if key else "signals"):
            return (await self._call(call, Done, timeout)).is_changed

    async def steps(
        self,
        id: AnyId,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> StepList:
        """Return the steps and signals of an unfinished or dead task, and what it waits for."""
        return await self._call(StepsCall(task_id(id), consistency), StepList, timeout)

    async def plan_repair(self, id: AnyId, *, timeout: Duration | None = None) -> RepairPlan:
        """Return the failed and the later steps of a dead durable task, to check before `repair`.

        Raises:
            UnknownTask: No task has this id.
            Conflict: The task is not dead, or it needs an ordinary `retry`.
        """
        task = await self._call(TaskCall(task_id(id)), TaskStatus, timeout)
        return repairs.plan_repair(task, await self.steps(id, timeout=timeout))

    async def repair(self, plan: RepairPlan, *, timeout: Duration | None = None) -> None:
        """Retry a dead durable task so that only its failed steps run again.

        The task keeps its successful steps and all idempotency keys. If a later step, such as a
        refund, ran only because of the failure, the task is dead again before any step runs. That
        check can miss a refund, so have a person read the plan. It needs the role `operate`.

        Args:
            plan: The result of `plan_repair`.
            timeout: It applies to each of four requests. Defaults to the client's.

        Raises:
            Conflict: The task has run since the plan was made, or is no longer dead.
            KeyTaken: Another unfinished task has taken its unique key.
        """
        if not isinstance(cast(object, plan), RepairPlan):
            raise InvalidRequest("repair expects a plan: call plan_repair(id), and check its steps")
        current = await self.plan_repair(plan.id, timeout=timeout)
        value = repairs.signal_value(current, plan.confirmation)
        await self._call(Signal(plan.id, REPAIR_SIGNAL, value), Done, timeout)
        await self._call(RetryTask(plan.id), Done, timeout)
