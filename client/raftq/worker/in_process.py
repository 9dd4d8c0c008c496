"""Runs an App's worker in the caller's process, for notebooks, tests and small web applications."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Self

from raftq.app.application.app import App
from raftq.client.arguments.iterables import strings
from raftq.client.arguments.times import Duration, seconds
from raftq.common.platforms import require_posix
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest

if TYPE_CHECKING:
    from raftq.worker.supervision.embedded import EmbeddedRuntime


class InProcessWorker:
    """Run an App's tasks in this process for the duration of a `with` or `async with` block.

    This is the worker of `raftq worker` without its supervisor. It has threads and event loops of
    its own, so the block may wait for results. It installs no signal handler and does not configure
    logging. Entering starts the `working` hooks and stores the App's schedules, subscriptions and
    limits. If the cluster is unreachable, the worker logs that and keeps trying. Exiting lets the
    running tasks finish, and an interrupt of that wait requeues them.

    Nothing replaces the process, so a task that crashes it takes the application with it. Tasks
    with `execution="process"` run in threads.

    Example:
        >>> def main() -> None:
        ...     with InProcessWorker(app):
        ...         print(add.enqueue(1, 2).result(timeout="30s"))

    Args:
        app: The App whose tasks to run.
        queues: The queues in order of preference, each as `NAME` or `NAME:LIMIT`. Defaults to the
            queues that the App's tasks have when the block is entered.
        concurrency: The maximum number of tasks that run at a time. Defaults to 16.
        lease: How soon another worker gets the tasks if this process dies. Defaults to 30 s.
        drain_timeout: How long the exit waits for running tasks before it requeues them. Defaults
            to 30 s.
        debug: Whether a debugger may pause tasks, so that no time limit applies. Defaults to False.

    Raises:
        InvalidRequest: An argument is invalid, or the App has no tasks or is in testing mode.
        RequestError: The cluster rejects the worker or the App's declarations.
        RuntimeError: At the exit, if the worker has stopped by itself. If a `working` hook has
            failed, its exception is raised instead.
    """

    def __init__(
        self,
        app: App,
        queues: str | Sequence[str] = (),
        *,
        concurrency: int = 16,
        lease: Duration = limits.LEASE_MS_DEFAULT / 1_000,
        drain_timeout: Duration = 30.0,
        debug: bool = False,
    ) -> None:
        require_posix("`InProcessWorker`")
        from raftq.worker.loop.settings import WorkerSettings, parse_queue

        names = strings("queues", queues)
        _check_types(app, names)
        self._app = app
        self._settings: Final = WorkerSettings(
            target="in-process",
            queues=[parse_queue(text) for text in names],
            concurrency=concurrency,
            lease_seconds=seconds(lease),
            drain_seconds=seconds(drain_timeout),
            is_embedded=True,
            is_debugged=debug,
        )
        self._runtime: EmbeddedRuntime | None = None

    @property
    def is_running(self) -> bool:
        """Whether the worker takes tasks. It stops by itself where `raftq worker` would restart."""
        return self._runtime is not None and self._runtime.is_working

    def __enter__(self) -> Self:
        runtime = self._start()
        try:
            runtime.started.result()
        except BaseException:
            self._abandon()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        runtime = self._stop()
        try:
            runtime.finished.result()
        finally:
            self._abandon()

    async def __aenter__(self) -> Self:
        runtime = self._start()
        try:
            await asyncio.wrap_future(runtime.started)
        except BaseException:
            await self._aabandon()
            raise
        return self

    async def __aexit__(self, *_error: object) -> None:
        runtime = self._stop()
        try:
            await asyncio.wrap_future(runtime.finished)
        finally:
            await self._aabandon()

    def _start(self) -> "EmbeddedRuntime":
        from raftq.worker.supervision.embedded import EmbeddedRuntime

        if self._runtime is not None:
            raise InvalidRequest("this worker is running already; enter it only once at a time")
        if not self._app.tasks:
            raise InvalidRequest("the App has no tasks; define them before you start its worker")
        self._runtime = EmbeddedRuntime(self._app, self._settings)
        return self._runtime

    def _stop(self) -> "EmbeddedRuntime":
        assert self._runtime is not None
        self._runtime.drain()
        return self._runtime

    def _abandon(self) -> None:
        """Requeue the tasks unless the worker has finished, and wait for its thread."""
        runtime, self._runtime = self._runtime, None
        assert runtime is not None
        runtime.abandon()
        runtime.join()

    async def _aabandon(self) -> None:
        await asyncio.to_thread(self._abandon)


def _check_types(app: object, queues: Sequence[object]) -> None:
    if not isinstance(app, App):
        raise InvalidRequest(f"app is {app!r}; expected the App itself, so import it first")
    for queue in queues:
        if not isinstance(queue, str):
            raise InvalidRequest(f"queues contains {queue!r}; expected names, such as 'mail'")
