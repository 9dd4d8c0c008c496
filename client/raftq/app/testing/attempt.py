"""One attempt in a test. It is decoded and settled by the same code as on a worker."""

from contextlib import suppress
from functools import partial
from typing import Any, Final
from uuid import UUID

from raftq.app.errors import RunFailed, UndecodableValue, UnreadablePayload
from raftq.app.execution.app_attempts import (
    UNREADABLE,
    apply_retry_rules,
    complete_call,
    decode_call,
    encode_stop,
    encode_success,
    read_call,
    resolve_prepared,
)
from raftq.app.execution.outcomes import LeaseEnded, RequeueTask, RunStopped, failed
from raftq.app.execution.run import Run, success, with_retry_delay
from raftq.app.execution.settlements import (
    failure_for_rejection,
    log_unread_signals,
    outcome_after_feed,
    outcome_of,
    rejected_wait,
)
from raftq.app.serialization import envelope
from raftq.app.tasks.task import Invocation, Task
from raftq.app.testing.memory_access import AppUnderTest, MemoryCluster
from raftq.app.testing.records import RunRecord
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.leases import Settlement, settling_method
from raftq.client.methods.base import single
from raftq.protocol.commands import FailItem, RequeueItem, SuspendItem
from raftq.protocol.errors import RaftqError, RequestError
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import LeasedTask, SettledTask
from raftq.protocol.wire.encoded import SERIALIZER


class InlineAttempt:
    """A lease that the test's worker holds. Call `fetch`, `read`, `end` and `record`, in order."""

    task: Task[..., Any]
    invocation: Invocation
    """This is only set if `read` has decoded the arguments."""

    def __init__(self, app: AppUnderTest, cluster: MemoryCluster, lease: LeasedTask) -> None:
        self._app = app
        self._cluster = cluster
        self.lease: Final = lease
        self.run: Final = Run._of(lease)
        self.run.tell = partial(cluster.report_progress, lease)
        self.is_forced = False
        self.dies_after_step = False
        """Whether the worker crashes as soon as the function has recorded a new step."""
        self.failure: FailItem | None = None
        """The failure that `record` has sent, if any."""
        self._payload = lease.payload
        """The call after the App's codecs have decoded it, and before it is completed."""
        self._undecodable: UndecodableValue | None = None
        self._stored: bytes | None = None
        self._error: BaseException | None = None
        self._ending: BaseException | None = None

    async def fetch(self, client: AsyncClient) -> None:
        """Fetch the parts of the call that are not in the lease."""
        try:
            packed = envelope.unpack(self._payload)
            if packed.extras.serializer == SERIALIZER:
                packed = await decode_call(self._app._codecs, self.run, packed)
                self._payload = self.run.payload
            await complete_call(self._app, client, self.run, packed)
        except UndecodableValue as error:
            self._undecodable = error
        except UNREADABLE:
            pass  # `read` raises the same error, on the test's thread.
        except RequeueTask as requeue:
            self._ending = requeue
        except RunFailed as failure:
            self._error, self._ending = failure.__cause__, failure

    def read(self) -> None:
        """Decode the call. That fails the attempt if no version of the App could do it.

        Raises:
            InvalidRequest: A worker would leave the task to a newer one. The lease is still held.
        """
        if self._undecodable is not None:
            raise UnreadablePayload(self._undecodable.message)
        packed = envelope.unpack(self.run.payload)
        self.task, self.run.name = self._app._resolve_task(packed), packed.name
        if self.has_ended:
            return
        try:
            self.invocation = read_call(self._app, self.run, packed, self._extras.takes is not None)
        except RunFailed as failure:
            self._error, self._ending = failure.__cause__, failure

    @property
    def _extras(self) -> envelope.Extras:
        return envelope.unpack(self._payload).extras

    @property
    def has_ended(self) -> bool:
        """Whether the attempt has failed or stopped, which it may do before its function runs."""
        return self._ending is not None

    def fail(self, error: BaseException) -> None:
        """Fail the attempt without running the function."""
        self.is_forced = True
        self.end(None, error, failed(error, self.task._retrying, self.run.secrets))

    def end(
        self, stored: bytes | None, error: BaseException | None, ending: BaseException | None
    ) -> None:
        """Take the outcome of the function. See `InlineCall` for the two exceptions."""
        self._stored, self._error, self._ending = stored, error, ending
        if isinstance(ending, RunFailed):
            apply_retry_rules(ending, self.run, self.invocation, self._extras)

    async def record(self, client: AsyncClient) -> RunRecord:
        """Report the outcome to the cluster."""
        if self._ending is None and self.invocation.is_check:
            try:
                await resolve_prepared(client, self.run, self.invocation, self._stored)
            except LeaseEnded:
                return await self.record_without_lease(client)
            except RunFailed as failure:
                self._error, self._ending = failure.__cause__, failure
        stored = await self._encode_outcome() if self._app._codecs.is_active else self._stored
        if (feed := self.run._feed) is not None:
            feed.is_closed = True
            with suppress(RequestError):  # It is in `feed.error`.
                await feed.flush(client)
        outcome = outcome_after_feed(self.run, self._outcome(stored))
        return self.recorded(await self._settle(client, outcome))

    async def record_without_lease(self, client: AsyncClient) -> RunRecord:
        return self.recorded((await client.task(self.run.task_id)).state)

    async def _encode_outcome(self) -> bytes | None:
        """Apply the App's codecs to the outcome. Return the result of a success, or else None.

        If a codec fails, that failure becomes the outcome of the attempt.
        """
        try:
            if self._ending is None:  # The function has returned, and `_stored` is its result.
                return await encode_success(self._app._codecs, self.run, self._stored)
            if isinstance(self._ending, RunStopped):
                self._ending = await encode_stop(self._app._codecs, self.run, self._ending)
        except RunFailed as failure:
            self._stored, self._error, self._ending = None, failure.__cause__, failure
        return None

    def _outcome(self, stored: bytes | None) -> Settlement:
        run, ending = self.run, self._ending
        if self._cluster.lease_error(run.task_id, run.token):
            return RequeueItem(run.token)  # This releases what a cancelled task holds.
        if ending is None:
            return success(run, stored)
        is_stopped = isinstance(ending, RunStopped) and ending.suspension is None
        if is_stopped and self.dies_after_step and run.has_new_steps:
            self.is_forced = True
            return FailItem(run.token, f"crashed: {ending}", delay_ms=0, is_crash=True)
        return outcome_of(run, ending)

    async def _settle(self, client: AsyncClient, item: Settlement) -> TaskState | None:
        """End the lease and return the task's state, or None if the lease had already ended."""
        if isinstance(item, FailItem):
            item = self.failure = with_retry_delay(self.run, item)
        reply = None
        try:
            (reply,) = await settling_method(client, item)([item])
            log_unread_signals(self.run, reply)
            return single([reply])
        except RaftqError as error:
            reply = reply or SettledTask(None, error.code)
            if (failure := failure_for_rejection(item, reply)) is None:
                if self._cluster.lease_error(self.run.task_id, self.run.token):
                    return None
                raise
            self._error = rejected_wait(item, reply) if isinstance(item, SuspendItem) else error
            self._ending = RunFailed(failure.error)
        return await self._settle(client, failure)

    def recorded(self, state: TaskState | None) -> RunRecord:
        return RunRecord(
            UUID(bytes=self.run.task_id),
            self.task,
            self.run.attempt,
            state,
            self._error,
            self.is_forced,
            self._stored,
            self._ending.wait_name if isinstance(self._ending, RunStopped) else None,
        )
