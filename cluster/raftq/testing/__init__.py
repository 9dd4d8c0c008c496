"""Helpers for testing programs that use raftq.

`app.testing()` returns a `Testing` session, which connects an App to an in-memory cluster with a
virtual clock. Tasks run only when the test asks for it. `LocalCluster` starts real node processes,
for tests of failover or of a real worker. With pytest, the fixtures `raftq_app` and `raftq_cluster`
provide the two.

Example:
    >>> from raftq.worker import App
    >>> app = App()
    >>> @app.task(name="add")
    ... def add(a: int, b: int) -> int:
    ...     return a + b
    >>> with app.testing() as testing:
    ...     job = add.enqueue(1, 2)
    ...     _ = testing.run_pending()
    ...     job.result()
    3

The exported names are imported on first use, so test runs that do not need them start no slower.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftq.app.deployment_check.replayer import ReplayFinding
    from raftq.app.testing.records import EnqueuedCall, RunRecord
    from raftq.app.testing.session import Testing
    from raftq.local_cluster import LocalCluster
    from raftq.testing.memory.broker import MemoryBroker

_HOMES: Final = {
    "EnqueuedCall": "raftq.app.testing.records",
    "LocalCluster": "raftq.local_cluster",
    "MemoryBroker": "raftq.testing.memory.broker",
    "ReplayFinding": "raftq.app.deployment_check.replayer",
    "RunRecord": "raftq.app.testing.records",
    "Testing": "raftq.app.testing.session",
}

__all__ = ["EnqueuedCall", "LocalCluster", "MemoryBroker", "ReplayFinding", "RunRecord", "Testing"]


def __getattr__(name: str) -> object:
    if name in _HOMES:
        return getattr(import_module(_HOMES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
