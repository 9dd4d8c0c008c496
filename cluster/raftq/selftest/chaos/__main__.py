"""`raftq chaos`: injects faults into a real cluster and checks what its clients observed."""

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from random import SystemRandom
from typing import Final

from raftq.common.paths import expand_home
from raftq.selftest.chaos import report
from raftq.selftest.chaos.faults import FAULTS, SHORT, Fault, Need
from raftq.selftest.chaos.harness import isolation
from raftq.selftest.chaos.harness.arena import Equipment
from raftq.selftest.chaos.planted_violations import PLANTED_VIOLATIONS
from raftq.selftest.chaos.requirements import equip, missing_equipment, why_left_out
from raftq.selftest.chaos.rounds import RoundReport, play

_EXIT_VIOLATED: Final = 1
_EXIT_NOTHING: Final = 3
_EXIT_INTERRUPTED: Final = 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Return the exit status: 1 if a guarantee was violated, and 3 if no fault could run."""
    given = sys.argv[1:] if arguments is None else list(arguments)
    parser = _parser()
    options = parser.parse_args(given)
    if options.groups and (options.workers or options.fault or options.list):
        parser.error("argument --groups: it has fixed faults; omit --workers, --fault and --list")
    known = _worker_names() if options.workers else [*FAULTS, *PLANTED_VIOLATIONS]
    if unknown := set(options.fault or ()) - set(known):
        parser.error(f"argument --fault: there is no {min(unknown)!r}; see --list")
    if options.list:
        print("\n".join(known)) if options.workers else report.print_names()
        return 0
    inside = isolation.directory_inside()
    if inside is not None:
        isolation.prepare()
        return _interruptible(options, inside, None)
    why_not = "--loopback was given" if options.loopback else isolation.why_not_isolated()
    directory = Path(tempfile.mkdtemp(prefix="raftq-chaos-"))
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    try:
        if why_not is None:
            return isolation.run_inside(given, directory)
        return _interruptible(options, directory, why_not)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _interruptible(options: argparse.Namespace, directory: Path, why_not: str | None) -> int:
    try:
        return _run(options, directory, why_not)
    except KeyboardInterrupt:
        print("raftq chaos: interrupted", file=sys.stderr)
        return _EXIT_INTERRUPTED


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="raftq chaos",
        description="Inject faults into a real cluster under load and check its guarantees. "
        "Faults that need network namespaces or loop disks are skipped without root.",
    )
    parser.add_argument(
        "--fault", action="append", metavar="NAME", help="a fault to run; see --list"
    )
    parser.add_argument("--workers", action="store_true", help="target workers, not nodes")
    parser.add_argument("--groups", action="store_true", help="target several Raft groups")
    parser.add_argument(
        "--minutes", type=float, default=5.0, help="duration of --workers or --groups"
    )
    parser.add_argument("--rounds", type=int, default=1, help="rounds of each fault")
    parser.add_argument("--seconds", type=float, help="start no round after this time")
    parser.add_argument("--short", action="store_true", help="a few faults only")
    parser.add_argument("--seed", help="random seed")
    parser.add_argument("--loopback", action="store_true", help="use no namespaces and disks")
    parser.add_argument(
        "--keep", type=expand_home, help="where evidence is kept; default: a new directory"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument("--list", action="store_true", help="print the faults")
    return parser


def _worker_names() -> list[str]:
    from raftq.selftest.chaos.workers.command import names

    return names()


def _run(options: argparse.Namespace, directory: Path, why_not: str | None) -> int:
    seed = options.seed or f"{SystemRandom().getrandbits(32):08x}"
    evidence = options.keep or Path(tempfile.gettempdir()) / f"raftq-chaos-evidence-{seed}"
    if options.workers:
        from raftq.selftest.chaos.workers import command

        return command.run(options, directory, evidence, seed)
    if options.groups:
        from raftq.selftest.chaos.groups import command as groups_command

        return groups_command.run(options, directory, evidence, seed)
    missing = missing_equipment(why_not)
    faults, left_out = _chosen(options, missing)
    equipment = equip(missing, directory)
    started_at = time.monotonic()
    reports: list[RoundReport] = []
    jobs = [(fault, number) for number in range(options.rounds) for fault in faults]
    with report.progress(len(jobs)) as step:
        for fault, number in jobs:
            if options.seconds and time.monotonic() - started_at > options.seconds:
                break
            reports.append(_play(fault, number, equipment, directory, evidence, seed))
            step(reports[-1])
    if options.json:
        print(json.dumps(report.as_json(reports, left_out, seed), indent=1))
    else:
        report.print_summary(reports, left_out, seed, time.monotonic() - started_at)
    if any(each.violations for each in reports):
        return _EXIT_VIOLATED
    return 0 if reports else _EXIT_NOTHING


def _chosen(
    options: argparse.Namespace, missing: dict[Need, str]
) -> tuple[list[Fault], dict[str, str]]:
    names: Sequence[str] = options.fault or (SHORT if options.short else list(FAULTS))
    faults = [FAULTS[name] if name in FAULTS else PLANTED_VIOLATIONS[name].fault for name in names]
    left_out = {f.name: why for f in faults if (why := why_left_out(f, missing)) is not None}
    return [fault for fault in faults if fault.name not in left_out], left_out


def _play(
    fault: Fault, number: int, equipment: Equipment, directory: Path, evidence: Path, seed: str
) -> RoundReport:
    tamper = PLANTED_VIOLATIONS[fault.name].tamper if fault.name in PLANTED_VIOLATIONS else None
    place = directory / f"{fault.name}-{number}"
    return play(fault, number, equipment, place, evidence, seed, tamper)


if __name__ == "__main__":
    sys.exit(main())
