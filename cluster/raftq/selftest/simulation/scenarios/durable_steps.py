"""Tasks record steps and failures, start children, sleep and wait for signals, while nodes die.

The workers compete for the tasks, and some stall until another has their task. One worker is of
a release that has no steps, and one of a release that has no failures.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from raftq.protocol.commands import EnqueuePart, SuspendItem, WaitItem
from raftq.protocol.errors import Conflict, LeaseLost
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask
from raftq.protocol.steps import ChildOutcome, FailedStep, RecordedStep, StepKind, StepList
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.workloads import own_queue, run_with_faults
from raftq.selftest.workload import ClientContext

_LEASE_SECONDS: Final = 0.4
_STALL_POLLS: Final = 100
_SLEEP_MS: Final = 100
_TIMEOUT_MS: Final = 200
_SIGNAL: Final = "approved"
_FAILURE: Final = FailedStep("ship", 1, "OSError: no route", True, b"the exception")


async def durable_steps(cluster: SimCluster) -> None:
    """A step is recorded once and only under a valid lease, and a wait ends once."""
    orders = _Orders(cluster)
    programs = [orders.start, orders.start, orders.run_children, orders.work_without_steps]
    programs += [*[orders.work] * 4, orders.work_without_failures]
    await run_with_faults(cluster, "durable", programs)


@dataclass(slots=True)
class Order:
    """What the clients have learned about one durable task."""

    expect: Callable[[bool, str, str], None]
    steps: dict[str, RecordedStep] = field(default_factory=dict[str, RecordedStep])
    children: set[bytes] = field(default_factory=set[bytes])
    newest_token: int = 0
    has_failed: bool = False
    """Whether the cluster has confirmed the failure of a step."""
    joined: ChildOutcome | None = None
    """The outcome that the first replay of the join has seen."""
    has_waited: bool = False
    """Whether any worker has asked to wait for the signal."""
    is_signalled: bool = False
    is_signalled_early: bool = False

    def note(self, step: RecordedStep) -> RecordedStep:
        """Check that a step has not changed since a client first saw it, and return it."""
        first = self.steps.setdefault(step.name, step)
        self.expect(step == first, "step-twice", f"{first} was recorded again as {step}")
        return step

    async def read_steps(self, context: ClientContext, task_id: bytes) -> StepList:
        """Read the task's steps, and check that none has been changed or lost."""
        known = sorted(self.steps)
        listed = await context.client.steps(task_id)
        names = {self.note(step).name for step in listed.steps}
        if known and not names and (await context.client.task(task_id)).state is TaskState.DONE:
            raise LeaseLost("another worker has finished the task")  # That removes its steps.
        self.expect(names >= set(known), "step-lost", f"{listed} lacks one of {known}")
        return listed


class _Orders:
    def __init__(self, cluster: SimCluster) -> None:
        self._expect = cluster.expect
        self._queue, self._child_queue = own_queue(cluster), own_queue(cluster)
        self._orders: dict[bytes, Order] = {}

    async def start(self, context: ClientContext) -> None:
        """Enqueue a task, and signal it before, during or after its wait."""
        task_id = context.client.new_id()
        order = self._orders[task_id] = Order(self._expect)
        await context.client.enqueue_many(self._queue, [NewTask(task_id, b"")])
        await asyncio.sleep(context.random.choice((0.0, 0.2, 0.3, 0.4, 0.5)))
        with suppress(Conflict):  # It has finished.
            await context.client.signal(task_id, _SIGNAL, task_id)
            order.is_signalled, order.is_signalled_early = True, not order.has_waited
        await context.pause(0.1)

    async def work(self, context: ClientContext) -> None:
        for lease in await context.client.lease(
            self._queue, worker=context.name, lease=_LEASE_SECONDS, wait=0.3, takes_failures=True
        ):
            order = self._orders[lease.task_id]
            order.newest_token = max(order.newest_token, lease.token)
            with suppress(LeaseLost):
                await self._attempt(context, lease, order)

    async def _attempt(self, context: ClientContext, lease: LeasedTask, order: Order) -> None:
        client, token = context.client, lease.token
        steps = await self._read_steps(context, lease.task_id, order)
        stalls = context.random.random() < 0.1
        for _ in range(_STALL_POLLS if stalls else 0):
            if order.newest_token == token:
                await asyncio.sleep(0.01)
        await context.pause(0.02)
        if stalls or "charge" not in steps or context.random.random() < 0.3:
            await self._charge(context, lease, order)
        if lease.keeps_failures and not order.has_failed and context.random.random() < 0.5:
            await self._fail_step(context, lease, order)
        elif "sleep" not in steps:
            await client.suspend_many([SuspendItem(token, "sleep", _SLEEP_MS)])
        elif "approval" not in steps:
            order.has_waited = True
            await client.suspend_many([SuspendItem(token, "approval", _TIMEOUT_MS, 0, [_SIGNAL])])
        elif "join" not in steps:
            await client.suspend_many([SuspendItem(token, "join", tasks=[steps["charge"].value])])
        elif "race" not in steps and lease.keeps_failures:
            child = steps["charge"].value
            with suppress(Conflict):  # It is not dead.
                await client.retry(child)
            race = WaitItem(token, "race", signals=["never"], tasks=[child], is_first=True)
            await client.suspend_many([race])
        else:
            await client.ack(token)

    async def _charge(self, context: ClientContext, lease: LeasedTask, order: Order) -> None:
        """Record a step whose value is the id of its child, which differs on every try."""
        child = NewTask(context.client.new_id(), lease.task_id)
        is_stale = order.newest_token > lease.token
        recorded = await context.client.checkpoint(
            lease.token, "charge", child.id, children=[EnqueuePart(self._child_queue, [child])]
        )
        self._expect(not is_stale, "stale-step", f"{lease} was superseded, but got {recorded}")
        order.note(recorded.step)

    async def _fail_step(self, context: ClientContext, lease: LeasedTask, order: Order) -> None:
        """Record a step's failure, which must raise under a stale lease, and then back off."""
        is_stale = order.newest_token > lease.token
        await context.client.record_failures(lease.token, [_FAILURE])
        self._expect(not is_stale, "stale-step", f"{lease} was superseded, but recorded a failure")
        order.has_failed = True
        backoff = WaitItem(lease.token, _FAILURE.name, _SLEEP_MS, is_backoff=True)
        await context.client.suspend_many([backoff])

    async def _read_steps(
        self, context: ClientContext, task_id: bytes, order: Order
    ) -> dict[str, RecordedStep]:
        is_signalled, has_failed = order.is_signalled, order.has_failed
        listed = await order.read_steps(context, task_id)
        steps = {step.name: step for step in listed.steps}
        notes = [each.note for each in listed.failures]
        self._expect(
            not has_failed or notes == [_FAILURE.note], "step-lost", f"{listed} lacks its failure"
        )
        if is_signalled:
            self._check_signal(order, listed)
        if "charge" in steps and "sleep" in steps:
            slept_ms = steps["sleep"].at_ms - steps["charge"].at_ms
            self._expect(slept_ms >= _SLEEP_MS, "woke-early", f"{listed} slept {slept_ms} ms")
        if "join" in steps:
            states = [each.state for each in listed.children]
            has_finished = states in ([TaskState.DONE], [TaskState.DEAD])
            self._expect(has_finished, "woke-early", f"{listed} joined {states}")
            for outcome in listed.children:
                first = order.joined = order.joined or outcome
                self._expect(outcome == first, "join-changed", f"{listed} had {first}")
        return steps

    def _check_signal(self, order: Order, listed: StepList) -> None:
        """The signal has ended the wait or is unread, and an early one never lets it time out."""
        values = [each.value for each in listed.signals]
        values += [each.value for each in listed.steps if each.kind is StepKind.SIGNAL]
        has_timed_out = any(each.kind is StepKind.TIMEOUT for each in listed.steps)
        is_kept = values == [listed.id] and not (has_timed_out and order.is_signalled_early)
        self._expect(is_kept, "signal-lost", f"one signal was accepted for {listed}")

    async def run_children(self, context: ClientContext) -> None:
        client = context.client
        for lease in await client.lease(
            self._child_queue, worker=context.name, count=9, lease=1.0, wait=0.3
        ):
            children = self._orders[lease.payload].children
            children.add(lease.task_id)
            self._expect(len(children) == 1, "children-twice", f"{lease} is a second child")
            await context.pause(0.1)
            with suppress(LeaseLost, Conflict):
                if lease.keeps_failures and context.random.random() < 0.5:
                    await client.fail(lease.token, "lost parcel", is_final=True)
                    if context.random.random() < 0.3:  # The parent repairs the rest after its join.
                        await client.retry(lease.task_id)
                else:
                    await client.ack(lease.token, b"shipped")

    async def work_without_steps(self, context: ClientContext) -> None:
        with_steps = {task_id for task_id, order in self._orders.items() if order.steps}
        await self._lease_none_of(context, with_steps, takes_steps=False)

    async def work_without_failures(self, context: ClientContext) -> None:
        with_failures = {task_id for task_id, order in self._orders.items() if order.has_failed}
        await self._lease_none_of(context, with_failures, takes_steps=True)

    async def _lease_none_of(
        self, context: ClientContext, excluded: set[bytes], *, takes_steps: bool
    ) -> None:
        """Lease and requeue as an older worker, which must get none of the `excluded` tasks."""
        for lease in await context.client.lease(
            self._queue,
            worker=context.name,
            count=2,
            lease=_LEASE_SECONDS,
            wait=0.1,
            takes_steps=takes_steps,
        ):
            text = f"{lease} went to a worker that cannot replay its steps"
            self._expect(lease.task_id not in excluded, "steps-misrouted", text)
            with suppress(LeaseLost):
                await context.client.requeue(lease.token)
        await context.pause(0.3)
