"""One round: start, apply load, inject, heal, drain, check, and keep evidence of violations."""

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from raftq.selftest.chaos.faults import Fault
from raftq.selftest.chaos.harness.arena import Arena, Equipment
from raftq.selftest.chaos.harness.written_history import now_ms
from raftq.selftest.chaos.statistics import Figures, figures_of
from raftq.selftest.checks import Bounds, Violation, check_all
from raftq.selftest.history import History, dump_history
from raftq.selftest.observations import dump_observations


@dataclass(frozen=True, slots=True)
class RoundReport:
    fault: str
    number: int
    seconds: float
    figures: Figures
    violations: list[Violation]
    notes: list[str]
    evidence: Path | None
    """Where the history, logs and data directories were kept, if there was a violation."""
    history_records: int = 0
    history_gaps: int = 0
    history_copies: int = 0
    """These are totals of all nodes: outcomes on disk, remaining gaps, and gaps filled by peers."""


def play(
    fault: Fault,
    number: int,
    equipment: Equipment,
    directory: Path,
    evidence: Path,
    seed: str,
    tamper: Callable[[History], None] | None = None,
) -> RoundReport:
    """Run and check one round of a fault.

    Args:
        number: The round number, which selects a variant of the fault.
        directory: A scratch directory that is created and removed.
        evidence: Where to keep the evidence of a violation.
        tamper: Edits the history before it is checked, to test the checks.
    """
    started_at = time.monotonic()
    directory.mkdir(parents=True)
    arena = Arena(directory, fault.plan, equipment, f"{seed}/{fault.name}/{number}")
    history = History()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        stack.enter_context(arena)
        try:
            history = _run(fault, number, arena)
        except (RuntimeError, OSError) as error:  # The harness failed, or a node is missing.
            arena.violations.append(Violation("broken-off", f"{type(error).__name__}: {error}"))
            history = arena.history()
        if tamper is not None:
            tamper(history)
        bounds = Bounds(
            wall_error_ms=fault.wall_error_ms,
            healed_at_ms=arena.healed_at_ms,
            recovery_ms=fault.recovery_ms,
        )
        violations = [*arena.violations, *check_all(history, arena.observations, bounds)]
        kept = None
        if violations:
            kept = evidence / f"{fault.name}-{number}"
            _save_evidence(kept, arena, history, violations)
    seconds = time.monotonic() - started_at
    figures = figures_of(history, violations)
    histories = arena.observations.histories.values()
    return RoundReport(
        fault.name,
        number,
        seconds,
        figures,
        violations,
        arena.notes,
        kept,
        history_records=sum(len(each.outcomes) for each in histories),
        history_gaps=sum(len(each.gaps) for each in histories),
        history_copies=sum(each.copies for each in histories),
    )


def _run(fault: Fault, number: int, arena: Arena) -> History:
    arena.start()
    arena.note("the load is on")
    fault.act(arena, number)
    arena.heal()
    arena.healed_at_ms = now_ms()
    arena.settle()
    arena.stop()
    return arena.history()


def _save_evidence(
    directory: Path, arena: Arena, history: History, violations: list[Violation]
) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "violations.txt").write_text("\n\n".join(map(str, violations)) + "\n")
    (directory / "notes.txt").write_text("\n".join(arena.notes) + "\n")
    with (directory / "history.jsonl").open("wb") as file:
        file.writelines(dump_history(history))
    with (directory / "facts.jsonl").open("wb") as file:
        file.writelines(dump_observations(arena.observations))
    for path in _evidence(arena.directory):
        target = directory / path.relative_to(arena.directory)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, target)


def _evidence(directory: Path) -> Iterator[Path]:
    """Yield the logs, histories and data files, but not disk images or ballast."""
    for path in directory.rglob("*"):
        if path.is_file() and path.suffix not in (".disk", ".shim") and path.name != "ballast":
            yield path
