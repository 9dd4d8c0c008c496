"""`raftq chaos`: injects faults into a real cluster and checks what its clients observed."""

import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from random import SystemRandom
from types import SimpleNamespace
from typing import Final

from rich.progress import TimeElapsedColumn

from raftq.common.paths import expand_home
from raftq.selftest.chaos import report
from raftq.selftest.chaos.faults import FAULTS, SHORT, Fault, Need
from raftq.selftest.chaos.faults.fault import missing_equipment, why_left_out
from raftq.selftest.chaos.harness import isolation, shim
from raftq.selftest.chaos.harness.arena import Equipment
from raftq.selftest.chaos.planted_violations import PLANTED_VIOLATIONS
from raftq.selftest.chaos.rounds import RoundReport, play
from raftq.selftest.console import UsageError, progress_bar, run_program

_EXIT_VIOLATED: Final = 1
_EXIT_NOTHING: Final = 3


def main(options: SimpleNamespace) -> int:
    """Return the exit status: 1 if a guarantee was violated, and 3 if no fault could run."""
    if options.groups and (options.workers or options.fault or options.names):
        raise UsageError("--groups: it has fixed faults; omit --workers, --fault and --list")
    known = [*FAULTS, *PLANTED_VIOLATIONS]
    if options.workers:
        from raftq.selftest.chaos.workers.run import NAMES

        known = NAMES
    if unknown := set(options.fault or ()) - set(known):
        raise UsageError(f"--fault: there is no {min(unknown)!r}; see --list")
    if options.names:
        if options.workers:
            print("\n".join(known))
        else:
            report.print_names()
        return 0
    inside = isolation.directory_inside()
    if inside is not None:
        isolation.prepare()
        return _run(options, inside, None)
    why_not = "--loopback was given" if options.loopback else isolation.why_not_isolated()
    directory = Path(tempfile.mkdtemp(prefix="raftq-chaos-"))
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    try:
        if why_not is None:
            return isolation.run_inside(sys.argv[1:], directory)
        return _run(options, directory, why_not)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _run(options: SimpleNamespace, directory: Path, why_not: str | None) -> int:
    seed = options.seed or f"{SystemRandom().getrandbits(32):08x}"
    evidence = expand_home(options.keep or f"{tempfile.gettempdir()}/raftq-chaos-evidence-{seed}")
    if options.workers:
        from raftq.selftest.chaos.workers.run import run

        return run(options, directory, evidence, seed)
    if options.groups:
        from raftq.selftest.chaos import groups

        return groups.run(options, directory, evidence, seed)
    missing = missing_equipment(why_not)
    faults, left_out = _chosen(options, missing)
    library = None if Need.SHIM in missing else shim.compile_shim(directory)
    equipment = Equipment(is_isolated=why_not is None, shim_library=library)
    started_at = time.monotonic()
    reports: list[RoundReport] = []
    jobs = [(fault, number) for number in range(options.rounds) for fault in faults]
    with progress_bar(TimeElapsedColumn()) as bar:
        rounds = bar.add_task("rounds", total=len(jobs))
        for fault, number in jobs:
            if options.seconds and time.monotonic() - started_at > options.seconds:
                break
            reports.append(play(fault, number, equipment, directory, evidence, seed))
            bar.advance(rounds)
            bar.print(report.progress_line(reports[-1]))
    if options.as_json:
        print(json.dumps(report.as_json(reports, left_out, seed), indent=1))
    else:
        report.print_summary(reports, left_out, seed, time.monotonic() - started_at)
    if any(each.violations for each in reports):
        return _EXIT_VIOLATED
    return 0 if reports else _EXIT_NOTHING


def _chosen(
    options: SimpleNamespace, missing: dict[Need, str]
) -> tuple[list[Fault], dict[str, str]]:
    names: Sequence[str] = options.fault or (SHORT if options.short else list(FAULTS))
    faults = [FAULTS[name] if name in FAULTS else PLANTED_VIOLATIONS[name] for name in names]
    left_out = {f.name: why for f in faults if (why := why_left_out(f, missing)) is not None}
    return [fault for fault in faults if fault.name not in left_out], left_out


if __name__ == "__main__":
    run_program(main)
