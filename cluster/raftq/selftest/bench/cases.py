"""The cases of `raftq bench`, by name."""

import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftq.selftest.bench.bench_cluster import BenchCluster
from raftq.selftest.bench.failover import failovers
from raftq.selftest.bench.feeds import endless_task, many_feeds
from raftq.selftest.bench.framework import blocking_enqueue, worker_backlog, worker_end_to_end
from raftq.selftest.bench.groups import equal_load_per_group, equal_total_load
from raftq.selftest.bench.groups_throughput import joined_and_separate
from raftq.selftest.bench.heavy import heavy_calls
from raftq.selftest.bench.history import history_cost, large_history
from raftq.selftest.bench.results import Sample
from raftq.selftest.bench.steps import concurrent_steps, single_steps, sleeping_tasks
from raftq.selftest.bench.task_memory import backlog_and_task_memory, task_memory
from raftq.selftest.bench.throughput import enqueues, idle, life_cycles, paced


@dataclass(frozen=True, slots=True)
class Case:
    """A benchmark case.

    Attributes:
        is_long: Whether it runs only in the first round, unless it was selected by name.
        disrupts_leader: Whether it kills or freezes the leader, and so needs other nodes.
    """

    name: str
    text: str
    measure: Callable[[BenchCluster], Iterator[Sample]]
    is_long: bool = False
    disrupts_leader: bool = False


DEFAULT_CASES: Final = (
    Case(
        "enqueue-1",
        "enqueue, 1 caller, one task a call",
        partial(enqueues, callers=1, batch=1),
    ),
    Case(
        "enqueue-128",
        "enqueue, 128 callers, one task a call",
        partial(enqueues, callers=128, batch=1),
    ),
    Case(
        "enqueue-batched",
        "enqueue, 4 callers, 100 tasks a call",
        partial(enqueues, callers=4, batch=100),
    ),
    Case(
        "life-cycle",
        "enqueue to ack, 1 producer and 4 consumer processes, one task a call",
        partial(life_cycles, callers=32, batch=1),
    ),
    Case(
        "life-cycle-batched",
        "as life-cycle, 100 tasks a call",
        partial(life_cycles, callers=2, batch=100),
    ),
    Case("paced", "200 tasks a second: latency, delivery, CPU", paced),
    Case("idle", "no clients: CPU and memory of a node", idle),
    Case(
        "leader-killed",
        "leader SIGKILLed, until the next accepted enqueue",
        partial(failovers, fault=signal.SIGKILL),
        disrupts_leader=True,
    ),
    Case(
        "leader-hangs",
        "leader SIGSTOPped, until the next accepted enqueue",
        partial(failovers, fault=signal.SIGSTOP),
        disrupts_leader=True,
    ),
    Case(
        "backlog",
        "many waiting tasks: memory, disk, stalls, restart, drain, and bytes per task with keys",
        backlog_and_task_memory,
        is_long=True,
    ),
    Case(
        "heavy-calls",
        "expensive requests, and the latency that they cause for another client",
        heavy_calls,
        is_long=True,
    ),
)
_OPTIONAL_CASES: Final = (
    Case(
        "task-memory",
        "up to 200,000 waiting tasks with each kind of key: bytes, before and after a restart",
        task_memory,
    ),
    Case(
        "history",
        "many finished tasks with results: memory, disk, reads and searches",
        large_history,
    ),
    Case(
        "history-cost",
        "batched life cycles and single enqueues, with and without a history",
        history_cost,
    ),
    Case(
        "step-1",
        "durable steps of one task, in turns with single enqueues",
        single_steps,
    ),
    Case("steps-100", "durable steps of 100 concurrent tasks", concurrent_steps),
    Case(
        "sleeping",
        "up to 100,000 sleeping tasks: memory, idle CPU and lateness",
        sleeping_tasks,
    ),
    Case(
        "feeds",
        "500 tasks emit 50 items a second each to readers: latency, CPU, and other enqueues",
        many_feeds,
    ),
    Case(
        "again",
        "one task calls `again` in 12 periods of 10,000 rounds: memory of the nodes",
        endless_task,
    ),
    Case(
        "groups-throughput",
        "1, 2 and 4 groups of one node with 4% of a core, relative to as many separate clusters",
        joined_and_separate,
    ),
    Case(
        "groups-cpu",
        "CPU per task in 1, 2 and 4 groups, at an equal load per group",
        equal_load_per_group,
    ),
    Case(
        "groups-batching",
        "CPU per task in 1, 2 and 4 groups, at an equal total load that arrives in bursts",
        equal_total_load,
    ),
)
"""These run only if they are selected by name."""
FRAMEWORK_CASES: Final = (
    Case(
        "worker-backlog",
        "one worker process drains tasks of an App that do nothing: first async, then sync ones",
        worker_backlog,
    ),
    Case(
        "worker-end-to-end",
        "one process enqueues such tasks and waits for their results, one worker process runs them",
        worker_end_to_end,
    ),
    Case(
        "blocking-enqueue",
        "enqueue of an App's task, 32 callers: in threads, then in one asynchronous program",
        blocking_enqueue,
    ),
)
"""These run an App, and only on request."""
CASES: Final = (*DEFAULT_CASES, *_OPTIONAL_CASES, *FRAMEWORK_CASES)
