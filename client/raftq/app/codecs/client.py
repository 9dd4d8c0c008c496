"""The boundary at which an App's commands are encoded, and the errors in replies are decrypted."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar, cast

from msgspec import structs

from raftq.app.codecs import payloads, texts, threads
from raftq.app.codecs.encryption import Key
from raftq.app.codecs.offloading import directory_of
from raftq.app.codecs.payloads import Encoded
from raftq.app.codecs.pipeline import Codecs
from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.client.direct_calls import DirectCalls
from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    AnyWaitItem,
    Checkpoint,
    EndRuns,
    EndWait,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    Fail,
    RecordFailures,
    RecordStep,
    RunEnd,
    SetSchedule,
    Signal,
    SignalWithStart,
    StartWaits,
    WaitItem,
    new_tasks,
)
from raftq.protocol.error_texts import conflicting_task
from raftq.protocol.errors import Conflict, RequestError
from raftq.protocol.history import Erase, ReportAttempts
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Reply, Settled, SettledTask, TaskStatus, Why
from raftq.protocol.steps import FailedStep, StepList
from raftq.protocol.topics import Publish, family_of

R = TypeVar("R", bound=Reply)
_WITH_TASKS: Final = (Enqueue, EnqueueParts, Checkpoint, Ack, EndRuns, Publish)


def with_codecs(client: AsyncClient, codecs: Codecs) -> AsyncClient:
    """Return a client that applies the codecs. Closing either of the two closes both."""
    return CodecClient(client, codecs) if codecs.is_active else client


class CodecClient(AsyncClient):
    """Encodes all values but progress and feed items, which the reporting task encodes."""

    def __init__(self, plain: AsyncClient, codecs: Codecs) -> None:
        """Share the settings and connections of `plain`, which the application may have made."""
        vars(self).update(vars(plain))
        self._codecs: Final = codecs
        self._checksum_keys: Final[Sequence[Key | None]] = codecs.keys or [None]
        """None selects the checksum of the original payload."""

    async def _call(self, call: Call, kind: type[R], timeout: Duration | None) -> R:
        """Encode the values and new tasks of a call, send it, and decrypt its reply's errors."""
        codecs = self._codecs
        # A direct call runs on the thread of a blocking caller, without an event loop.
        may_block = isinstance(self._transport, DirectCalls)
        if isinstance(call, Signal | SignalWithStart):
            task_id = call.id if isinstance(call, Signal) else call.parts[0].tasks[0].id
            value = [(call.value, task_id)]
            (stored,) = await codecs.encode_all(value, limits.SIGNAL_BYTES_MAX, may_block=may_block)
            call = structs.replace(call, value=stored)
        elif isinstance(call, Erase) and codecs.store is not None:
            # The objects are listed first, because a new task may take the id once it is free.
            listing = partial(codecs.store.paths, directory_of(call.id))
            (paths,) = await threads.run_all([listing], may_block=may_block)
            reply = await super()._call(call, kind, timeout)
            deletions = [partial(codecs.store.delete, path) for path in paths]
            await threads.run_all(deletions, may_block=may_block)
            return reply
        call = _with_encoded_values(codecs, call)
        if isinstance(call, _WITH_TASKS) and (tasks := list(new_tasks(call))):
            if isinstance(call, Publish):
                tasks = [structs.replace(call.task, id=_owner_of_published(call.task.id))]
            encoded = iter(await payloads.encode_tasks(codecs, tasks, may_block=may_block))
            call = _map_tasks(call, lambda x: structs.replace(x, payload=next(encoded).payload))
            if isinstance(call, Ack | EndRuns):
                return cast(R, await self._settle(call, timeout))
            return await self._enqueue(call, kind, timeout)
        return cast(R, _with_decrypted_errors(codecs, await super()._call(call, kind, timeout)))

    async def _enqueue(self, call: Call, kind: type[R], timeout: Duration | None) -> R:
        """Send tasks. If an id conflicts, try the checksums that an earlier enqueue may have had.

        The cluster checks tasks in order, and those after a conflict were probably enqueued with
        it, so they try the same key next.
        """
        ids = [task.id for task in new_tasks(cast(Any, call))]
        keys = self._checksum_keys
        chosen: dict[bytes, Key | None] = dict.fromkeys(ids, keys[0])
        tried: dict[bytes, list[Key | None]] = {}

        def with_checksum(task: NewTask) -> NewTask:
            return payloads.with_checksum(task, chosen[task.id])

        while True:
            try:
                return await super()._call(_map_tasks(call, with_checksum), kind, timeout)
            except Conflict as conflict:
                task_id = conflicting_task(conflict.message)
                if task_id is None or not self._codecs.keys:
                    raise
                own_id = task_id if task_id in chosen else ids[0]  # A topic's copy has its own id.
                tried.setdefault(own_id, []).append(chosen[own_id])
                untried = [key for key in keys if key not in tried[own_id]]
                later_ids = ids[ids.index(own_id) + 1 :]
                if untried:
                    chosen.update(dict.fromkeys([own_id, *later_ids], untried[0]))
                elif None not in tried[own_id] and await self._is_unencrypted(task_id):
                    chosen[own_id] = None  # It was enqueued before the App had any key.
                    for later in later_ids:
                        chosen[later] = None if await self._is_unencrypted(later) else keys[0]
                else:
                    raise

    async def _is_unencrypted(self, task_id: bytes) -> bool:
        """Return whether a task exists with readable arguments, so that their CRC is no secret."""
        with suppress(RequestError):
            return (await self.task(task_id)).is_call
        return False

    async def _settle(self, call: Ack | EndRuns, timeout: Duration | None) -> Settled:
        """Send outcomes with follow-ups. A rejection names no task, so all of them try each key."""
        settled = Settled([])
        results: dict[int, SettledTask] = {}
        open_items = list(range(len(call.items)))
        for key in self._checksum_keys:
            some = structs.replace(call, items=[call.items[at] for at in open_items])
            sent = _map_tasks(some, partial(payloads.with_checksum, key=key))
            settled = await super()._call(sent, Settled, timeout)
            results.update(zip(open_items, settled.items, strict=True))
            open_items = [at for at in open_items if results[at].error_code == Conflict.code]
            if not open_items:
                break
        return structs.replace(settled, items=list(results.values()))


def _owner_of_published(published_id: bytes) -> bytes:
    """Return the id under which a topic's arguments are offloaded. No task or copy has it.

    A task may have the same id as the published call, and erasing it must not delete them.
    """
    return family_of(published_id).ljust(len(published_id), b"\0")


def _map_tasks(call: Call, change: Callable[[NewTask], NewTask]) -> Call:
    """Replace the new tasks of a command, in the order of `new_tasks`."""

    def changed(parts: list[EnqueuePart]) -> list[EnqueuePart]:
        return [EnqueuePart(part.queue, [*map(change, part.tasks)]) for part in parts]

    match call:
        case Enqueue():
            return structs.replace(call, tasks=[*map(change, call.tasks)])
        case EnqueueParts():
            return structs.replace(call, parts=changed(call.parts))
        case Checkpoint():
            return structs.replace(call, follow_ups=changed(call.follow_ups))
        case Ack() | EndRuns():
            items = [
                structs.replace(item, follow_ups=changed(item.follow_ups))
                if isinstance(item, AckItem | AgainItem)
                else item
                for item in call.items
            ]
            return structs.replace(call, items=items)
        case Publish():
            return structs.replace(call, task=change(call.task))
        case _:
            raise AssertionError(f"codecs do not know the tasks of {type(call).__name__}")


def _with_encoded_values(codecs: Codecs, call: Call) -> Call:
    """Encode the results, notes, errors and other values of a command, except its new tasks.

    Nothing is offloaded here, because that needs a task id, which the command does not have.
    """
    replace = structs.replace

    def value(plain: bytes) -> bytes:
        return bytes(plain) if isinstance(plain, Encoded) else codecs.encode_inline(plain)

    def failure(step: FailedStep) -> FailedStep:
        error = texts.encode_error(codecs, step.error, limits.STEP_ERROR_CHARACTERS_MAX)
        return replace(step, error=error, note=value(step.note))

    def error(text: str) -> str:
        return texts.encode_error(codecs, text, limits.ERROR_TEXT_CHARACTERS_MAX)

    def log(text: str) -> str:
        return texts.encode_log(codecs, text, limits.ATTEMPT_LOG_BYTES_MAX)

    def encode_run_end(item: RunEnd | WaitItem) -> RunEnd | WaitItem:
        """Encode the payload of a new round or the notes of waits. Other items stay the same."""
        if isinstance(item, AgainItem):
            return replace(item, payload=payloads.encode_inline(codecs, item.payload))
        if isinstance(item, AnyWaitItem):
            return replace(item, waits=[replace(x, note=value(x.note)) for x in item.waits])
        return replace(item, note=value(item.note)) if isinstance(item, WaitItem) else item

    match call:
        case Ack():
            acks = [replace(x, result=x.result and value(x.result)) for x in call.items]
            return replace(call, items=acks)
        case Fail():  # The text of a crash describes the process, and has no values.
            fails = [x if x.is_crash else replace(x, error=error(x.error)) for x in call.items]
            return replace(call, items=fails)
        case RecordStep():
            failures = [*map(failure, call.failures)]
            return replace(call, value=value(call.value), note=value(call.note), failures=failures)
        case Checkpoint():
            return replace(call, value=value(call.value))
        case RecordFailures():
            return replace(call, failures=[*map(failure, call.failures)])
        case ReportAttempts():
            reports = [replace(x, log=log(x.log), error=error(x.error)) for x in call.items]
            return replace(call, items=reports)
        case EndRuns() | StartWaits():
            return replace(call, items=[encode_run_end(item) for item in call.items])
        case EndWait():
            return cast(EndWait, encode_run_end(call))
        case SetSchedule():  # It is never offloaded, because it would outlive the store's expiry.
            payload = payloads.encode_inline(codecs, call.schedule.payload)
            return replace(call, schedule=replace(call.schedule, payload=payload))
        case _:
            return call


def _with_decrypted_errors(codecs: Codecs, reply: object) -> object:
    replace, decrypted = structs.replace, partial(texts.decode_if_possible, codecs)
    if isinstance(reply, TaskStatus) and (reply.errors or reply.history or reply.cause):
        return replace(
            reply,
            errors=[*map(decrypted, reply.errors)],
            history=[replace(attempt, error=decrypted(attempt.error)) for attempt in reply.history],
            cause=reply.cause and replace(reply.cause, error=decrypted(reply.cause.error)),
        )
    if isinstance(reply, Why) and reply.stack is not None:
        return replace(reply, stack=replace(reply.stack, text=decrypted(reply.stack.text)))
    if isinstance(reply, StepList):
        return replace(
            reply,
            failures=[replace(step, error=decrypted(step.error)) for step in reply.failures],
            children=[replace(child, error=decrypted(child.error)) for child in reply.children],
        )
    return reply
