"""Runs the previous release's examples, manual and public-API tests against today's package.

Other arguments go to pytest, and paths among them are those of the release.
See docs/development/released-tests.md.
"""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.compatibility import released
from tests.support.documentation.manual import ROOT

HERE = Path(__file__).parent
PLUGINS = HERE / "plugins"
COMMIT = released.RELEASES[-1]
ADDED = "tests/added"

ALL = (
    "tests/integration",
    "tests/unit/app",
    "tests/unit/cli",
    "tests/unit/client",
    "tests/unit/local_cluster",
    "tests/unit/testing",
    "tests/unit/worker",
    ADDED,
    # These test Raft and the stored formats, which no program sees.
    "--ignore=tests/integration/consensus",
    "--ignore-glob=tests/integration/operating/test_upgrade*",
)
SAMPLE = (
    "tests/integration/docs/test_tutorial.py",
    "tests/integration/examples/test_orders.py",
    "tests/integration/parity",
    "tests/integration/server/test_native_protocol.py",
    "tests/unit/app",
    "tests/unit/cli",
    "tests/unit/testing",
    ADDED,
    "--ignore=tests/unit/app/test_typing.py",
)


def prepare(directory):
    """Unpack the release, with links to today's source and tools in place of its own."""
    shutil.rmtree(directory, ignore_errors=True)
    released.extract(COMMIT, directory)
    for commit in released.RELEASES:  # Its tests cannot reach the git history from there.
        released.unpack(commit)
    (directory / "build").mkdir()
    for name in (*released.SOURCES, ".venv", "build/releases", "build/tools"):
        shutil.rmtree(directory / name, ignore_errors=True)
        (directory / name).symlink_to(ROOT / name)
    (directory / ADDED).mkdir()
    for file in (HERE / "added").glob("*.py"):
        shutil.copy(file, directory / ADDED / f"test_{file.name}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--sample", action="store_true", help="Run only the part that CI runs.")
    options, others = parser.parse_known_args()
    directory = ROOT / "build" / "released-tests" / COMMIT
    prepare(directory)
    command = [sys.executable, "-m", "pytest", "--no-skips", "-m", "not extended and not exclusive"]
    command += ["--numprocesses=4", "--dist=loadfile", "--no-loadscope-reorder"]
    command += ["-p", "expected_failures", f"--expected-failures={HERE}/expected_failures.toml"]
    command += ["-p", "isolation"]
    if options.sample:
        command += SAMPLE
    elif not any(argument.startswith("tests/") for argument in others):
        command += ALL
    if not options.sample and not others:
        command.append("--every-expected-failure")
    path = os.pathsep.join(filter(None, [str(PLUGINS), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {"PYTHONPATH": path}
    return subprocess.run([*command, *others], cwd=directory, env=environment).returncode


if __name__ == "__main__":
    sys.exit(main())
