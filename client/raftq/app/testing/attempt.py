"""Run one attempt in a test, through the same code as a worker."""

import asyncio
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Final
from uuid import UUID

from raftq.app.errors import InvalidStep
from raftq.app.errors.groups import leaves
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.context_variables import isolated_context
from raftq.app.execution.outcomes import RunStopped
from raftq.app.execution.perform import aperform, perform
from raftq.app.execution.run import Run
from raftq.app.tasks.context import Context
from raftq.app.tasks.drafts import in_parts
from raftq.app.tasks.retry_rules import terms
from raftq.app.tasks.task import Invocation
from raftq.app.testing.memory_access import AppUnderTest
from raftq.app.testing.records import RunRecord
from raftq.client.async_client import AsyncClient
from raftq.client.methods.base import single
from raftq.protocol.commands import EnqueuePart, SuspendItem
from raftq.protocol.errors import Conflict, LeaseLost, RequestError, UnknownTask
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask

_FAILURES: Final = (Exception, SystemExit, asyncio.CancelledError)
"""The exceptions that a worker records as a failed attempt."""


class InlineAttempt:
    """A lease that the test's worker holds. If decoding raises InvalidRequest, it is still held."""

    def __init__(
        self, app: AppUnderTest, lease: LeasedTask, invocation: Invocation | None = None
    ) -> None:
        self.lease: Final = lease
        self.invocation: Final = invocation or app.read(lease.payload, lease.queue)
        self.task: Final = self.invocation.task
        self.is_forced = False
        self._error: BaseException | None = None
        self._stored: bytes | None = None
        self._stop: RunStopped | None = None
        run = Run.of(lease)
        self._control: Final = _Control(run, self.invocation.timeout_ms)
        self._may_be_final = True
        self._context: Final = Context(
            UUID(bytes=lease.task_id),
            self.task.name,
            lease.queue,
            lease.attempt,
            lease.token,
            self._control,
            self.invocation.headers,
            app,
            self.invocation.secrets,
            run=run,
            batch=self.invocation.batch,
        )
        self._secrets = self.invocation.secrets

    @property
    def error(self) -> BaseException | None:
        return self._error

    @property
    def stored(self) -> bytes | None:
        return self._stored

    def adopt(
        self,
        call: "InlineAttempt",
        stored: bytes | None,
        error: BaseException | None,
        may_be_final: bool = True,
    ) -> None:
        """Take this item's outcome from a call of its batch function."""
        self._stored, self._error, self._may_be_final = stored, error, may_be_final
        self._control.progress, self._secrets = call._control.progress, call._secrets

    def crash_after_step(self) -> None:
        """Make the worker die as soon as the function has recorded a new step."""
        self._context.journal.stops_after_step = True

    def fail(self, error: BaseException) -> None:
        """Fail the attempt without running the function."""
        self.is_forced = True
        self._error = error

    def run(self, runner: asyncio.Runner) -> None:
        """Run the function on this thread, using the runner's loop for a coroutine."""
        variables = isolated_context()
        try:
            if self.task.is_async:
                work = aperform(self.invocation, self._context)
                self._stored = runner.run(work, context=variables)
            else:
                self._stored = variables.run(perform, self.invocation, self._context)
        except RunStopped as stop:
            self._stop = stop
        except BaseException as error:
            if not _is_failure(error):
                raise
            self._error = error

    async def arun(self) -> None:
        """Run a coroutine on this loop, or any other function in a thread, as a worker does."""
        await asyncio.create_task(self._arun(), context=isolated_context())

    async def _arun(self) -> None:
        try:
            if self.task.is_async:
                self._stored = await aperform(self.invocation, self._context)
            else:
                self._stored = await asyncio.to_thread(perform, self.invocation, self._context)
        except RunStopped as stop:
            self._stop = stop
        except BaseException as error:
            if not _is_failure(error):
                raise
            task = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise  # The test itself was cancelled, and has passed that on.
            self._error = error

    async def record(self, client: AsyncClient) -> RunRecord:
        """Report the outcome to the cluster."""
        try:
            if self._control.progress is not None:
                lease = timedelta(milliseconds=self.lease.lease_ms)
                await client.extend(self.lease.token, lease, progress=self._control.progress)
            return self.recorded(await self._record(client))
        except LeaseLost:
            return self.recorded(None)

    async def _record(self, client: AsyncClient) -> TaskState:
        """Settle the lease. A rejected follow-up fails the attempt."""
        token = self.lease.token
        if self._stop is not None:
            if self._stop.suspension is None:  # Either the test killed it, or the lease has ended.
                self.is_forced = self._context.journal.stops_after_step
                return await client.fail(token, f"crashed: {self._stop}", delay=0, is_crash=True)
            if (state := await self._suspend(client, self._stop.suspension)) is not None:
                return state
        if self._error is None and self.invocation.is_check:
            if self.task.decode_result(self._stored):
                return await client.confirm(self.lease.task_id)
            return await client.cancel(self.lease.task_id)
        if self._error is None:
            try:
                parts = [(part.queue, part.tasks) for part in self._control.follow_ups]
                return await client.ack(token, self._stored, follow_ups=parts)
            except (Conflict, UnknownTask) as rejection:
                self._error = rejection
        delay_ms, is_final = terms(self._error, self.task.retrying)
        return await client.fail(
            token,
            RemoteError.of(self._error).masked(self._secrets.text).text,
            delay=None if delay_ms is None else timedelta(milliseconds=delay_ms),
            is_final=is_final and self._may_be_final,
        )

    async def _suspend(self, client: AsyncClient, item: SuspendItem) -> TaskState | None:
        try:
            return single(await client.suspend_many([item]))
        except LeaseLost:
            raise
        except RequestError:
            self._stop, self._error = None, InvalidStep(f"the wait {item.name!r} exceeds a limit")
            return None

    def recorded(self, state: TaskState | None) -> RunRecord:
        suspension = self._stop and self._stop.suspension
        return RunRecord(
            self._context.task_id,
            self.task,
            self.lease.attempt,
            state,
            self._error,
            self.is_forced,
            self._stored,
            suspension.name if suspension else None,
        )


def _is_failure(error: BaseException) -> bool:
    return all(isinstance(each, _FAILURES) for each in leaves(error))


class _Control:
    """A `RunControl` that reports the time limit but does not enforce it."""

    def __init__(self, run: Run, timeout_ms: int | None) -> None:
        self._run = run
        self.progress: bytes | None = None
        self._deadline = None if timeout_ms is None else time.monotonic() + timeout_ms / 1_000

    @property
    def deadline(self) -> float | None:
        return self._deadline

    @property
    def is_lost(self) -> bool:
        return False

    @property
    def is_cancelled(self) -> bool:
        return False

    @property
    def follow_ups(self) -> list[EnqueuePart]:
        return in_parts(self._run.follow_ups)

    def extend(self, seconds: float) -> None:
        self._deadline = time.monotonic() + seconds

    def wait_for(self, ids: Sequence[UUID]) -> None:
        """Do nothing: a test runs one task at a time, so there is no slot to release."""

    def tell(self, progress: bytes) -> None:
        self.progress = progress

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        self._run.follow_up(tasks)
