"""Calls a task's function in a test, where a worker would use an executor."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from msgspec import structs

from raftq.app.errors.groups import leaves
from raftq.app.execution.app_attempts import limit_seconds, make_context
from raftq.app.execution.context_variables import isolated_context
from raftq.app.execution.failures import failed
from raftq.app.execution.outcomes import RunStopped
from raftq.app.execution.perform import aperform, perform
from raftq.app.execution.run import Run
from raftq.app.tasks.task import Invocation
from raftq.app.testing.memory_access import AppUnderTest, MemoryCluster
from raftq.protocol.errors import TaskCancelled
from raftq.protocol.options import NewTask

_FAILURES: Final = (Exception, SystemExit, asyncio.CancelledError)
"""The exceptions that fail an attempt. Others, such as Ctrl-C and `pytest.fail`, end the test."""


class InlineCall:
    """One call of a function, for one attempt or for the attempts of a batch (`runs`)."""

    def __init__(
        self, app: AppUnderTest, cluster: MemoryCluster, runs: Sequence[Run], invocation: Invocation
    ) -> None:
        self.invocation: Final = invocation
        self.control: Final = InlineControl(cluster, runs, limit_seconds(invocation))
        # A shared task belongs to the newest App, which need not be the one under test.
        self.context: Final = structs.replace(
            make_context(runs[0], invocation, self.control), app=app
        )
        self.result: bytes | None = None
        self.error: BaseException | None = None
        """What the function raised, unless it only unwound to be suspended or requeued."""
        self.ending: Exception | None = None
        """What an executor would raise."""

    def run(self, runner: asyncio.Runner) -> None:
        """Run the function on this thread, using the runner's loop for a coroutine."""
        variables = isolated_context()
        try:
            if self.invocation.task.is_async:
                work = aperform(self.invocation, self.context)
                self.result = runner.run(work, context=variables)
            else:
                self.result = variables.run(perform, self.invocation, self.context)
        except BaseException as error:
            self._on_error(error)
        finally:
            self.control.close()

    async def arun(self) -> None:
        """Run a coroutine on this loop, or any other function in a thread, as a worker does."""
        test = asyncio.current_task()
        assert test is not None
        cancellations = test.cancelling()
        await asyncio.create_task(self._arun(), context=isolated_context())
        if test.cancelling() > cancellations and isinstance(self.error, asyncio.CancelledError):
            raise self.error  # The test itself was cancelled, and has passed that on.

    async def _arun(self) -> None:
        try:
            if self.invocation.task.is_async:
                self.result = await aperform(self.invocation, self.context)
            else:
                self.result = await asyncio.to_thread(perform, self.invocation, self.context)
        except BaseException as error:
            self._on_error(error)
        finally:
            self.control.close()

    def _on_error(self, error: BaseException) -> None:
        if isinstance(error, RunStopped):
            self.ending = error
        elif all(isinstance(each, _FAILURES) for each in leaves(error)):
            self.error = error
            self.ending = failed(error, self.invocation.task.retrying, self.invocation.secrets)
        else:
            raise error


class InlineControl:
    """The `RunControl` of a call in a test. It reads the state of its leases from the cluster."""

    def __init__(self, cluster: MemoryCluster, runs: Sequence[Run], limit: float | None) -> None:
        self._cluster = cluster
        self._runs = runs
        self._deadline = None if limit is None else time.monotonic() + limit
        self._final_errors: set[str | None] = set()
        self.is_unwanted = False

    @property
    def deadline(self) -> float | None:
        return self._deadline

    @property
    def is_lost(self) -> bool:
        return None not in self._lease_errors()

    @property
    def is_cancelled(self) -> bool:
        return self._lease_errors() == {TaskCancelled.code}

    def _lease_errors(self) -> set[str | None]:
        errors = (self._cluster.lease_error(run.task_id, run.token) for run in self._runs)
        return self._final_errors or set(errors)

    def close(self) -> None:
        """Keep the present state, because a lease that the worker settles is not lost."""
        self._final_errors = self._lease_errors()

    def extend(self, seconds: float) -> None:
        self._deadline = time.monotonic() + seconds

    def wait_for(self, ids: Sequence[UUID]) -> None:
        """Do nothing: a test runs one task at a time, so there is no slot to release."""

    def tell(self, progress: bytes) -> None:
        for run in self._runs:
            run.tell(progress)

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        self._runs[0].follow_up(tasks)
