"""Plants random one-line bugs in a copy of the repository, and counts those that `make test` finds.

Read each survivor: it either changes no behaviour or needs a test.
"""

import argparse
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.mutations.generator import mutations_of

AREAS = {
    "cluster/raftq/core": "tests/unit/core",
    "storage/raftq/storage": "tests/unit/storage",
    "cluster/raftq/consensus": "tests/unit/consensus tests/integration/consensus",
    "client/raftq/worker": "tests/unit/worker",
    "client/raftq/app/durable": "tests/integration/parity tests/unit/app",
}
"""The source that is mutated in equal shares, and its closest tests."""
COPY = Path("build/mutations")
_FAILED_TEST = re.compile(r"^(?:FAILED|ERROR) (tests/[\w/.:]+)", re.MULTILINE)


def _choose(seed, count):
    generator = random.Random(seed)
    for area, closest in AREAS.items():
        paths = sorted(Path(area).rglob("*.py"))
        candidates = [mutation for path in paths for mutation in mutations_of(path)]
        for mutation in generator.sample(candidates, count):
            yield mutation, closest


def _first_failure(mutations, paths=""):
    """Run `make test` on the mutated copy, and return the test that failed, if any."""
    originals = {each.path: (COPY / each.path).read_text() for each in mutations}
    for mutation in mutations:
        file = COPY / mutation.path
        file.write_text(mutation.apply(file.read_text()))
    selection = f"--numprocesses {0 if '::' in paths else 2} {paths}" if paths else ""
    command = ["make", "test", f"ARGS=--exitfirst --timeout 90 {selection}"]
    ended = subprocess.run(command, cwd=COPY, capture_output=True, text=True)
    for path, source in originals.items():
        (COPY / path).write_text(source)
    if ended.returncode == 0:
        return None
    if failure := _FAILED_TEST.search(ended.stdout):
        return failure[1]
    sys.exit(f"The tests could not run:\n{ended.stdout}{ended.stderr}")


def _survives(mutation, paths):
    failure = _first_failure([mutation], paths)
    if failure and failure != paths and not _first_failure([mutation], failure):
        print(f"UNRELIABLE {failure} failed only once.", flush=True)
        return True
    if failure:
        print(f"CAUGHT {mutation}\n    {failure}", flush=True)
    return not failure


def _survivors_of_all_tests(mutations):
    """Plant the mutations together, which saves a whole run for each one that survives.

    The last run also shows that the tests pass without the mutations that they have caught.
    """
    while failure := _first_failure(mutations):
        if _first_failure([], failure):
            sys.exit(f"{failure} fails without any mutation.")
        survivors = [each for each in mutations if _survives(each, failure)]
        if survivors == mutations:  # It took several of them to fail that test.
            return [each for each in mutations if _survives(each, "")]
        mutations = survivors
    return mutations


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutations", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="Random seed.")
    parser.add_argument("--per-area", type=int, default=8, help="Mutations in each of five areas.")
    arguments = parser.parse_args()
    shutil.rmtree(COPY, ignore_errors=True)
    ignored = shutil.ignore_patterns(".*", "build", "node_modules", "__pycache__")
    shutil.copytree(".", COPY, ignore=ignored)
    chosen = list(_choose(arguments.seed, arguments.per_area))
    missed = [mutation for mutation, closest in chosen if _survives(mutation, closest)]
    print(f"The closest tests caught {len(chosen) - len(missed)} of {len(chosen)}.", flush=True)
    survivors = _survivors_of_all_tests(missed)
    for mutation in survivors:
        print(f"SURVIVED {mutation}")
    print(f"`make test` caught {len(chosen) - len(survivors)} of {len(chosen)}.")


if __name__ == "__main__":
    main()
