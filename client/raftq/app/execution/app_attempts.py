"""What happens before and after the function of an App's task, on a worker and in testing mode."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NoReturn, Protocol
from uuid import UUID

import msgspec

from raftq.app.codecs.pipeline import Codecs
from raftq.app.context import Context
from raftq.app.errors import (
    InvalidArguments,
    RunFailed,
    TimeLimitExceeded,
    UndecodableValue,
    UnknownTaskName,
    UnreadablePayload,
)
from raftq.app.execution.failure_callbacks import check_still_failed, with_failure
from raftq.app.execution.failures import failed, is_time_limit_failure
from raftq.app.execution.outcomes import LeaseEnded, RequeueTask
from raftq.app.execution.parent_results import with_results
from raftq.app.execution.run import Run, default_retry_delay
from raftq.app.jobs.run_control import RunControl
from raftq.app.serialization import envelope
from raftq.app.serialization.envelope import Envelope
from raftq.app.tasks.backoff import pause_ms
from raftq.app.tasks.flows import WHEN_FAILED
from raftq.app.tasks.patterns import for_listener
from raftq.app.tasks.task import Invocation, Task
from raftq.client.async_client import AsyncClient
from raftq.client.transport.fail_fast import full_timeout
from raftq.protocol.errors import Conflict, UnavailableError
from raftq.protocol.topics import is_copy

_log = logging.getLogger(__name__)

UNREADABLE: Final = (UnknownTaskName, UnreadablePayload, InvalidArguments, UndecodableValue)
"""Errors that a worker with another version of the code may not have."""


class CallReader(Protocol):
    """The part of an App that decodes calls."""

    @property
    def _codecs(self) -> Codecs: ...
    def _resolve_task(self, packed: Envelope) -> Task[..., Any]: ...
    def _read_packed(self, packed: Envelope, queue: str | None = None) -> Invocation: ...


async def complete_call(
    app: CallReader, client: AsyncClient, run: Run, packed: Envelope
) -> Envelope:
    """Add what only the cluster knows to a call: its listener's name and its parents' outcomes.

    Raises:
        UnknownTaskName: This App has no such task.
        RequeueTask: The cluster is unavailable, or a failure callback's workflow was retried.
        RunFailed: The cluster no longer has the data.
    """
    bytes_max = app._codecs.payload_bytes_max
    try:
        if packed.extras.is_json:
            packed = await for_listener(client, run.task_id, packed)
            run.name, run.payload = packed.name, envelope.packed(packed, bytes_max)
        if packed.extras.takes is not None:
            serializer = app._resolve_task(packed).serializer
            packed = await with_results(client, run.task_id, packed, serializer, app._codecs)
            run.payload = envelope.packed(packed, bytes_max)  # A child process decodes it again.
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


def read_call(app: CallReader, run: Run, packed: Envelope, takes_results: bool) -> Invocation:
    """Decode a complete call, and give `run` the task's secrets, log setting and backoff.

    Raises:
        UnknownTaskName, UnreadablePayload, InvalidArguments: This App cannot decode it.
        RunFailed: No App could decode it.
    """
    try:
        invocation = app._read_packed(packed, run.queue)
    except InvalidArguments as error:
        if takes_results and error.argument:
            raise failed(error) from error  # The task does not accept its parent's result.
        if packed.extras.is_json or packed.extras.edited:
            # No App has validated these arguments, and the producer should get the error now.
            raise RunFailed(failed(error).text, is_final=True) from error
        raise
    except (*UNREADABLE, KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:  # For example, a validator panics in a Rust extension.
        raise failed(error) from error
    run.secrets, run.keeps_log = invocation.secrets, invocation.task._keeps_logs
    if invocation.has_backoff:
        run.pause_ms = default_retry_delay
    elif (own := invocation.task._policy.fixed) is not None and own.backoff is not None:
        # A task that was enqueued by name does not carry its declared backoff.
        run.pause_ms = partial(pause_ms, own.backoff)
    return invocation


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
    error.is_final |= run._is_final
    if is_time_limit_failure(error) and task._retrying.is_final(TimeLimitExceeded()):
        error.is_final = True
    # Crashes do not count against the attempt limit, and each durable step has its own attempts.
    failures = 1 if run.has_new_steps else run.attempt - run.crashes
    if extras.is_json and not is_copy(run.task_id) and 0 < task.max_attempts <= failures:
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
            with full_timeout():
                await client.cancel(run.task_id)
    except Conflict as error:
        _log.info("decided_meanwhile", extra={**run._log_fields, "error": str(error)})
    except Exception as error:
        raise failed(error) from error
    raise LeaseEnded
