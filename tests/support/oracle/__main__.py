"""Checks generated durable tasks against the reference interpreter."""

import argparse
import itertools
import multiprocessing
import os
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from functools import partial
from pathlib import Path

from tests.support.compatibility.released import THIRD_COMMIT, unpack
from tests.support.oracle import in_memory, real_nodes, real_repairs, repairs, strategies
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.payrolls import Payroll

_CHUNK_SIZE = 20


def _parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.support.oracle", description=__doc__)
    parser.add_argument("where", choices=_RUNNERS)
    parser.add_argument("--programs", type=int, default=300, help="How many distinct programs.")
    parser.add_argument("--seed", type=int, default=0, help="Random seed.")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="Processes in testing mode."
    )
    parser.add_argument(
        "--every-point",
        action="store_true",
        help="In testing mode, run each program once for each fault at each point.",
    )
    return parser.parse_args()


def _try_program(run, drawn):
    """Return the runs and faults of a program, or the seed of its batch if it fails."""
    program, batch_seed = drawn
    try:
        return run(program), None
    except Violation:
        traceback.print_exc(limit=0)
        return None, batch_seed


def _in_testing_mode(arguments):
    run = in_memory.run_at_every_point if arguments.every_point else in_memory.run_at_some_points
    drawn = strategies.distinct_programs("current", arguments.seed)
    drawn = itertools.islice(drawn, arguments.programs)
    programs, runs, faults, failing_seeds = 0, 0, 0, []
    with multiprocessing.get_context("fork").Pool(arguments.jobs) as pool:
        for counts, failing_seed in pool.imap(partial(_try_program, run), drawn, _CHUNK_SIZE):
            if failing_seed is not None:
                failing_seeds.append(failing_seed)
                continue
            programs, runs, faults = programs + 1, runs + counts.runs, faults + counts.faults
            if programs % 1_000 == 0:
                print(f"{programs:,} programs have passed.", file=sys.stderr)
    print(f"{programs:,} programs passed, in {runs:,} faulted runs with {faults:,} faults.")
    if failing_seeds:
        print(f"{len(failing_seeds):,} failed. Hypothesis is shrinking the first.", file=sys.stderr)
        strategies.search(run, "current", failing_seeds[0], strategies.BATCH_SIZE)
    return not failing_seeds


def _try_repair(seed):
    try:
        return repairs.run_at_some_points(Payroll.generate(seed))
    except Violation:
        traceback.print_exc(limit=0)
        return "failed"


def _with_repairs(arguments):
    first = arguments.seed * arguments.programs
    with multiprocessing.get_context("fork").Pool(arguments.jobs) as pool:
        seeds = range(first, first + arguments.programs)
        outcomes = Counter(pool.imap(_try_repair, seeds, _CHUNK_SIZE))
    return _report_repairs(outcomes)


def _report_repairs(outcomes):
    counts = ", ".join(f"{count:,} {outcome}" for outcome, count in sorted(outcomes.items()))
    print(f"The outcomes of {outcomes.total():,} dead payrolls: {counts}.")
    return not outcomes["failed"]


def _with_real_repairs(arguments):
    directory = Path(tempfile.mkdtemp(prefix="raftq-oracle-"))
    first = arguments.seed * arguments.programs
    payrolls = map(Payroll.generate, range(first, first + arguments.programs))
    outcomes, disruptions = real_repairs.run(payrolls, directory, arguments.seed)
    print(f"The faults were {disruptions}.")
    if outcomes["failed"]:
        print(f"The logs are in {directory}.")
    else:
        shutil.rmtree(directory)
    return _report_repairs(outcomes)


def _on_real_nodes(arguments):
    directory = Path(tempfile.mkdtemp(prefix="raftq-oracle-"))
    release = unpack(THIRD_COMMIT) if arguments.where == "upgrade" else None
    dialect = "compatible" if release else "current"
    programs = strategies.sample(dialect, arguments.seed, arguments.programs)
    report = real_nodes.run(programs, directory, arguments.seed, release)
    for violation in report.violations:
        traceback.print_exception(violation, limit=0)
    passed = report.programs - len(report.violations)
    print(f"{passed:,} of {report.programs:,} programs passed, during {report.disruptions}.")
    if report.violations:
        print(f"The logs are in {directory}.")
    else:
        shutil.rmtree(directory)
    return not report.violations


_RUNNERS = {
    "testing-mode": _in_testing_mode,
    "repairs": _with_repairs,
    "real-nodes": _on_real_nodes,
    "real-repairs": _with_real_repairs,
    "upgrade": _on_real_nodes,
}


def main():
    arguments, started_at = _parse_arguments(), time.monotonic()
    has_passed = _RUNNERS[arguments.where](arguments)
    print(f"That took {time.monotonic() - started_at:.0f} s.")
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
