"""Checks generated deployments against the reference interpreter."""

import argparse
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter, defaultdict

from tests.support.deployment_oracle import generation, trial
from tests.support.oracle.interpreter import Violation

_CHUNK_SIZE = 20


def _parse_arguments():
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--deployments", type=int, default=300, help="How many distinct ones.")
    parser.add_argument("--seed", type=int, default=0, help="Random seed.")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="How many processes.")
    return parser.parse_args()


def _outcome(deployment):
    """Return whether a deployment passes, and its outcome or the rule that it breaks."""
    try:
        return True, trial.run(deployment)
    except Violation as violation:
        return False, violation.rule


def _print_counts(title, names):
    print(f"By {title}:")
    for name, count in Counter(names).most_common():
        print(f"{count:9,}  {name}")


def _print_smallest(rule, deployments):
    print(f"\n{len(deployments):,} deployments failed with {rule!r}, for example:")
    shortest = min(deployments, key=lambda deployment: len(repr(deployment)))
    try:
        trial.run(generation.shrink(shortest, lambda x: _outcome(x) == (False, rule)))
    except Violation:
        traceback.print_exc(limit=0, file=sys.stdout)


def main():
    arguments, started_at = _parse_arguments(), time.monotonic()
    deployments = generation.sample(arguments.seed, arguments.deployments)
    outcomes, failures = [], defaultdict(list)
    with multiprocessing.get_context("fork").Pool(arguments.jobs) as pool:
        results = zip(deployments, pool.imap(_outcome, deployments, _CHUNK_SIZE), strict=True)
        for count, (deployment, (has_passed, outcome)) in enumerate(results, 1):
            if has_passed:
                outcomes.append(outcome)
            else:
                failures[outcome].append(deployment)
            if count % 1_000 == 0:
                print(f"{count:,} deployments have run.", file=sys.stderr)
    edits = [edit for deployment in deployments for edit in deployment.program.edits]
    _print_counts("edit", [edit.kind for edit in edits])
    _print_counts("declaration", [edit.declaration for edit in edits])
    _print_counts("deployment", [deployment.kind for deployment in deployments])
    _print_counts("outcome", outcomes)
    seconds = time.monotonic() - started_at
    print(f"{len(outcomes):,} of {len(deployments):,} deployments passed in {seconds:.0f} s.")
    for rule, failed in failures.items():
        _print_smallest(rule, failed)
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
