"""Samples, the figures that summarize them, and the JSON record of a run."""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from statistics import median
from typing import Any, Final

import msgspec

PER_SECOND: Final = "/s"
RATE_TO_SEPARATE: Final = "relative to separate clusters"
RATE_TO_OFFERED: Final = "share of the offered items"
RATE_TO_NO_HISTORY: Final = "the same, relative to no history"
_RELATIVE_RATES: Final = (RATE_TO_SEPARATE, RATE_TO_OFFERED, RATE_TO_NO_HISTORY)
"""These figures have the same units as costs, so a saved record identifies them only by name."""


class Pick(StrEnum):
    """Which of a figure's values is reported."""

    MEDIAN = "median"
    WORST = "worst"


@dataclass(frozen=True, slots=True)
class Sample:
    what: str
    unit: str
    value: float
    pick: Pick = Pick.MEDIAN

    @classmethod
    def cpu_per_task(cls, what: str, seconds: float, tasks: int) -> Sample:
        return cls(what, "µs/task", seconds / max(tasks, 1) * 1e6)


@dataclass(slots=True)
class Figure:
    """The samples of one kind, over all rounds."""

    case: str
    what: str
    unit: str
    pick: Pick
    values: list[float]

    @property
    def value(self) -> float:
        if self.pick is Pick.MEDIAN:
            return median(self.values)
        return min(self.values) if self.is_more_better else max(self.values)

    @property
    def is_more_better(self) -> bool:
        return self.unit == PER_SECOND or self.what.endswith(_RELATIVE_RATES)


def gather(samples: Iterable[tuple[str, Sample]]) -> list[Figure]:
    figures: dict[tuple[str, str, str, Pick], Figure] = {}
    for case, sample in samples:
        key = (case, sample.what, sample.unit, sample.pick)
        figures.setdefault(key, Figure(*key, [])).values.append(sample.value)
    return list(figures.values())


def percentile(values: list[float], percent: int) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) * percent // 100, len(ordered) - 1)]


@dataclass(frozen=True, slots=True)
class Point:
    """One point of a chart. `at` is the x value, and `rate` is in tasks per second."""

    at: int | float
    rate: float
    p50_ms: float = 0.0
    p99_ms: float = 0.0


_TURNS: Final = 3


def measure_alternating(rates: Mapping[int, Callable[[], float]]) -> list[Point]:
    """Measure the points in alternating order, and return the median rate of each.

    In a single ascending pass, later points would also reflect the aging of cluster and machine.
    """
    measured: dict[int, list[float]] = {at: [] for at in rates}
    for number in range(_TURNS):
        for at in sorted(rates, reverse=number % 2 == 1):
            measured[at].append(rates[at]())
    return [Point(at, median(values)) for at, values in measured.items()]


FORMAT: Final = 1


class BadRecord(Exception):
    """The file is not a valid benchmark record."""


@dataclass(frozen=True, slots=True)
class BenchRecord:
    machine: Mapping[str, object]
    settings: Mapping[str, object]
    figures: list[Figure]
    charts: dict[str, list[Point]] = field(default_factory=dict[str, list[Point]])

    def json(self) -> dict[str, object]:
        return {
            "format": FORMAT,
            "machine": dict(self.machine),
            "settings": dict(self.settings),
            "figures": [figure_json(figure) for figure in self.figures],
            "curves": msgspec.to_builtins(self.charts),
        }


def figure_json(figure: Figure) -> dict[str, object]:
    return {
        **asdict(figure),
        "value": figure.value,
        "min": min(figure.values),
        "max": max(figure.values),
    }


def read_record(path: Path) -> BenchRecord:
    try:
        content: Any = json.loads(path.read_text())
        if content["format"] != FORMAT:
            raise BadRecord(f"{path} has format {content['format']}; this raftq reads {FORMAT}")
        figures = msgspec.convert(content["figures"], list[Figure])
        charts = msgspec.convert(content["curves"], dict[str, list[Point]])
        return BenchRecord(content["machine"], content["settings"], figures, charts)
    except OSError as error:
        raise BadRecord(f"{path} cannot be read: {error.strerror}") from None
    except (KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
        raise BadRecord(
            f"{path} is not what `raftq bench --json` prints: {type(error).__name__}: {error}"
        ) from None
