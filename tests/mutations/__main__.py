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
    "client/raftq/app/running/durable": "tests/integration/parity tests/unit/app",
}
"""The source that is mutated in equal shares, and its closest tests."""
COPY = Path("build/mutations")
_TESTS_FAILED = re.compile(r"^(?:FAILED|ERROR) (tests/\S+)", re.MULTILINE)


def _choose(seed, count):
    generator = random.Random(seed)
    for area, closest in AREAS.items():
        paths = sorted(Path(area).rglob("*.py"))
        candidates = [mutation for path in paths for mutation in mutations_of(path)]
        for mutation in generator.sample(candidates, count // len(AREAS)):
            yield mutation, closest


def _first_failure(paths=""):
    """Run `make test` in the copy, and return the test that failed, if any."""
    command = ["make", "test", f"ARGS=--exitfirst --timeout 90 {paths}"]
    ended = subprocess.run(command, cwd=COPY, capture_output=True, text=True)
    if ended.returncode == 0:
        return None
    if failure := _TESTS_FAILED.search(ended.stdout):
        return failure[1]
    sys.exit(f"The tests could not run:\n{ended.stdout}{ended.stderr}")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutations", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="Random seed.")
    parser.add_argument("--count", type=int, default=40, help="A multiple of five.")
    parser.add_argument(
        "--only", type=int, nargs="+", help="Run only the mutations of these numbers."
    )
    arguments = parser.parse_args()
    shutil.rmtree(COPY, ignore_errors=True)
    ignored = shutil.ignore_patterns(".*", "build", "node_modules", "__pycache__")
    shutil.copytree(".", COPY, ignore=ignored)
    if failure := _first_failure():
        sys.exit(f"{failure} fails without any mutation.")
    failures = []
    for number, (mutation, closest) in enumerate(_choose(arguments.seed, arguments.count), 1):
        if arguments.only and number not in arguments.only:
            continue
        file = COPY / mutation.path
        source = file.read_text()
        file.write_text(mutation.apply(source))
        failures.append(_first_failure(closest) or _first_failure())
        file.write_text(source)
        print(f"{number}. {mutation}\n    {failures[-1] or 'SURVIVED'}", flush=True)
    print(f"`make test` caught {sum(map(bool, failures))} of {len(failures)} mutations.")


if __name__ == "__main__":
    main()
