"""One round: start, apply load, inject, heal, drain, check, and keep evidence of violations."""

import shutil
import time
from collections.abc import Collection
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from raftq.protocol.commands import Enqueue
from raftq.protocol.replies import Leased
from raftq.selftest.chaos.faults import Fault
from raftq.selftest.chaos.harness.arena import Arena, Equipment
from raftq.selftest.checks import Bounds, Violation, check_all
from raftq.selftest.history import History, Outcome, dump_history, now_ms
from raftq.selftest.observations import NodeHistory, dump_observations

_LOSSES = frozenset({"lost", "torn-batch"})

_DOUBLES = frozenset({"double-ack", "resurrected", "duplicate-task", "phantom-done"})


@dataclass(frozen=True, slots=True)
class Figures:
    operations: int
    unknown: int
    enqueued: int
    unavailable_ms: float
    """The longest time between two successful enqueue calls of any client."""
    redelivered: int
    lost: int
    recorded_twice: int
    history_records: int
    history_gaps: int
    history_copies: int
    """These are totals of all nodes: outcomes on disk, remaining gaps, and gaps filled by peers."""


def figures_of(
    history: History, violations: list[Violation], node_histories: Collection[NodeHistory] = ()
) -> Figures:
    enqueued: set[bytes] = set()
    succeeded_ms: list[float] = []
    grants: dict[bytes, set[int]] = {}
    for operation in history:
        if operation.outcome is not Outcome.OK:
            continue
        assert operation.ended_at_ms is not None
        if isinstance(operation.call, Enqueue):
            succeeded_ms.append(operation.ended_at_ms)
            enqueued.update(task.id for task in operation.call.tasks)
        elif isinstance(operation.reply, Leased):
            for lease in operation.reply.leases:
                grants.setdefault(lease.task_id, set()).add(lease.token)
    gaps = [after - before for before, after in pairwise(sorted(succeeded_ms))]
    unknown = (Outcome.UNKNOWN, Outcome.NEVER_ENDED)
    return Figures(
        operations=len(history),
        unknown=sum(1 for operation in history if operation.outcome in unknown),
        enqueued=len(enqueued),
        unavailable_ms=max(gaps, default=0.0),
        redelivered=sum(len(tokens) - 1 for tokens in grants.values()),
        lost=sum(1 for each in violations if each.rule in _LOSSES),
        recorded_twice=sum(1 for each in violations if each.rule in _DOUBLES),
        history_records=sum(len(each.outcomes) for each in node_histories),
        history_gaps=sum(len(each.gaps) for each in node_histories),
        history_copies=sum(each.copies for each in node_histories),
    )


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


def play(
    fault: Fault,
    number: int,
    equipment: Equipment,
    directory: Path,
    evidence: Path,
    seed: str,
) -> RoundReport:
    """Run and check one round of a fault.

    Args:
        number: The round number, which selects a variant of the fault.
        directory: Where the round's scratch directory is created and removed.
        evidence: Where to keep the evidence of a violation.
    """
    started_at = time.monotonic()
    directory = directory / f"{fault.name}-{number}"
    directory.mkdir(parents=True)
    arena = Arena(directory, fault.plan, f"{seed}/{fault.name}/{number}")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        arena.build(equipment, stack)
        try:
            _run(fault, number, arena)
        except (RuntimeError, OSError) as error:  # The harness failed, or a node is missing.
            arena.violations.append(Violation("broken-off", f"{type(error).__name__}: {error}"))
        history = arena.history()
        fault.tamper(history)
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
    figures = figures_of(history, violations, arena.observations.histories.values())
    return RoundReport(fault.name, number, seconds, figures, violations, arena.notes, kept)


def _run(fault: Fault, number: int, arena: Arena) -> None:
    arena.start()
    arena.note("the load is on")
    fault.act(arena, number)
    arena.heal()
    arena.healed_at_ms = now_ms()
    arena.settle()
    arena.stop()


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
    # Keep the logs, histories and data files, but not disk images or ballast.
    for path in arena.directory.rglob("*"):
        if not path.is_file() or path.suffix in (".disk", ".shim") or path.name == "ballast":
            continue
        target = directory / path.relative_to(arena.directory)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, target)
