"""What the measuring programs share. The baseline imports this too, so it must not import raftq."""

import json
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from statistics import median

RATES = (0, 50, 200)
"""The tasks per second of a small installation."""
DRAIN = "backlog drained by two worker processes"
ONE_CALLER = "one caller that waits for each result"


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
        kind: The framework or broker, such as "Celery" or "NATS".
        part: What to measure, if the program has several parts.
        results: The address of a peer's result backend. Without one, the peer keeps no results.
        seconds: The duration of a timed loop. Backlogs are proportional to it.
    """

    kind: str
    part: str
    address: str
    results: str | None
    directory: str
    seconds: float
    node_pids: Sequence[int] = ()

    @classmethod
    def from_environment(cls) -> "Setup":
        return cls(**json.loads(os.environ["PEER"]))


def time_calls(call: Callable[[], object], seconds: float) -> list[float]:
    """Call a function repeatedly, and return the duration of each call in seconds."""
    call()  # The first call connects.
    durations, ends_at = [], time.monotonic() + seconds
    while (began_at := time.monotonic()) < ends_at:
        call()
        durations.append(time.monotonic() - began_at)
    return durations


def latencies(name: str, durations: list[float]) -> dict[str, float]:
    ordered = sorted(durations)
    return {
        f"{name}, p50 ms": 1_000 * median(ordered),
        f"{name}, p99 ms": 1_000 * ordered[len(ordered) * 99 // 100],
    }


@dataclass(frozen=True)
class Progress:
    """A file in which workers record the time of every nth task of a backlog."""

    directory: Path
    every: int

    def reset(self) -> None:
        (self.directory / "progress").write_text("")

    def record(self, number: int) -> None:
        if number % self.every == 0:
            with (self.directory / "progress").open("a") as file:
                file.write(f"{time.monotonic()}\n")

    def wait_for_rate(self, tasks: int) -> float:
        """Wait until the backlog is drained, and return the tasks per second."""
        ends_at = time.monotonic() + 90
        while len(lines := (self.directory / "progress").read_text().split()) < tasks // self.every:
            assert time.monotonic() < ends_at, (self.directory / "log").read_text()[-500:]
            time.sleep(0.1)
        times = sorted(map(float, lines))[len(lines) // 5 :]  # The processes start one by one.
        return self.every * (len(times) - 1) / (times[-1] - times[0])
