"""The implementation of `raftq chaos --workers`."""

import argparse
import asyncio
import json
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from raftq.selftest.chaos.workers.faults import FAULTS
from raftq.selftest.chaos.workers.run import MISBEHAVIOURS, WorkerChaos
from raftq.selftest.chaos.workers.stories import STORIES
from raftq.selftest.checks import Violation

_SHOWN = 5
"""How many violations of each rule are printed. The rest are only counted."""


def names() -> list[str]:
    return [*MISBEHAVIOURS, *STORIES, *FAULTS]


def run(options: argparse.Namespace, directory: Path, evidence: Path, seed: str) -> int:
    """Run the test, print the violations, and return the exit status.

    The attempt log and worker logs are copied to `evidence` after a violation or with `--keep`.
    """
    minutes: float = options.minutes
    chosen: list[str] = options.fault or []
    repeat = f"raftq chaos --workers --minutes {minutes:g} --seed {seed}"
    repeat += "".join(f" --fault {name}" for name in chosen)
    started_at = time.monotonic()
    violations: list[Violation] = []

    def note(text: str) -> None:
        print(f"{time.monotonic() - started_at:5.1f} s  {text}", file=sys.stderr)

    def report(violation: Violation) -> None:
        violations.append(violation)
        if sum(each.rule == violation.rule for each in violations) <= _SHOWN:
            note(f"{violation}\n    seed {seed}; to reproduce: {repeat}\n")

    place = directory / "workers"
    place.mkdir()
    chaos = WorkerChaos(place, seed, chosen or names(), report, note)
    try:
        asyncio.run(chaos.run(minutes * 60))
    finally:
        if violations or options.keep:
            shutil.copytree(place, evidence, dirs_exist_ok=True)
    counts = {rule: sum(each.rule == rule for each in violations) for rule in _rules(violations)}
    if options.json:
        summary = {
            "seed": seed,
            "tasks": chaos.tasks_total,
            "stories": chaos.stories.completed,
            "faults": chaos.faults_injected,
            "violations": list(map(str, violations)),
        }
        print(json.dumps(summary, indent=1))
    else:
        broken = ", ".join(f"{rule} {count}" for rule, count in counts.items())
        print(f"{chaos.tasks_total} tasks in {time.monotonic() - started_at:.0f} s; seed {seed}")
        print(
            f"broken: {broken}; evidence in {evidence}\n{repeat}"
            if broken
            else "no rule was broken"
        )
    return 1 if violations else 0


def _rules(violations: Sequence[Violation]) -> list[str]:
    return list(dict.fromkeys(each.rule for each in violations))
