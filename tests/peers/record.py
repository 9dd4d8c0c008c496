"""The raw figures of a run, which are saved as JSON after every measurement."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

CURRENT, BASELINE = "raftq", "baseline"
"""The columns of the two versions of raftq."""
STEPS_BASELINE = "8a254926"
"""The revision with which durable steps are compared, and its column."""


@dataclass
class Record:
    """The raw figures of a run.

    Attributes:
        figures: Table → column → row → one value per turn.
        problems: The reason for each measurement that failed or was skipped.
        durations: The name and the seconds of each measurement, in order.
        machines: Table → the machine that measured it, with the `versions` of the peers.
    """

    settings: dict[str, Any]
    figures: dict[str, dict[str, dict[str, list[float]]]] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    durations: list[tuple[str, float]] = field(default_factory=list)
    machines: dict[str, dict[str, Any]] = field(default_factory=dict)

    def add(self, table: str, column: str, rows: Mapping[str, float | list[float]]) -> None:
        self.machines[table] = self.settings["machine"]
        known = self.figures.setdefault(table, {}).setdefault(column, {})
        for row, value in rows.items():
            known.setdefault(row, []).extend(value if isinstance(value, list) else [value])

    def values(self, table: str, column: str, row: str) -> list[float]:
        return self.figures.get(table, {}).get(column, {}).get(row, [])

    def published_over(self, earlier: "Record") -> "Record":
        """Return this run without its baselines, plus the earlier tables that it lacks."""
        figures, machines = dict(earlier.figures), dict(earlier.machines)
        for table, columns in self.figures.items():
            machines[table] = self.machines.get(table, {})
            figures[table] = {
                column: rows
                for column, rows in columns.items()
                if column not in (BASELINE, STEPS_BASELINE)
            }
        return Record({}, figures, machines=machines)

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(asdict(self), indent=1) + "\n")
        partial.replace(path)

    @classmethod
    def load(cls, path: Path) -> "Record":
        return cls(**json.loads(path.read_text()))
