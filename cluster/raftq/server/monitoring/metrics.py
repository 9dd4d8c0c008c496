"""The Prometheus metrics of a node, in a private registry.

Request counts and durations are recorded as calls finish. Everything else is read from the replica
on each scrape. Only the leader reports queues, task names and workers, so that a sum over all nodes
counts them once.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from raftq.consensus.background.long_reads import LongReads
from raftq.consensus.contract import Replica
from raftq.protocol.history import TaskFinding
from raftq.protocol.replies import NameStatus, NodeTokens
from raftq.protocol.values import BACKUP_DEADLINE_KEY, backup_interval_ms
from raftq.server.history.local import History
from raftq.server.monitoring.demand import (
    demand,
    oldest_parked_age_ms,
    oldest_ready_age_ms,
    stalled_since_ms,
)
from raftq.server.monitoring.findings import TaskProblems, are_results_cut
from raftq.server.monitoring.ranking import STATES, QueueCensus, interleave, largest
from raftq.server.monitoring.token_metrics import token_metrics
from raftq.server.presence.workers import Workers

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_QUEUES_SHOWN_MAX: Final = 200
_NAMES_SHOWN_MAX: Final = 200
_CALLS_PER_BATCH: Final = 64
_SECONDS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10)
_FINDINGS: Final[dict[str, tuple[list[str], str]]] = {
    "failing_task": (["name"], "1 if a quarter of a task's attempts, and at least five, fail."),
    "slow_task": (["name"], "1 if a task's median run time has risen sharply, by a factor of 4."),
    "failing_schedule": (["schedule"], "1 if the last run of a schedule did not succeed."),
    "no_worker": ([], "1 if a queue has ready tasks and no worker."),
}


class Metrics:
    def __init__(
        self,
        replica: Replica,
        version: str,
        workers: Workers | None = None,
        problems: TaskProblems | None = None,
        tokens: Callable[[], NodeTokens] = NodeTokens,
    ) -> None:
        self._registry = CollectorRegistry()
        self._new_gauge = partial(Gauge, registry=self._registry)
        new_counter = partial(Counter, registry=self._registry)
        self._calls = new_counter("raftq_requests", "Requests completed.", ["op", "code"])
        self._durations = Histogram(
            "raftq_request_duration_seconds",
            "Time from receiving a request to its response, including long polls.",
            ["op"],
            buckets=_SECONDS,
            registry=self._registry,
        )
        self.loop_lag = self._new_gauge(
            "raftq_event_loop_lag_seconds",
            "How late the event loop ran its last timer.",
        )
        self._rejections = new_counter(
            "raftq_authentication_failures",
            "Clients rejected because of their token, host or origin.",
            ["listener", "reason"],
        )
        info = self._new_gauge("raftq_build_info", "Always 1; see the label.", ["version"])
        info.labels(version).set(1)
        self._expiry: Gauge | None = None
        # `labels` validates its arguments and takes a lock, which is too slow for every call.
        self._counter_of = cache(self._calls.labels)
        self._timer_of = cache(self._durations.labels)
        self._unrecorded: list[tuple[Counter, Histogram, float]] = []
        self._replica = replica
        self._reads: LongReads[dict[str, int]] = LongReads(replica)
        self._workers = workers
        self._problems = problems
        self._tokens = tokens
        self._findings: list[TaskFinding] = []

    def count_call(self, op: str, code: str, seconds: float) -> None:
        """Count a finished call. Recording calls in batches is cheaper, because caches are warm."""
        self._unrecorded.append((self._counter_of(op, code), self._timer_of(op), seconds))
        if len(self._unrecorded) >= _CALLS_PER_BATCH:
            self._record_calls()

    def _record_calls(self) -> None:
        calls, self._unrecorded = self._unrecorded, []
        for counter, timer, seconds in calls:
            counter.inc()
            timer.observe(seconds)

    def count_rejection(self, listener: str, reason: str) -> None:
        """Count a rejected client. Both labels are fixed strings, so cardinality is bounded."""
        self._rejections.labels(listener, reason).inc()

    def add_certificate(self, which: str, read: Callable[[], float]) -> None:
        if self._expiry is None:
            self._expiry = self._new_gauge(
                "raftq_certificate_expiry_seconds",
                "Seconds until a certificate of this node expires.",
                ["certificate"],
            )
        self._expiry.labels(which).set_function(read)

    def add_gauge(self, name: str, text: str, read: Callable[[], float]) -> None:
        gauge = self._new_gauge(name, text)
        gauge.set_function(read)

    def add_counter(self, name: str, text: str, read: Callable[[], float]) -> None:
        """Add a counter that is read at each scrape. Its exported name ends with `_total`."""
        counter = _CallbackCollector(lambda: [CounterMetricFamily(name, text, read())])
        self._registry.register(counter)

    def page(self) -> bytes:
        """Return the metrics in Prometheus' text format."""
        census = self._new_census()
        while census is not None and not census.step():
            pass
        return self._render(census, list(census.selected) if census else [], stalls={})

    async def scrape(self, queues: Sequence[str] = ()) -> bytes:
        """Return the same as `page`, and let the event loop run while the queues are counted.

        The numbers for autoscalers also cover `queues`, whether or not they are ranked or exist.
        """
        if self._problems is not None:
            is_leader = self._replica.is_leader
            self._findings = (await self._problems.find([])).findings if is_leader else []
        census = self._new_census()
        while census is not None and not census.step():
            await asyncio.sleep(0)
        if census is None:
            return self._render(census, queues, stalls={})
        shown = [*census.selected, *queues]
        stalls = await self._reads.run(lambda machine: stalled_since_ms(machine, shown))
        await self._replica.between_entries()
        return self._render(census, shown, stalls)

    def _new_census(self) -> QueueCensus | None:
        is_leader = self._replica.view().is_leader
        return QueueCensus(self._replica.machine, _QUEUES_SHOWN_MAX) if is_leader else None

    def _render(
        self, census: QueueCensus | None, queues: Sequence[str], stalls: dict[str, int]
    ) -> bytes:
        self._record_calls()
        families = [*self._registry.collect(), *self._of_replica(census, queues, stalls)]
        if self._problems is not None:
            families += _of_history(self._problems.history, self._findings, self._replica.wall_ms)
        return generate_latest(_CallbackCollector(lambda: families))

    def _of_replica(
        self, census: QueueCensus | None, queues: Sequence[str], stalls: dict[str, int]
    ) -> Iterable[Metric]:
        view = self._replica.view()
        machine = self._replica.machine
        gauges = {
            "raftq_raft_is_leader": ("Whether this node is the leader.", view.is_leader),
            "raftq_raft_has_quorum": ("Whether a quorum is reachable.", view.has_quorum),
            "raftq_raft_term": ("The current term.", view.term),
            "raftq_raft_commit_index": ("The highest committed index.", view.commit_index),
            "raftq_raft_applied_index": ("The highest applied index.", view.applied_index),
            "raftq_raft_log_entries": ("Entries since the last snapshot.", view.log_entries),
            "raftq_ready": ("Whether /readyz reports success.", view.not_ready_reason is None),
            "raftq_disk_unanswered_seconds": (
                "How long the current fsync has been running.",
                view.disk_waited_seconds,
            ),
            "raftq_values_fullness": (
                "Fraction of the key-value store's capacity in use, from 0 to 1.",
                machine.values.fullness,
            ),
            "raftq_backup_overdue_seconds": (
                "How long a scheduled backup has been overdue; 0 without a schedule.",
                backup_overdue_ms(self._replica) / 1_000,
            ),
            "raftq_tasks_live": ("Tasks that are not done.", machine.live_tasks),
            "raftq_payload_bytes_live": (
                "Payload bytes of tasks that are not done.",
                machine.live_payload_bytes,
            ),
        }
        for name, (text, value) in gauges.items():
            yield GaugeMetricFamily(name, text, float(value))
        if machine.groups.number or machine.groups.extra:  # There are several Raft groups.
            info = GaugeMetricFamily(
                "raftq_group_info", "Always 1; see the label.", labels=["group"]
            )
            info.add_metric([str(machine.groups.number)], 1)
            yield info
        installation = machine.groups.installation or machine.cluster_id or ""
        yield from token_metrics(self._tokens(), installation)
        yield from _by_queue(census if view.is_leader else None)
        yield from _backlogs(self._replica, queues if view.is_leader else [], stalls)
        yield from _by_name(machine.names() if view.is_leader else [])
        if view.is_leader and self._workers is not None:
            live_workers = self._workers.descriptions()
            yield GaugeMetricFamily("raftq_workers", "Live workers.", len(live_workers))
            slots = sum(worker.slots for worker in live_workers)
            yield GaugeMetricFamily("raftq_worker_slots", "Total slots of live workers.", slots)


class _CallbackCollector(Collector):
    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        return self._read()


def _of_history(history: History, findings: list[TaskFinding], now_ms: int) -> Iterable[Metric]:
    """Yield the metrics of the history, and of the problems that the leader finds in it."""
    for code, (labels, text) in _FINDINGS.items():
        family = GaugeMetricFamily(f"raftq_{code}", text, labels=["queue", *labels])
        for finding in findings:
            if finding.code == code:
                family.add_metric([finding.queue, finding.subject], 1)
        yield family
    link = history.link
    gauges = {
        "bytes": ("The size of this node's history.", history.status.size_bytes),
        "lag_seconds": (
            "How long records have waited to be written.",
            0 if link is None else link.lag_seconds,
        ),
        "unavailable": (
            "Whether the history is switched on and cannot be written.",
            link is not None and bool(link.problem),
        ),
        "gaps": (
            "Periods after the start of the history of which this node has no records.",
            sum(bool(gap.from_ms) for gap in history.gaps()),  # 0 is the gap before the start.
        ),
        "results_cut": (
            "Whether the history removed a result before its TTL ended, in the last hour.",
            are_results_cut(history, now_ms),
        ),
    }
    for name, (text, value) in gauges.items():
        yield GaugeMetricFamily(f"raftq_history_{name}", text, float(value))


def _by_queue(census: QueueCensus | None) -> Iterable[Metric]:
    tasks = GaugeMetricFamily(
        "raftq_queue_tasks", "Tasks by queue and state.", labels=["queue", "state"]
    )
    for queue, row in census.selected.items() if census else ():
        for state, count in zip(STATES, row, strict=False):
            tasks.add_metric([queue, state], count)
    yield tasks
    omitted = census.omitted_queues if census else 0
    yield GaugeMetricFamily("raftq_omitted_queues", "Queues that raftq_queue_tasks omits.", omitted)
    for state in ("ready", "dead"):
        text = f"Tasks that are {state} in the queues that raftq_queue_tasks omits."
        omitted = census.omitted_tasks(state) if census else 0
        yield GaugeMetricFamily(f"raftq_omitted_{state}_tasks", text, omitted)


def _backlogs(replica: Replica, queues: Sequence[str], stalls: dict[str, int]) -> Iterable[Metric]:
    """Return each queue's backlog gauges. `stalls` has the timestamps at which stalls began."""
    gauge = partial(GaugeMetricFamily, labels=["queue"])
    waiting = gauge(
        "raftq_queue_waiting_tasks",
        "The scheduled tasks that wait for a signal, other tasks or a sleep.",
    )
    demands = gauge(
        "raftq_queue_demand",
        "Ready and leased tasks; only the leased ones while the queue is paused.",
    )
    ages = gauge(
        "raftq_queue_oldest_ready_age_seconds",
        "How long the oldest ready task has been due.",
    )
    parked = gauge("raftq_queue_parked_tasks", "The blocked tasks that wait for a limit.")
    parked_ages = gauge(
        "raftq_queue_oldest_parked_age_seconds",
        "How long the oldest task that waits for a limit has been due.",
    )
    text = "How long busy workers have started no task although one is ready."
    stalled = gauge("raftq_queue_stalled_seconds", text)
    now_ms = replica.wall_ms
    for queue in dict.fromkeys(queues):
        status = replica.machine.queue(queue)
        waiting.add_metric([queue], status.waiting)
        demands.add_metric([queue], demand(status, replica.machine.admitted_parked_count(queue)))
        ages.add_metric([queue], oldest_ready_age_ms(replica, queue) / 1_000)
        parked.add_metric([queue], status.parked)
        parked_ages.add_metric([queue], oldest_parked_age_ms(status, now_ms) / 1_000)
        stalled.add_metric([queue], max(now_ms - stalls.get(queue, now_ms), 0) / 1_000)
    return waiting, demands, ages, parked, parked_ages, stalled


def _by_name(names: list[NameStatus]) -> Iterable[Metric]:
    """Return the counts of the names with the most unfinished, dead, failed or enqueued tasks."""
    counter = partial(CounterMetricFamily, labels=["name"])
    runs = counter("raftq_task_runs", "Finished attempts.")
    failures = counter("raftq_task_failures", "Attempts that failed or crashed.")
    waits = counter("raftq_task_wait_seconds", "Time that tasks were due before these attempts.")
    times = counter("raftq_task_run_seconds", "Time for which these attempts held their leases.")
    shown = _most_important_names(names)
    for status in shown:
        runs.add_metric([status.name], status.runs)
        failures.add_metric([status.name], status.failures)
        waits.add_metric([status.name], status.wait_ms / 1_000)
        times.add_metric([status.name], status.run_ms / 1_000)
    text = "Task names that the metrics by name omit."
    omitted = GaugeMetricFamily("raftq_omitted_task_names", text, len(names) - len(shown))
    return runs, failures, waits, times, omitted


def _most_important_names(names: list[NameStatus]) -> list[NameStatus]:
    if len(names) <= _NAMES_SHOWN_MAX:
        return names
    sizes = (
        {status.name: status.unfinished for status in names},
        {status.name: status.dead for status in names},
        {status.name: status.failures for status in names},
        {status.name: status.enqueued for status in names},
    )
    chosen = set(interleave([largest(size, _NAMES_SHOWN_MAX) for size in sizes], _NAMES_SHOWN_MAX))
    return [status for status in names if status.name in chosen]


def backup_overdue_ms(replica: Replica) -> int:
    """Return for how long a scheduled backup has been overdue, or 0 if none is.

    After each backup, `raftq backup take --keep` stores the milliseconds until the next deadline.
    """
    stored = replica.machine.values.by_key.get(BACKUP_DEADLINE_KEY)
    if stored is None or (interval_ms := backup_interval_ms(bytes(stored.value))) is None:
        return 0
    return max(replica.wall_ms - stored.written_at_ms - interval_ms, 0)
