"""Runs many seeds on several cores, and runs mutations until a check catches them.

Ctrl-C is deferred until the current runs finish, so that their results are still reported.
"""

import multiprocessing
import re
import signal
import sys
import traceback
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, as_completed, wait
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import takewhile
from math import inf
from multiprocessing.synchronize import Event
from time import process_time
from types import FrameType
from typing import Final, Literal

from raftq.selftest.simulation.harness.cluster import Result
from raftq.selftest.simulation.mutations import MUTATIONS, mutated
from raftq.selftest.simulation.scenarios import SCENARIOS

_stop_event: Event | None = None
"""Created for a search. A pool process that created one on import would leak its semaphores."""


def is_stop_wanted() -> bool:
    """Return whether Ctrl-C was pressed in this process or its parent."""
    return _stop_event is not None and _stop_event.is_set()


def _init_pool_process(event: Event | None) -> None:
    """Initialize a pool process to ignore SIGINT and use its parent's stop event."""
    global _stop_event  # Each process has its own reference.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _stop_event = event


@contextmanager
def deferred_interrupts() -> Generator[None]:
    """Record the first Ctrl-C in the stop event. A second one interrupts as usual."""
    global _stop_event

    def note(_number: int, _frame: FrameType | None) -> None:
        print("raftq sim: stopping after the current runs", file=sys.stderr)
        wanted.set()
        signal.signal(signal.SIGINT, before)

    wanted = _stop_event = multiprocessing.Event()
    before = signal.signal(signal.SIGINT, note)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


SCENARIO_FAILED: Final = "scenario-failed"
"""The rule that is reported when a scenario itself raises an exception."""
_TRACE_LINES: Final = 25
_AFTERWARDS_SECONDS: Final = 0.3
_AT_MS: Final = re.compile(r"([0-9.]+) ms")
_FIRST_CHECKS: Final = 3
"""How many violations per run are reported. Later ones usually follow from the first."""


@dataclass(frozen=True, slots=True)
class RunSpec:
    scenario: str
    nodes: int
    seed: int
    mutation: str | None = None


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a run, small enough to send between processes."""

    job: RunSpec
    virtual_seconds: float
    cpu_seconds: float
    operations: int
    entries: int
    rules: list[str] = field(default_factory=list[str])
    """The violated rules in order of occurrence. Empty if the run was clean."""
    violations: list[str] = field(default_factory=list[str])
    trace: list[str] = field(default_factory=list[str])
    stale_patches: list[str] = field(default_factory=list[str])
    """Signs that the mutation no longer matches the code. See `WatchedPatches`."""
    missed: str | None = None
    """Why the run did not reach its fault, or None if it did."""

    @property
    def outcome(self) -> Literal["passed", "missed", "failed"]:
        """A violation fails a run whether or not it reached its fault."""
        if self.rules:
            return "failed"
        return "missed" if self.missed else "passed"


def play(job: RunSpec, *, whole_trace: bool = False, first_only: bool = False) -> Report:
    """Execute one run.

    Args:
        whole_trace: Whether to keep the full trace, even if the run is clean.
        first_only: Whether to stop at the first violation.
    """
    scenario = SCENARIOS[job.scenario]
    seed = f"{job.scenario}/{job.nodes}/{job.seed}"
    started_at = process_time()
    try:
        with mutated(job.mutation) as watched:
            result = scenario.run(seed, job.nodes, first_only=first_only)
    except Exception:  # A bug in one scenario must not discard the reports of other runs.
        text = traceback.format_exc()
        return Report(job, 0.0, process_time() - started_at, 0, 0, [SCENARIO_FAILED], [text])
    return Report(
        job,
        result.virtual_seconds,
        process_time() - started_at,
        result.operations,
        result.entries,
        list(dict.fromkeys(violation.rule for violation in result.violations)),
        [str(violation) for violation in result.violations[:_FIRST_CHECKS]],
        result.trace if whole_trace else _trace_around(result),
        watched.stale(),
        result.missed,
    )


def _trace_around(result: Result) -> list[str]:
    """Return the trace up to shortly after the first violation, if there is one."""
    if not result.violations:
        return []
    first = result.violations[0]
    times_ms = [each.ended_at_ms or each.invoked_at_ms for each in first.operations]
    times_ms += [float(found) for found in _AT_MS.findall(first.message)]
    end = max(times_ms, default=inf) / 1_000 + _AFTERWARDS_SECONDS
    before = [line for line in result.trace if float(line.split(maxsplit=1)[0]) <= end]
    return before[-_TRACE_LINES:]


def play_all(jobs: Iterable[RunSpec], processes: int) -> Iterator[Report]:
    """Yield reports as runs finish, and start no more after Ctrl-C.

    `jobs` is consumed lazily. With one process, they run in order in this process.
    """
    jobs = takewhile(lambda _: not is_stop_wanted(), jobs)
    if processes == 1:
        yield from map(play, jobs)
        return
    with _pool(processes) as pool:
        running: set[Future[Report]] = set()
        try:
            for job in jobs:
                running.add(pool.submit(play, job))
                if len(running) >= 2 * processes:
                    done, running = wait(running, return_when=FIRST_COMPLETED)
                    yield from (future.result() for future in done)
            yield from (future.result() for future in as_completed(running))
        finally:
            for future in running:
                future.cancel()


def _pool(processes: int) -> ProcessPoolExecutor:
    return ProcessPoolExecutor(processes, initializer=_init_pool_process, initargs=(_stop_event,))


def spread(seeds: int, first: int, scenarios: list[str], nodes: list[int]) -> Iterator[RunSpec]:
    """Cycle through the scenarios and sizes, skipping sizes that are too small unless all are."""
    requested = [(scenario, size) for size in nodes for scenario in scenarios]
    fitting = [(name, size) for name, size in requested if size >= SCENARIOS[name].nodes_min]
    combinations = fitting or requested
    for number in range(seeds):
        scenario, size = combinations[number % len(combinations)]
        yield RunSpec(scenario, size, first + number // len(combinations))


@dataclass(frozen=True, slots=True)
class Hunt:
    """The result of trying to catch one mutation."""

    mutation: str
    seeds: int
    caught: Report | None
    stale_patches: list[str] = field(default_factory=list[str])
    """Why the mutation itself may be broken, if it was not caught."""
    is_whole: bool = True
    """False if the search was interrupted."""


def reveals_mutation(report: Report) -> bool:
    """Return whether a mutated run reached every patch and violated the expected rule."""
    assert report.job.mutation is not None
    if report.stale_patches or SCENARIO_FAILED in report.rules:
        return False
    rule = MUTATIONS[report.job.mutation].rule
    return rule in report.rules if rule else bool(report.rules)


def passes_unmutated(job: RunSpec) -> bool:
    return play(replace(job, mutation=None)).outcome == "passed"


def hunt(mutation: str, *, budget: int) -> Hunt:
    """Run a mutation in its scenarios until a check catches it.

    A run counts only if it reaches every patch and the same seed passes without the mutation.
    """
    stale: list[str] = []
    known = MUTATIONS[mutation]
    for number in range(budget):
        if is_stop_wanted():
            return Hunt(mutation, number, None, is_whole=False)
        scenario = known.scenarios[number % len(known.scenarios)]
        seed = number // len(known.scenarios)
        report = play(RunSpec(scenario, known.nodes, seed, mutation), first_only=True)
        stale = report.stale_patches
        if reveals_mutation(report) and passes_unmutated(report.job):
            return Hunt(mutation, number + 1, report)
    return Hunt(mutation, budget, None, stale)


def hunt_all(mutations: list[str], budget: int, processes: int) -> Iterator[Hunt]:
    if processes == 1:
        for mutation in mutations:
            yield hunt(mutation, budget=budget)
        return
    with _pool(processes) as pool:
        for future in [pool.submit(hunt, mutation, budget=budget) for mutation in mutations]:
            yield future.result()
