"""A decoded copy of everything that the replay of one task reads from the cluster.

A `Sandbox` takes the place of the cluster. It answers from that copy, and discards writes.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import SystemRandom
from typing import Any, Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from raftq.app.codecs.payloads import decode_call
from raftq.app.codecs.pipeline import Codecs, escaped
from raftq.app.codecs.step_records import StepCodec
from raftq.app.durable.drivers.driver import run_blocking
from raftq.app.durable.records import notes
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.errors import Suspended
from raftq.app.execution.app_attempts import for_listener
from raftq.app.serialization import envelope
from raftq.client.async_client import AsyncClient, now_ms
from raftq.client.direct_calls import Inline
from raftq.protocol import calls, commands
from raftq.protocol.errors import UnknownMethod, UnknownTask
from raftq.protocol.feeds import Emit, FeedBatch
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Done, Enqueued, EnqueuedTask, Settled, SettledTask, TaskStatus
from raftq.protocol.steps import PendingWait, Recorded, RecordedStep, StepKind, StepList, StepsCall
from raftq.protocol.wire.encoded import SERIALIZER

T = TypeVar("T")


class TaskRecords(Struct, frozen=True):
    call: envelope.Envelope
    steps: StepList
    status: TaskStatus
    related: list[TaskStatus]
    """Its parents, and the children whose results are too large for `steps`."""

    @property
    def is_durable(self) -> bool:
        """Whether `@app.durable` has made its newest record."""
        newest = self.steps.open_waits or self.steps.steps or self.steps.failures
        return bool(newest and notes.decode(newest[-1].note).version)

    @property
    def names(self) -> list[str]:
        """The names of its steps, failures and pending waits."""
        steps = self.steps
        recorded = [step.name for step in steps.steps] + [step.name for step in steps.failures]
        return recorded + [wait.name for wait in steps.open_waits]


async def fetch_call(client: AsyncClient, task_id: bytes) -> envelope.Envelope:
    """Return the call of a task's current round, or raise UnknownTask or UnreadablePayload."""
    if (payload := await client.payload(task_id)) is None:
        raise UnknownTask("the task has finished; only unfinished and dead tasks have records")
    return envelope.unpack(payload)


async def decoded(codecs: Codecs, call: envelope.Envelope) -> envelope.Envelope:
    is_encoded = call.extras.serializer == SERIALIZER
    return envelope.unpack(await decode_call(codecs, call)) if is_encoded else call


async def fetch_records(client: AsyncClient, codecs: Codecs, status: TaskStatus) -> TaskRecords:
    """Fetch and decode a task's call, its steps, and the results of its parents and children.

    Decoded values are `escaped`, because the replay decodes them again. This raises the errors of
    `fetch_call`, or a CodecError.
    """
    call, steps = await _fetch_call_and_steps(client, status)
    call = await for_listener(client, status.id, await decoded(codecs, call))
    steps = await _decoded_steps(codecs, status, steps)
    related = await _fetch_related(client, codecs, status, steps)
    return TaskRecords(call, steps, status, related)


async def _fetch_call_and_steps(
    client: AsyncClient, status: TaskStatus
) -> tuple[envelope.Envelope, StepList]:
    """Fetch a call and its steps, of one round: `run.again` replaces the call and clears steps."""
    call = await fetch_call(client, status.id)
    steps = StepList(status.id)
    with suppress(UnknownMethod):  # The nodes are older than durable steps.
        steps = await client.steps(status.id)
    if steps.rounds:
        newest_call = await fetch_call(client, status.id)
        if newest_call != call:  # A round began between the two reads.
            return newest_call, StepList(status.id)
    return call, steps


async def _decoded_steps(codecs: Codecs, status: TaskStatus, stored: StepList) -> StepList:
    """Decode the values and notes of steps. Keep the children only if a join is recorded."""
    steps = await StepCodec(codecs, status.id).decode(stored, may_block=False)
    has_joined = any(step.kind is StepKind.TASKS for step in steps.steps)
    return replace(
        steps,
        # The replay decodes each value again, and `escaped` makes that return it unchanged.
        steps=[replace(step, value=escaped(step.value)) for step in steps.steps],
        open_waits=[replace(x, note=codecs.decode_inline(x.note)) for x in steps.open_waits],
        children=steps.children if has_joined else [],
    )


async def _fetch_related(
    client: AsyncClient, codecs: Codecs, status: TaskStatus, steps: StepList
) -> list[TaskStatus]:
    """Fetch the children whose results `steps` omits, and the parents of an unblocked task."""
    related_ids = [child.id for child in steps.children if child.is_result_omitted]
    if status.options is not None and status.state is not TaskState.BLOCKED:
        related_ids += status.options.depends_on
    related: list[TaskStatus] = []
    for task_id in related_ids:
        with suppress(UnknownTask):
            other = await client.task(task_id)
            result = other.result and escaped(await codecs.adecode(other.result))
            related.append(replace(other, result=result))
    return related


def possible_endings(steps: StepList, version: int) -> Iterator[tuple[PendingWait, RecordedStep]]:
    """Yield each open wait with each record that could end it. The records have no values.

    Timeouts need no replay of their own: code that finds a wait's record when a signal has ended
    the wait also finds the record when a timeout has.
    """
    waits, position = _open_waits(steps, version)
    for pending in waits:
        events = [(StepKind.SIGNAL, signal) for signal in pending.signals]
        if pending.tasks:
            events.append((StepKind.TASKS, ""))
        if not events:  # A wait for neither signals nor tasks is a sleep.
            events.append((StepKind.SLEEP, ""))
        for kind, signal in events:
            ending = RecordedStep(
                pending.name, kind, at_ms=0, signal=signal, position=position, note=pending.note
            )
            yield pending, ending


def _open_waits(steps: StepList, version: int) -> tuple[list[PendingWait], int]:
    """Return the open waits, and the position of the record that will end one of them."""
    wait = steps.wait
    if steps.open_waits or wait is None or wait.is_backoff:
        return steps.open_waits, steps.wait_position
    # Older nodes report only `wait`, which has no position or note, so derive both.
    position = 1 + LoadedRecords(steps, version).last_position
    latest = notes.decode(steps.steps[-1].note) if steps.steps else notes.Note(version)
    note = notes.encode(
        notes.Note(latest.version, is_from_subtask=True, declared_patches=latest.declared_patches)
    )
    return [PendingWait(wait.name, wait.signals, wait.tasks, wait.has_timeout, note)], position


class Sandbox:
    """A `Diversion` for all Apps, the transport of its client, and the source of a lease.

    Its client has no codecs, so it does not write to the store of offloaded values either.
    """

    is_closed, is_connected = False, True

    def __init__(self, records: TaskRecords | None = None) -> None:
        self.steps = records.steps if records else StepList(b"")
        self._statuses = {x.id: x for x in (records.status, *records.related)} if records else {}
        self.client: Final = AsyncClient._over(self, random=SystemRandom(), wall_ms=now_ms)
        self.unanswered = ""
        """The request at which the replay had to stop, if any."""

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        work = call(self.client)
        return run_blocking(work) if isinstance(call, Inline) else run_on_new_loop(work)

    async def call(self, call: calls.Call, timeout: float) -> object:
        match call:
            case StepsCall(task_id) if task_id == self.steps.id:
                return self.steps
            case calls.TaskCall(task_id) | calls.ResultCall(task_id) if task_id in self._statuses:
                return self._statuses[task_id]
            case commands.RecordFailures():
                failures = {x.position: x for x in (*self.steps.failures, *call.failures)}
                self.steps = replace(self.steps, failures=[failures[x] for x in sorted(failures)])
                return Done(True)
            case commands.Enqueue() | commands.EnqueueParts():
                tasks = commands.new_tasks(call)
                return Enqueued([EnqueuedTask(task.id, TaskState.READY, True) for task in tasks])
            case Emit(batches):
                return Settled([*map(self.write_feed, batches)])
            case commands.Signal():
                return Done(True)
            case commands.WidenWait():
                return Recorded(self.steps.steps[-1], is_new=False)
            case commands.Checkpoint():  # The marker of a patch, which the next run adds again.
                return Recorded(RecordedStep(call.name, StepKind.VALUE, 0), is_new=True)
            case _:
                self.unanswered = type(call).__name__
                raise Suspended("a replay has no cluster")

    async def close(self) -> None:
        """There is no connection."""

    def lease_error(self, task_id: bytes, token: int) -> str | None:
        return None

    def write_feed(self, batch: FeedBatch) -> SettledTask:
        return SettledTask(TaskState.LEASED)


def run_on_new_loop(work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but the calling thread may have an event loop of its own."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, work).result()
