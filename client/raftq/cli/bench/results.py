"""What a run measures: samples, the figures that they make, and all of it as JSON."""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from statistics import median
from typing import Any, Final

PER_SECOND: Final = "/s"
_MORE_IS_BETTER: Final = frozenset({PER_SECOND})


class Pick(StrEnum):
    """Which of a figure's values stands for all."""

    MEDIAN = "median"
    WORST = "worst"


@dataclass(frozen=True, slots=True)
class Sample:
    """One measured value.

    Attributes:
        case: The name of the case.
        what: What was measured in it.
        unit: A short one, like `ms`.
        value: In that unit.
        pick: Which of the rounds' values is shown.
    """

    case: str
    what: str
    unit: str
    value: float
    pick: Pick = Pick.MEDIAN


@dataclass(slots=True)
class Figure:
    """The samples of one kind, over all rounds."""

    case: str
    what: str
    unit: str
    pick: Pick
    values: list[float] = field(default_factory=list[float])

    @property
    def value(self) -> float:
        """The value that is shown."""
        if self.pick is Pick.MEDIAN:
            return median(self.values)
        return min(self.values) if self.is_more_better else max(self.values)

    @property
    def is_more_better(self) -> bool:
        """Whether a greater value is the better one."""
        return self.unit in _MORE_IS_BETTER


def gather(samples: Iterable[Sample]) -> list[Figure]:
    """Return the figures that samples make, in the order in which they first came."""
    figures: dict[tuple[str, str, str, Pick], Figure] = {}
    for sample in samples:
        key = (sample.case, sample.what, sample.unit, sample.pick)
        figures.setdefault(key, Figure(*key)).values.append(sample.value)
    return list(figures.values())


def percentile(values: list[float], percent: int) -> float:
    """Return the value that so many percent of the sorted values do not exceed."""
    ordered = sorted(values)
    return ordered[min(len(ordered) * percent // 100, len(ordered) - 1)]


@dataclass(frozen=True, slots=True)
class Point:
    """One point of a curve.

    Attributes:
        at: What grows: tasks offered a second, tasks waiting, or bytes of a payload.
        rate: Tasks a second that were done.
        p50_ms, p99_ms: How long calls took, if that was measured.
    """

    at: float
    rate: float
    p50_ms: float = 0.0
    p99_ms: float = 0.0


_TURNS: Final = 3


def in_turns(rates: Mapping[int, Callable[[], float]]) -> list[Point]:
    """Measure the places of a curve up and down, and return the median rate of each.

    Measured once and in order, the later ones would also show how cluster and machine have aged.
    """
    measured: dict[int, list[float]] = {at: [] for at in rates}
    for turn in range(_TURNS):
        for at in sorted(rates, reverse=turn % 2 == 1):
            measured[at].append(rates[at]())
    return [Point(at, median(values)) for at, values in measured.items()]


FORMAT: Final = 1


class BadRecord(ValueError):
    """A file is no record of a run; the text says why."""


@dataclass(frozen=True, slots=True)
class Record:
    """One run.

    Attributes:
        machine: See `describe_machine`.
        settings: What was asked for.
        figures: Of all cases.
        curves: Of all curves, by name.
    """

    machine: Mapping[str, object]
    settings: Mapping[str, object]
    figures: list[Figure]
    curves: dict[str, list[Point]] = field(default_factory=dict[str, list[Point]])

    def json(self) -> dict[str, object]:
        """Return the form that `--json` prints."""
        return {
            "format": FORMAT,
            "machine": dict(self.machine),
            "settings": dict(self.settings),
            "figures": [figure_json(figure) for figure in self.figures],
            "curves": {
                name: [asdict(each) for each in curve] for name, curve in self.curves.items()
            },
        }


def figure_json(figure: Figure) -> dict[str, object]:
    """Return a figure with the value that stands for all, and its spread."""
    return {
        "case": figure.case,
        "what": figure.what,
        "unit": figure.unit,
        "pick": figure.pick.value,
        "value": figure.value,
        "min": min(figure.values),
        "max": max(figure.values),
        "values": figure.values,
    }


def read_record(path: Path) -> Record:
    """Read what `raftq bench --json` printed.

    Raises:
        BadRecord: It cannot be read, or is something else.
    """
    try:
        content: Any = json.loads(path.read_text())
        if content["format"] != FORMAT:
            raise BadRecord(f"{path} has format {content['format']}; this raftq reads {FORMAT}")
        figures = [
            Figure(
                str(each["case"]),
                str(each["what"]),
                str(each["unit"]),
                Pick(each["pick"]),
                [float(value) for value in each["values"]],
            )
            for each in content["figures"]
        ]
        curves = {
            str(name): [Point(**point) for point in curve]
            for name, curve in content["curves"].items()
        }
        return Record(content["machine"], content["settings"], figures, curves)
    except OSError as error:
        raise BadRecord(f"{path} cannot be read: {error.strerror}") from None
    except (KeyError, TypeError, UnicodeDecodeError, json.JSONDecodeError) as error:
        raise BadRecord(
            f"{path} is not what `raftq bench --json` prints: {type(error).__name__}: {error}"
        ) from None
