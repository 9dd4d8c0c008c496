"""The worker runtime, which leases tasks, runs them and records their outcomes.

The `raftq worker` command runs the tasks of an `App`, and `InProcessWorker` does so in the caller's
process. `Worker` and `run_worker` are the lower-level API, which passes raw payloads to a handler.
This package also re-exports the most used names of `raftq.app`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftq._aliases import MOVED_MODULES
from raftq.app.application.app import App
from raftq.app.application.declarations import shared_task
from raftq.app.context import Context, current
from raftq.app.errors import DoNotRetry, RetryLater, TimeLimitExceeded
from raftq.app.execution.run import Handler, Run
from raftq.app.hooks import Hook
from raftq.app.jobs.job import Job, Jobs
from raftq.app.serialization.secrets import Secret
from raftq.app.tasks.drafts import Draft
from raftq.app.tasks.flows import Chain, Flow, Group, Step
from raftq.app.tasks.task import Task
from raftq.worker.failure import FailedTask
from raftq.worker.in_process import InProcessWorker
from raftq.worker.loop.worker import Worker, run_worker

__all__ = [
    "App",
    "Chain",
    "Context",
    "DoNotRetry",
    "Draft",
    "FailedTask",
    "Flow",
    "Group",
    "Handler",
    "Hook",
    "InProcessWorker",
    "Job",
    "Jobs",
    "RetryLater",
    "Run",
    "Secret",
    "Step",
    "Task",
    "TimeLimitExceeded",
    "Worker",
    "current",
    "run_worker",
    "shared_task",
]

if not TYPE_CHECKING:  # Type checkers would accept any attribute.

    def __getattr__(name: str) -> object:
        """Keep `raftq.worker.errors` and the other moved submodules available as attributes."""
        if f"{__name__}.{name}" in MOVED_MODULES:
            return import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
