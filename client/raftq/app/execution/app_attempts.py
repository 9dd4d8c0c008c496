"""What happens before and after the function of an App's task, on a worker and in testing mode."""

import logging
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Final, NoReturn, Protocol
from uuid import UUID

import msgspec
from msgspec import Raw, structs

from raftq.app.codecs import payloads
from raftq.app.codecs.payloads import Encoded
from raftq.app.codecs.pipeline import NO_CODECS, Codecs
from raftq.app.context import Context
from raftq.app.errors import (
    InvalidArguments,
    RunFailed,
    StoreUnavailable,
    TimeLimitExceeded,
    UndecodableValue,
    UnknownTaskName,
    UnreadablePayload,
)
from raftq.app.errors.failed_task import FailedTask
from raftq.app.errors.frozen import contextmanager
from raftq.app.execution.outcomes import (
    LeaseEnded,
    RequeueTask,
    RunStopped,
    failed,
    is_time_limit_failure,
)
from raftq.app.execution.run import Run, default_retry_delay
from raftq.app.jobs.job import gather_in_batches
from raftq.app.jobs.run_control import RunControl
from raftq.app.serialization import envelope
from raftq.app.serialization.envelope import Envelope
from raftq.app.serialization.serializer import Serializer
from raftq.app.serialization.type_hints import hints_as_tags
from raftq.app.tasks.drafts import in_parts
from raftq.app.tasks.flows import JOIN, WHEN_FAILED
from raftq.app.tasks.retry_rules import pause_ms
from raftq.app.tasks.stored_arguments import warn_of_unknown_fields
from raftq.app.tasks.task import Invocation, Task
from raftq.client.async_client import AsyncClient
from raftq.client.transport.fail_fast import full_timeout
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.protocol import limits
from raftq.protocol.commands import AgainItem
from raftq.protocol.errors import Conflict, UnavailableError, UnknownTask
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import TaskStatus
from raftq.protocol.topics import is_copy
from raftq.protocol.wire.encoded import PREFIX

_log = logging.getLogger(__name__)

UNREADABLE: Final = (UnknownTaskName, UnreadablePayload, InvalidArguments, UndecodableValue)
"""Errors that a worker with another version of the code may not have."""
_POLL_SECONDS: Final = 2.0
"""The delay of a task whose workflow is running. Only a cluster that cannot block it needs one."""


class CallReader(Protocol):
    """The part of an App that decodes calls."""

    _codecs: Codecs

    def _resolve_task(self, packed: Envelope) -> Task[..., Any]: ...
    def _read_packed(self, packed: Envelope, queue: str | None = None) -> Invocation: ...


async def complete_call(
    app: CallReader, client: AsyncClient, run: Run, packed: Envelope
) -> Envelope:
    """Fetch the parts of a call that only the cluster knows, and update `run` with them.

    A published event gets the name of its listener task, a task of a workflow gets its parents'
    results, and `when_failed` gets the failure. A failure callback is checked to be still needed.

    Raises:
        UnknownTaskName: This App has no such task.
        RequeueTask: The cluster is unavailable, or a failure callback's workflow was retried.
        RunFailed: The cluster no longer has the data.
    """
    extras = packed.extras
    is_in_workflow = extras.takes is not None or extras.failure_of is not None
    if not (extras.is_json or is_in_workflow or packed.name == WHEN_FAILED):
        return packed
    bytes_max = app._codecs.payload_bytes_max
    try:
        with allow_slow_transfers():
            if packed.extras.is_json:  # A published event always has JSON arguments.
                packed = await for_listener(client, run.task_id, packed)
                run.name, run.payload = packed.name, envelope.packed(packed, bytes_max)
            if packed.extras.takes is not None:  # It takes the results of its parents.
                serializer = app._resolve_task(packed).serializer
                packed = await with_results(client, run.task_id, packed, serializer, app._codecs)
                run.payload = envelope.packed(packed, bytes_max)  # A child process decodes it.
            if packed.name == WHEN_FAILED:
                packed = await with_failure(client, run, packed)
                run.payload = envelope.packed(packed, bytes_max)
            if packed.extras.failure_of is not None:
                await check_still_failed(client, run, packed.extras.failure_of)
    except UnavailableError as error:
        raise RequeueTask(
            f"could not fetch the task's name or its parents' results: {error}"
        ) from None
    except (RequeueTask, *UNREADABLE):
        raise
    except Exception as error:
        raise failed(error) from error
    return packed


def prepare_run(app: CallReader, run: Run, packed: Envelope, takes_results: bool) -> Invocation:
    """Decode a complete call, and give `run` the task's secrets, log setting and backoff."""
    invocation = _invocation_of(app, run, packed, takes_results)
    run.secrets, run.keeps_log = invocation.secrets, invocation.task._keeps_logs
    # The listeners of a topic often declare only the fields that they need.
    if not (packed.extras.is_json and is_copy(run.task_id)):
        warn_of_unknown_fields(invocation)
    if invocation.has_backoff:
        run.pause_ms = default_retry_delay  # The cluster applies the call's own backoff.
    elif (options := invocation.task._policy.fixed) is not None and options.backoff is not None:
        # A task that was enqueued by name does not carry its declared backoff.
        run.pause_ms = partial(pause_ms, options.backoff)
    return invocation


def _invocation_of(app: CallReader, run: Run, packed: Envelope, takes_results: bool) -> Invocation:
    """Decode a call. Raise one of `UNREADABLE` if another App may succeed, or else `RunFailed`."""
    try:
        return app._read_packed(packed, run.queue)
    except InvalidArguments as error:
        if takes_results and error.argument:
            raise failed(error) from error  # The task does not accept its parent's result.
        if packed.extras.is_json or packed.extras.edited:
            # No App has validated these arguments, and the producer should get the error now.
            raise RunFailed(failed(error).text, is_final=True) from error
        raise  # A worker with another version of the code may accept them.
    except (*UNREADABLE, KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:  # For example, a validator panics in a Rust extension.
        raise failed(error) from error


def make_context(
    run: Run,
    invocation: Invocation,
    control: RunControl,
    write_log: Callable[[str], None] | None = None,
) -> Context:
    run._is_check = invocation.is_check
    return Context(
        msgspec.convert(run.task_id, UUID),  # Twice as fast as `UUID(bytes=…)`.
        invocation.task.name,
        run.queue,
        run.attempt,
        run.token,
        control,
        invocation.headers,
        invocation.task._declarer._owner,
        invocation.secrets,
        write_log or run.write_log,
        run,
        batch=invocation.batch,
    )


def limit_seconds(invocation: Invocation) -> float | None:
    return None if invocation.timeout_ms is None else invocation.timeout_ms / 1_000


def apply_retry_rules(
    error: RunFailed, run: Run, invocation: Invocation, extras: envelope.Extras
) -> None:
    """Make a failure final if the task's retry rules, attempt limit or steps require it."""
    task = invocation.task
    error.is_final |= run._is_final  # For example, a durable step has used up its tries.
    if is_time_limit_failure(error) and task._retrying.is_final(TimeLimitExceeded()):
        error.is_final = True
    # A newly recorded step restarts the count, so this is then failure 1. Crashes never count.
    failures = 1 if run.has_new_steps else run.attempt - run.crashes
    # The cluster lacks the declared limit of a task that was enqueued by name, so apply it here.
    # A listener's copy of a published event also has JSON arguments, but carries its limit.
    is_enqueued_by_name = extras.is_json and not is_copy(run.task_id)
    if is_enqueued_by_name and 0 < task.max_attempts <= failures:
        error.is_final = True


async def resolve_prepared(
    client: AsyncClient, run: Run, invocation: Invocation, result: bytes | None
) -> NoReturn:
    """Confirm or cancel a prepared task according to its check's result, which ends the lease.

    Raises:
        LeaseEnded: The task was confirmed or cancelled.
        RunFailed: The request failed, so the check will be retried.
    """
    try:
        if invocation.task._decode_result(result):
            await client.confirm(run.task_id)
        else:
            with full_timeout():  # Do not give up early if the Raft group is down.
                await client.cancel(run.task_id)
    except Conflict as error:  # Another client has confirmed or cancelled it first.
        _log.info("decided_meanwhile", extra={**run._log_fields, "error": str(error)})
    except Exception as error:
        raise failed(error) from error
    raise LeaseEnded


# ------------------------------------------------------------ what only the cluster knows


async def for_listener(client: AsyncClient, task_id: bytes, packed: Envelope) -> Envelope:
    """If the task is a copy of a published call, address its envelope to the listener."""
    if not (packed.extras.is_json and is_copy(task_id)):
        return packed
    return structs.replace(packed, name=(await client.task(task_id)).name or packed.name)


async def with_results(
    client: AsyncClient,
    task_id: bytes,
    packed: Envelope,
    serializer: Serializer,
    codecs: Codecs = NO_CODECS,
) -> Envelope:
    """Return the call with its parents' results inserted as the first argument.

    The result of a parent that did not succeed is None.

    Raises:
        RaftqError: The results could not be fetched or decoded.
    """
    takes = packed.extras.takes or 0
    options = (await client.task(task_id)).options
    parents = [] if options is None else options.depends_on[: takes or 1]
    is_passed_on = packed.name == JOIN and serializer.name == envelope.MSGPACK

    async def result_of(parent: bytes) -> bytes:
        status = await client.task(parent)
        if status.state is not TaskState.DONE or status.result is None:
            return serializer.encode(None)
        stored = status.result
        plain = await codecs.adecode(stored) if stored.startswith(PREFIX) else stored
        return plain if is_passed_on else hints_as_tags(serializer, plain)

    results = await gather_in_batches(map(result_of, parents))
    if not takes:  # It follows a single task, and not a group.
        first = results[0] if results else serializer.encode(None)
    elif serializer.name == envelope.MSGPACK:
        first = envelope.array(results)
    else:
        first = serializer.encode([*map(serializer.decoder(Any), results)])
    return envelope.with_first(packed, first)


# ------------------------------------------------------------ `on_failure` callbacks
# A *trigger* is an internal task that waits for the last task of the workflow, and enqueues the
# callback if that task failed. The workflow can be retried at any time, so both tasks check it.
# See docs/decisions/task-model.md.


async def with_failure(client: AsyncClient, run: Run, trigger: Envelope) -> Envelope:
    """Pass a workflow's failure, if any, to the `when_failed` task that triggers its callback.

    Raises:
        RequeueTask: The workflow has been retried and has not finished.
    """
    options = (await client.task(run.task_id)).options
    assert options is not None
    last_task_id = options.depends_on[0]  # The trigger's only parent is the workflow's last task.
    status = await _finished_status(client, last_task_id)
    if status.state is TaskState.DONE:
        return trigger
    failure = Raw(msgspec.msgpack.encode(FailedTask.of(status)))
    return structs.replace(trigger, kwargs={"failure": failure})


async def check_still_failed(client: AsyncClient, run: Run, last_task_id: bytes) -> None:
    """Let a failure callback run only if its workflow is still failed. Cancel it after success.

    Raises:
        RequeueTask: The workflow is running again, or the cancelled callback must end its lease.
    """
    try:
        status = await _finished_status(client, last_task_id)
    except UnknownTask:
        return  # The task has been evicted, so the failure remains its last known outcome.
    if status.state is TaskState.DONE:
        with full_timeout():
            await client.cancel(run.task_id)
        run.is_cancelled = True
        raise RequeueTask("its workflow has succeeded", is_known=True)


async def _finished_status(client: AsyncClient, task_id: bytes) -> TaskStatus:
    status = await client.task(task_id)
    if status.state not in FINISHED_STATES:
        raise RequeueTask("its workflow is running again", _POLL_SECONDS, is_known=True)
    return status


# ------------------------------------------------------------ codecs
# These run once for each attempt, and not in the requests that many attempts share, so that a slow
# or failing store affects only the attempts that need it.


async def decode_call(codecs: Codecs, run: Run, packed: Envelope) -> Envelope:
    """Return the original of an encoded call, and make it the payload of `run`.

    Raises:
        UndecodableValue: Another worker may have the key.
        RunFailed: The store is unavailable.
    """
    with _failing_on_outage():
        run.payload = await payloads.decode_call(codecs, packed)
    return envelope.unpack(run.payload)


async def encode_success(codecs: Codecs, run: Run, result: bytes | None) -> bytes | None:
    """Encode the follow-ups of an attempt and return its encoded result, or raise RunFailed."""
    with _failing_on_outage():
        run.follow_ups = await payloads.encode_follow_ups(codecs, run.follow_ups, may_block=False)
        if not result:
            return result
        values = [(result, run.task_id)]
        (stored,) = await codecs.encode_all(values, limits.RESULT_BYTES_MAX, may_block=False)
    return Encoded(stored)


async def encode_stop(codecs: Codecs, run: Run, stop: RunStopped) -> RunStopped:
    """Apply the codecs to the payload and follow-ups of `run.again`, or raise RunFailed."""
    item = stop.suspension
    if not isinstance(item, AgainItem):
        return stop
    follow_ups = [(part.queue, task) for part in item.follow_ups for task in part.tasks]
    with _failing_on_outage():
        payload = await payloads.encode_round(codecs, run.task_id, item.payload)
        follow_ups = await payloads.encode_follow_ups(codecs, follow_ups, may_block=False)
    item = structs.replace(item, payload=payload, follow_ups=in_parts(follow_ups))
    return RunStopped(str(stop), item, stop.delay_seconds)


@contextmanager
def _failing_on_outage() -> Generator[None]:
    try:
        yield
    except StoreUnavailable as error:
        raise failed(error) from error


def readable_reason(codecs: Codecs, error: Exception) -> str:
    """Return why a call cannot be decoded, in a form that the cluster may store unencrypted.

    A decoder's message may quote the arguments, so it is withheld if errors must be encrypted.
    """
    is_hidden = codecs.encrypt is not None and not codecs.encrypt.readable_errors
    if is_hidden and not isinstance(error, UndecodableValue | UnknownTaskName):
        return f"the worker cannot read the call ({type(error).__name__}); its log has the details"
    return str(error)
