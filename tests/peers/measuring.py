"""What the measuring programs share. The releases import this too, so it must not import raftq."""

import asyncio
import json
import os
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from statistics import median

RATES = (0, 50, 200)
"""The tasks per second of a small installation."""
DRAIN = "backlog drained by two worker processes"
ONE_CALLER = "one caller that waits for each result"
SINGLE, CONCURRENT, BULK = "one caller, p50 ms", "128 callers /s", "bulk MB/s"
STEADY = "steady"
"""The part of `costs` in which single tasks arrive at each of the rates."""

type Put = Callable[[list[bytes]], Awaitable[object]]
"""Enqueues payloads in one call, and waits until the broker has accepted them."""


class Kind(StrEnum):
    """The ways to declare a task whose costs are compared."""

    PLAIN = "no options"
    OPTIONS = "`max_attempts` and `timeout`"
    RESULT_TTL = "`result_ttl`"
    NAMES = "one of 30 task names"
    MODEL = "a pydantic model with an unset field"
    UNIQUE_KEY = "`unique_key`"


@dataclass(frozen=True)
class Setup:
    """The input of a measuring program. Its workers inherit it in the environment variable PEER.

    Attributes:
        part: What to measure, if the program has several parts.
        slices: The number of slices of each timed loop.
        seconds: The duration of such a slice. Backlogs are proportional to it.
        kind: The framework or broker, such as "Celery" or "NATS".
        results: The address of a peer's result backend. Without one, the peer keeps no results.
        access: The leader's `http` address, the `ca` file and the `token`, where they are needed.
    """

    directory: str
    part: str
    slices: int
    seconds: float
    kind: str = "raftq"
    address: str = ""
    results: str | None = None
    node_pids: Sequence[int] = ()
    access: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def from_environment(cls) -> Setup:
        return cls(**json.loads(os.environ["PEER"]))

    @property
    def long_slices(self) -> int:
        """The number of slices of a measurement that needs about a second for each."""
        return max(self.slices // 2, 1)

    def scaled(self, tasks_per_second: int) -> int:
        """Return the size of a backlog, in hundreds, that takes as long as four slices."""
        return 100 * max(round(4 * self.seconds * tasks_per_second / 100), 1)


class Tally:
    """Combines the slices of a round into its figures.

    A rate or a cost is a quotient of totals, and percentiles cover all calls. A median of slices
    would hide rare costs, such as snapshots and garbage collections.
    """

    def __init__(self) -> None:
        self._amounts: Counter[str] = Counter()
        self._divisors: Counter[str] = Counter()
        self._durations: defaultdict[str, list[float]] = defaultdict(list)

    def add(self, row: str, amount: float, divisor: float) -> None:
        self._amounts[row] += amount
        self._divisors[row] += divisor

    def add_durations(self, name: str, seconds: Sequence[float]) -> None:
        self._durations[name] += seconds

    def rows(self) -> dict[str, float]:
        rows = {}
        for name, durations in self._durations.items():
            rows[f"{name}, p50 ms"] = 1_000 * median(durations)
            rows[f"{name}, p99 ms"] = 1_000 * sorted(durations)[len(durations) * 99 // 100]
        return rows | {row: total / self._divisors[row] for row, total in self._amounts.items()}


def time_calls(call: Callable[[], object], seconds: float) -> list[float]:
    """Call a function repeatedly, and return the duration of each call in seconds."""
    call()  # The first call connects, or wakes up servers and workers that were idle.
    durations, ends_at = [], time.monotonic() + seconds
    while (began_at := time.monotonic()) < ends_at:
        call()
        durations.append(time.monotonic() - began_at)
    return durations


async def saturate(
    put: Put, seconds: float, *, callers: int, size: int, batch: int = 1
) -> tuple[int, float]:
    """Let each caller enqueue as fast as it can, and return the tasks and their seconds."""
    payloads, began_at, sent = [os.urandom(size)] * batch, time.monotonic(), 0

    async def call() -> None:
        nonlocal sent
        while time.monotonic() < began_at + seconds:
            await put(payloads)
            sent += batch

    await asyncio.gather(*(call() for _ in range(callers)))
    return sent, time.monotonic() - began_at
