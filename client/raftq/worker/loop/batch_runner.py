"""Runs the items of a `LeaseGroup` through their batch function, and gives each its own outcome.

Each item remains an attempt with a handler of its own, so leases, cancellation, draining and
settlements work as for other tasks. The handlers wait here while one asyncio task makes the calls.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, cast

from raftq.app.errors import RunFailed, UnreadablePayload
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.bisection import Bisection
from raftq.app.execution.lease_group import LeaseGroup
from raftq.app.execution.outcomes import RequeueTask, RunCrashed, StillRunning
from raftq.app.execution.run import Run
from raftq.app.serialization import envelope
from raftq.app.tasks.batch import BatchCall, BatchTask, LeasedItem, decode_outcomes
from raftq.app.tasks.task import Invocation

_log = logging.getLogger(__name__)
Execute: TypeAlias = Callable[[Run, Invocation], Awaitable[bytes | None]]


@dataclass(slots=True, eq=False)
class _Member:
    run: Run
    invocation: Invocation
    execute: Execute
    done: asyncio.Event = field(default_factory=asyncio.Event)
    result: bytes | None = None
    error: BaseException | None = None
    call: _CallRun | None = None
    """The call in progress that includes this item."""
    is_unwanted: bool = False
    was_called: bool = False

    def finish(self, result: bytes | None, error: BaseException | None) -> None:
        if not self.done.is_set():
            self.result, self.error = result, error
            self.done.set()

    def fresh_invocation(self, task: BatchTask[Any, Any]) -> Invocation:
        """Return the decoded item. An earlier call may have modified the first copy."""
        if self.was_called:
            return task._read(envelope.unpack(self.run.payload), self.run.queue)
        self.was_called = True
        return self.invocation


class _CallRun(Run):
    """The attempt that an executor sees for one call. It has the ids of the first item."""

    members: Sequence[_Member] = ()
    execution: asyncio.Future[bytes | None] | None = None

    @property
    def held_until(self) -> float:
        """The call may wait for a thread, and must not start with an item that has left."""
        return min(-math.inf if x.is_unwanted else x.run.held_until for x in self.members)

    @held_until.setter
    def held_until(self, _value: float) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Ignore the value that the constructor assigns."""

    def interrupt_if_unwanted(self) -> None:
        if self.execution is not None and all(member.is_unwanted for member in self.members):
            self.is_cancelled = all(member.run.is_cancelled for member in self.members)
            if all(member.run.lost.is_set() for member in self.members):
                self.lost.set()
            self.execution.cancel()


async def run_item(run: Run, invocation: Invocation, execute: Execute) -> bytes | None:
    """Run an item together with the others of its group, and return or raise as an executor does.

    If this is cancelled during a call, it still waits for the call, because the item's order key
    and its place under a limit must stay taken. The call is interrupted only when none of its items
    is wanted.
    """
    group = run._group or LeaseGroup([run.token])
    member = _Member(run, invocation, execute)
    group.members.append(member)
    group.arrive(run.token)
    if group.runner is None:
        group.runner = asyncio.create_task(_run_group(group))
    try:
        await member.done.wait()
    except asyncio.CancelledError:
        member.is_unwanted = True
        if member.call is None:
            member.finish(None, asyncio.CancelledError())
            raise
        member.call.interrupt_if_unwanted()
        await member.done.wait()
    if member.error is None:
        return member.result
    try:
        raise member.error
    finally:
        member.error = None  # Its traceback refers to the member.


async def _run_group(group: LeaseGroup) -> None:
    members = cast("list[_Member]", group.members)
    try:
        await group.is_complete.wait()
        batches: dict[tuple[object, int | None], list[_Member]] = {}
        for member in sorted(members, key=lambda member: member.run.token):
            key = member.invocation.task, member.invocation.timeout_ms
            batches.setdefault(key, []).append(member)
        for batch in batches.values():
            await _run_batch(batch)
    except Exception as error:  # No handler may be left waiting.
        _log.exception("batch_failed")
        for member in members:
            masked = RemoteError.of(error).masked(member.run.secrets.text)
            member.finish(None, RunFailed(masked.text))


async def _run_batch(batch: list[_Member]) -> None:
    search = Bisection(batch)
    for planned in search:
        part = [member for member in planned if not member.done.is_set()]
        if not part:
            continue
        try:
            await _call(part)
        except StillRunning as error:
            # Any item may be the cause. After a crash, the cluster grants them one at a time.
            for member in part:
                member.finish(None, StillRunning(error.text, is_crash=len(part) > 1))
            _fail(batch, RequeueTask("the worker is about to exit", is_known=True))
        except (RunFailed, RunCrashed, UnreadablePayload) as error:
            _on_failure(search, part, error)
        except RequeueTask as error:
            if any(member.is_unwanted for member in part):
                search.repeat(part)
            else:
                _fail(part, error)
        except (Exception, asyncio.CancelledError) as error:
            _fail(part, error)
            if (runner := asyncio.current_task()) is not None and runner.cancelling():
                raise
        else:
            search.succeeded()
        _fail([member for member in part if member.is_unwanted], asyncio.CancelledError())


async def _call(part: Sequence[_Member]) -> None:
    """Call the function once, and finish the items if it returns."""
    first = part[0]
    task = cast("BatchTask[Any, Any]", first.invocation.task)
    items = [LeasedItem(x.run.payload, x.run.task_id, x.run.attempt, x.run.token) for x in part]
    call = BatchCall(task, items, [member.fresh_invocation(task) for member in part])
    payload = call.payload() if task.execution == "process" else b""
    run = _CallRun(first.run.task_id, first.run.queue, first.run.token, first.run.attempt, payload)
    run.members, run.name, run.secrets = part, task.name, call.secrets

    def report_progress(progress: bytes) -> None:
        for member in part:
            member.run.tell(progress)

    run.tell = report_progress
    run.execution = asyncio.ensure_future(first.execute(run, call.invocation()))
    for member in part:
        member.call = run
    try:
        outcomes = decode_outcomes(await run.execution)
    finally:
        run.execution = None
        log = run.log.decode(errors="ignore")
        for member in part:
            member.call = None
            if log:
                member.run.write_log(log)
            for notice in run._lost_data:
                member.run._note_lost_data(notice)
    for member, outcome in zip(part, outcomes, strict=True):
        for notice in outcome.lost_data:
            member.run._note_lost_data(notice)
        member.finish(outcome.result, outcome.failure())


def _on_failure(search: Bisection[_Member], part: list[_Member], error: Exception) -> None:
    remote = (
        RemoteError.parse(error.text) if isinstance(error, RunFailed) else RemoteError.of(error)
    )
    culprits, abandoned = search.failed(part, remote.type)
    if len(part) > 1 and not culprits and not abandoned:
        fields = {"task_name": part[0].run.name, "items": len(part), "error": remote.type}
        _log.info("batch_split", extra=fields)
    _fail(culprits, error)
    _fail(abandoned, error if isinstance(error, UnreadablePayload) else RunFailed(remote.text))


def _fail(members: Sequence[_Member], error: BaseException) -> None:
    for member in members:
        if type(error) is RunFailed:  # Each handler may modify its own.
            member.finish(None, RunFailed(error.text, error.delay_ms, error.is_final))
        else:
            member.finish(None, error)
