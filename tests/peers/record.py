"""The raw figures of a run, which are saved as JSON after every round."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

CURRENT, ONE_NODE = "raftq", "raftq, one node"
CONTROL = "control"
"""A second installation of this version. Its ratio to the first one shows the noise."""
BASELINE, CPU_BASELINE = "baseline", "CPU baseline"
"""The versions with which all rows, and the CPU time of a plain task, are compared."""
REVISIONS = {BASELINE: "5416ceb9", CPU_BASELINE: "1a067a8b"}


def column_of(label: str, version: str) -> str:
    return label if version == CURRENT else f"{label} [{version}]"


def _is_baseline(column: str) -> bool:
    return column.endswith(tuple(column_of("", version) for version in REVISIONS))


@dataclass
class Record:
    """The raw figures of a run.

    Attributes:
        figures: Table → column → row → one value per round.
        problems: Table → column → the reason why it lacks a round.
        machines: Table → the machine that measured it, with the `versions` of the peers.
        commands: Table → the command that measures it again.
    """

    settings: dict[str, Any]
    figures: dict[str, dict[str, dict[str, list[float]]]] = field(default_factory=dict)
    problems: dict[str, dict[str, str]] = field(default_factory=dict)
    machines: dict[str, dict[str, Any]] = field(default_factory=dict)
    commands: dict[str, str] = field(default_factory=dict)

    def add(self, table: str, column: str, rows: Mapping[str, float]) -> None:
        """Add the figures of one round."""
        self.machines[table] = self.settings["machine"]
        flags = " ".join([f"--table {table}", *self.settings.get("flags", ())])
        self.commands[table] = f"make bench-peers ARGS='{flags}'"
        known = self.figures.setdefault(table, {}).setdefault(column, {})
        for row, value in rows.items():
            known.setdefault(row, []).append(value)

    def values(self, table: str, column: str, row: str) -> list[float]:
        return self.figures.get(table, {}).get(column, {}).get(row, [])

    def is_complete(self, table: str) -> bool:
        """Return whether every column that is published was measured in every round."""
        return all(map(_is_baseline, self.problems.get(table, ())))

    def published_over(self, earlier: Record) -> Record:
        """Return the complete tables of this run without their baselines, plus the earlier ones.

        A table that lacks a peer could name the wrong winner, so it keeps its earlier figures.
        """
        published = Record(
            {}, dict(earlier.figures), {}, dict(earlier.machines), dict(earlier.commands)
        )
        for table, columns in self.figures.items():
            if not self.is_complete(table):
                continue
            published.machines[table] = self.machines[table]
            published.commands[table] = self.commands[table]
            published.figures[table] = {
                column: rows for column, rows in columns.items() if not _is_baseline(column)
            }
        return published

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(asdict(self), indent=1) + "\n")
        partial.replace(path)

    @classmethod
    def load(cls, path: Path) -> Record:
        return cls(**json.loads(path.read_text()))
