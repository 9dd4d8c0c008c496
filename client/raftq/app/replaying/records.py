"""A decoded copy of everything that the replay of one task reads from the cluster."""

from collections.abc import Iterator
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from raftq.app.codecs.payloads import decode_call
from raftq.app.codecs.pipeline import Codecs, escaped
from raftq.app.codecs.step_records import StepCodec
from raftq.app.durable import notes
from raftq.app.durable.replay import Replay
from raftq.app.serialization import envelope
from raftq.app.tasks.patterns import for_listener
from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import UnknownMethod, UnknownTask
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import TaskStatus
from raftq.protocol.steps import PendingWait, RecordedStep, StepKind, StepList
from raftq.protocol.wire.encoded import SERIALIZER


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
    """Read a task. This raises the errors of `fetch_call`, or a CodecError."""
    call, steps = await fetch_call(client, status.id), StepList(status.id)
    with suppress(UnknownMethod):  # The nodes are older than durable steps.
        steps = await client.steps(status.id)
    if steps.rounds and (newest := await fetch_call(client, status.id)) != call:
        call, steps = newest, StepList(status.id)  # A round began between the two reads.
    call = await for_listener(client, status.id, await decoded(codecs, call))
    steps = await StepCodec(codecs, status.id).decode(steps, may_block=False)
    has_joined = any(step.kind is StepKind.TASKS for step in steps.steps)
    steps = replace(
        steps,
        steps=[replace(step, value=escaped(step.value)) for step in steps.steps],
        open_waits=[replace(x, note=codecs.decode_inline(x.note)) for x in steps.open_waits],
        children=steps.children if has_joined else [],
    )
    ids = [child.id for child in steps.children if child.is_result_omitted]
    if status.options is not None and status.state is not TaskState.BLOCKED:
        ids += status.options.depends_on
    related: list[TaskStatus] = []
    for task_id in ids:
        with suppress(UnknownTask):
            other = await client.task(task_id)
            result = other.result and escaped(await codecs.adecode(other.result))
            related.append(replace(other, result=result))
    return TaskRecords(call, steps, status, related)


def possible_endings(steps: StepList, version: int) -> Iterator[tuple[PendingWait, RecordedStep]]:
    """Yield each record that the cluster may add when it wakes the task, without its value.

    A timeout is left out, because code that finds the record of a signal also finds that one.
    """
    waits, position, wait = steps.open_waits, steps.wait_position, steps.wait
    if wait is not None and not wait.is_backoff and not waits:
        # Older nodes do not list the wait's note, so assume the version of the last record.
        position = 1 + Replay(steps, version).last_position
        version = notes.decode(steps.steps[-1].note).version if steps.steps else version
        note = notes.encode(notes.Note(version, is_branch=True))
        waits = [PendingWait(wait.name, wait.signals, wait.tasks, wait.has_timeout, note)]
    for pending in waits:
        events = [(StepKind.SIGNAL, signal) for signal in pending.signals]
        if pending.tasks:
            events.append((StepKind.TASKS, ""))
        for kind, signal in events or [(StepKind.SLEEP, "")]:
            yield pending, RecordedStep(pending.name, kind, 0, b"", signal, position, pending.note)
