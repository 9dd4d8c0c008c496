"""Runs `raftq chaos --groups` and prints its report."""

import argparse
import json
import logging
import shutil
from dataclasses import asdict
from pathlib import Path

from rich.console import Console
from rich.table import Table

from raftq.selftest.chaos.groups.load import TASKS_PER_SECOND
from raftq.selftest.chaos.groups.run import GROUPS, PHASES, GroupChaos


def run(options: argparse.Namespace, directory: Path, evidence: Path, seed: str) -> int:
    """Run the test and return the exit status. A violation or `--keep` keeps the nodes' files."""
    place = directory / "groups"
    place.mkdir()
    logging.basicConfig(filename=place / "clients.log", format="%(asctime)s %(message)s")
    chaos = GroupChaos(place, seed, options.minutes * 60 / PHASES)
    try:
        chaos.run()
    finally:
        if chaos.violations or options.keep:
            shutil.copytree(place, evidence, dirs_exist_ok=True)
    if options.json:
        summary = {
            "seed": seed,
            "tasks": len(chaos.load.acknowledged),
            "failed_enqueues": chaos.load.failed_enqueues,
            "phases": [asdict(each) for each in chaos.phases],
            "violations": list(map(str, chaos.violations)),
        }
        print(json.dumps(summary, indent=1))
    else:
        _print_report(chaos, evidence, seed)
    return 1 if chaos.violations else 0


def _print_report(chaos: GroupChaos, evidence: Path, seed: str) -> None:
    groups = [f"group {number}" for number in range(GROUPS)]
    title = f"tasks run per second, of {TASKS_PER_SECOND} offered"
    table = Table("phase", "seconds", *groups, "total", title=title)
    for phase in chaos.phases:
        numbers = (phase.seconds, *phase.rates, sum(phase.rates))
        table.add_row(phase.name, *(f"{each:.1f}" for each in numbers))
    Console().print(table)
    tasks, failed = len(chaos.load.acknowledged), chaos.load.failed_enqueues
    print(f"{tasks} tasks were acknowledged, and {failed} enqueues failed; seed {seed}")
    for violation in chaos.violations:
        print(violation)
    print(f"evidence in {evidence}" if chaos.violations else "no rule was broken")
