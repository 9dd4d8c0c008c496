"""Connect an App to an in-memory cluster."""

import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from importlib import import_module
from typing import Any, Final, Protocol, TypeVar, cast
from uuid import uuid4

from raftq.app.codecs.client import with_codecs
from raftq.app.codecs.pipeline import Codecs
from raftq.app.execution.app_attempts import CallReader
from raftq.app.hooks import Hook
from raftq.app.jobs.connections import Connections
from raftq.app.tasks.task import Task
from raftq.app.testing.clock import VirtualClock
from raftq.client.async_client import AsyncClient
from raftq.client.blocking_client import Client
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.feeds import FeedBatch
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask, SettledTask

T = TypeVar("T")
_MODULE: Final = "raftq.testing.memory.cluster"


class AppUnderTest(CallReader, Protocol):
    """The part of an App that testing mode needs."""

    _access: Connections

    @property
    def tasks(self) -> Mapping[str, Task[..., Any]]: ...
    @property
    def schedules(self) -> Mapping[str, object]: ...
    @property
    def hooks(self) -> Sequence[Hook]: ...
    @property
    def spread(self) -> frozenset[str]: ...
    def sync_schedules(self) -> list[str]: ...
    def sync_bindings(self) -> None: ...
    def _pause_ms(self, attempt: int) -> int | None: ...


class LeaseSource(Protocol):
    def lease_error(self, task_id: bytes, token: int) -> str | None:
        """Return the error code with which a lease has ended, or None if it is still held."""
        ...

    def write_feed(self, batch: FeedBatch) -> SettledTask:
        """Append to a running task's feed at once. This is thread-safe."""
        ...


class MemoryCluster(LeaseSource, Protocol):
    """The interface of `raftq.testing.memory.cluster`."""

    @property
    def clock(self) -> VirtualClock: ...

    @property
    def enqueued(self) -> Sequence[tuple[str, NewTask]]:
        """Every (queue, task) pair that was enqueued, in order."""
        ...

    def ready_queues(self) -> list[str]:
        """Return the queues that have ready tasks, oldest queue first."""
        ...

    def advance(self, by_ms: int) -> None:
        """Advance lease time and wall time equally, firing timers in order."""
        ...

    def report_progress(self, lease: LeasedTask, progress: bytes) -> None:
        """Store a running task's progress at once. This is thread-safe."""
        ...

    def client(self) -> Client: ...

    def async_client(self) -> AsyncClient: ...

    def new_id(self) -> bytes:
        """Return a new task id. The sequence is the same every time a test runs."""
        ...


def open_cluster(start_at_ms: int) -> MemoryCluster:
    """Return a new in-memory cluster.

    It is loaded by name, because programs that use an App must not import or depend on the broker.
    """
    opener = cast(Callable[[int], MemoryCluster], import_module(_MODULE).Cluster)
    return opener(start_at_ms)


class MemoryAccess(Connections):
    """The connections of an App in testing mode."""

    def __init__(self, cluster: MemoryCluster, codecs: Codecs) -> None:
        super().__init__(lambda: with_codecs(cluster.async_client(), codecs))
        self._cluster: Final = cluster
        self._process: Final = os.getpid()
        self.has_worker = False
        """Whether the tasks run on their own, as in `App.run_without_cluster`."""
        self.session_id: Final = uuid4()
        """Keeps the rows of transactional steps apart from those of earlier clusters."""

    @property
    def is_live(self) -> bool:
        return self.has_worker

    def new_id(self) -> bytes:
        self._check_process()
        return self._cluster.new_id()

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        self._check_process()
        return super().run(call)

    async def client(self) -> AsyncClient:
        self._check_process()
        return await super().client()

    def _check_process(self) -> None:
        """Reject a forked child, which would silently enqueue into its own copy of the cluster."""
        if os.getpid() != self._process:
            raise InvalidRequest(
                "this App is in testing mode, and another process cannot reach its in-memory "
                "cluster; use real nodes (the fixture raftq_cluster)"
            )
