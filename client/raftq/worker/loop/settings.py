"""The settings of a worker process, and the queues and limits that follow from them."""

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec import field

from raftq.app.application.app import App
from raftq.app.tasks.batch import batch_queues
from raftq.client.arguments.error_messages import checked_name, did_you_mean
from raftq.common.cgroups import cgroup_directories
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.worker.executors.processes import ChildOptions
from raftq.worker.loop.queue_discovery import OpenQueueApp
from raftq.worker.loop.slots import BatchQueue

CONCURRENCY_DEFAULT: Final = 16
DRAIN_SECONDS_DEFAULT: Final = 30.0
UNREAD_SECONDS_DEFAULT: Final = 86_400.0


class WorkerSettings(ChildOptions, frozen=True, kw_only=True):
    """The settings of one worker process and its children. The supervisor passes them as JSON."""

    queues: list[tuple[str, int | None]] = field(default_factory=lambda: [])
    """Queues with their optional limits. Empty means all queues of the App's tasks."""
    concurrency: int = CONCURRENCY_DEFAULT
    threads: int | None = None
    """The number of threads for `def` tasks. Defaults to `concurrency`."""
    children: int | None = None
    """The number of child processes. Defaults to the number of usable CPUs."""
    prefetch: int | None = None
    """None means automatic prefetch."""
    lease_seconds: float = limits.LEASE_MS_DEFAULT / 1_000
    drain_seconds: float = DRAIN_SECONDS_DEFAULT
    unread_seconds: float = UNREAD_SECONDS_DEFAULT
    """How long a task that this worker cannot decode is requeued before it is dead."""
    process_tasks_max: int | None = None
    process_memory_max_bytes: int | None = None
    """With `process_tasks_max`, the limits at which the worker process itself is replaced."""
    log_runs: bool = False
    health_file: str | None = None
    is_burst: bool = False
    """Whether the worker stops once its queues have nothing ready or running."""
    is_embedded: bool = False
    """Whether the worker runs in its caller's process, and so uses threads instead of children."""
    is_debugged: bool = False
    """Whether a debugger may pause a task, so that no time limit applies."""

    @property
    def threads_max(self) -> int:
        return self.threads or self.concurrency

    @property
    def children_max(self) -> int:
        return self.children or usable_cpus()


@dataclass(frozen=True, slots=True)
class QueuePlan:
    queues: Sequence[str]
    queue_limits: Mapping[str, int]
    warnings: Sequence[str]
    is_open: bool = False
    """Whether further queues are discovered while the worker runs."""
    batches: Sequence[BatchQueue] = ()
    """Those of `queues` that belong to batch tasks."""


def parse_queue(text: str) -> tuple[str, int | None]:
    """Parse `name` or `name:limit`, or raise InvalidRequest."""
    name, colon, limit = text.partition(":")
    checked_name("queue", name)
    if not colon:
        return name, None
    if not limit.isdecimal() or int(limit) < 1:
        raise InvalidRequest(
            f"the limit of queue {name!r} is {limit!r}; expected NAME:LIMIT, such as reports:2"
        )
    return name, int(limit)


def plan_queues(app: App, settings: WorkerSettings) -> QueuePlan:
    """Return the queues to lease from, with their limits.

    A queue whose tasks all need a thread, or all need a child process, is limited to the size of
    that pool. Tasks that could not start here anyway are thus left to other workers.

    Raises:
        InvalidRequest: The App has no tasks, or a queue is listed twice.
    """
    if not app.tasks:
        raise InvalidRequest(
            f"{settings.target} has no tasks; are the modules that declare them imported by it?"
        )
    kinds: dict[str, set[str]] = {}
    for task in app.tasks.values():
        kinds.setdefault(task.queue, set()).add(task.execution)
        if task._checker is not None and task._policy.check_queue is not None:
            kinds.setdefault(task._policy.check_queue, set()).add(task._checker.execution)
    if not settings.queues and isinstance(app, OpenQueueApp) and app.uses_any_queue:
        return QueuePlan(list(kinds), {}, [], True, _batches(app, list(kinds), kinds, settings))
    wanted = settings.queues or [(name, None) for name in kinds]
    names = [name for name, _ in wanted]
    if len(set(names)) < len(names):
        raise InvalidRequest(f"a queue is named twice: {', '.join(names)}")
    batches = _batches(app, names, kinds, settings)
    plain = [name for name in names if all(name != batch.name for batch in batches)]
    given = {name: limit for name, limit in wanted if limit is not None and name in plain}
    derived = _derived_limits(plain, kinds, settings)
    queue_limits = {**derived, **given}
    if len(plain) > settings.concurrency and len(queue_limits) >= settings.concurrency:
        queue_limits = given  # Each limited queue needs a slot of its own, and there are too few.
    warnings = [
        f"no task of {settings.target} is declared for queue {name!r}{did_you_mean(name, kinds)}; "
        f"its tasks' queues are {', '.join(sorted(kinds))}"
        for name in names
        if name not in kinds
    ]
    return QueuePlan(names, queue_limits, warnings, False, batches)


def _batches(
    app: App, names: Sequence[str], kinds: Mapping[str, set[str]], settings: WorkerSettings
) -> list[BatchQueue]:
    """Return the batch queues among `names`. The limit of such a queue counts batches."""
    caps = _derived_limits(names, kinds, settings)
    caps |= {name: limit for name, limit in settings.queues if limit is not None}
    return [
        BatchQueue(
            name, task._batching.size, task._batching.wait_ms, caps.get(name, settings.concurrency)
        )
        for name, task in batch_queues(app.tasks).items()
        if name in names
    ]


def _derived_limits(
    names: Sequence[str], kinds: Mapping[str, set[str]], settings: WorkerSettings
) -> dict[str, int]:
    """Limit each queue whose tasks all need the same pool, if that is smaller than the slots."""
    caps = {name: settings.threads_max for name in names if kinds.get(name) == {"thread"}}
    caps |= {name: settings.children_max for name in names if kinds.get(name) == {"process"}}
    return {name: limit for name, limit in caps.items() if limit < settings.concurrency}


def usable_cpus(system: Path = Path("/")) -> int:
    """Return how many CPUs this process may use, given its affinity and its cgroup quotas.

    `system` is the directory that contains `proc` and `sys`. See cgroup-v2.rst (`cpu.max`) and
    sched-bwc.rst (`cpu.cfs_quota_us`) in the Linux documentation.
    """
    affinity = getattr(os, "sched_getaffinity", None)  # macOS lacks it.
    allowed = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([allowed, *map(math.ceil, _quotas(system))]))


def _quotas(system: Path) -> Iterator[float]:
    """Yield the CPU quota of each enclosing cgroup that has one."""
    for directory in cgroup_directories(system, "cpu"):
        with suppress(OSError, ValueError):  # This is cgroup v1, or the quota is `max`.
            quota, period = (directory / "cpu.max").read_text().split()
            yield int(quota) / int(period)
        with suppress(OSError, ValueError):
            quota = (directory / "cpu.cfs_quota_us").read_text()
            if int(quota) > 0:
                yield int(quota) / int((directory / "cpu.cfs_period_us").read_text())
