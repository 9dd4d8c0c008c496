"""Runs programs in the testing mode of a released version, in a process of its own."""

import subprocess
import sys
from pathlib import Path

import msgspec
from tests.support.oracle import in_memory
from tests.support.oracle.faults import NoFaults
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.programs import Program


class Verdict(msgspec.Struct):
    """The effects of a program without faults, or the rule that one of its runs broke."""

    effects: list[tuple[str, int]] = []
    broken_rule: str | None = None


def verdict(program, with_faults):
    try:
        if with_faults:
            in_memory.run_at_every_point(program)
        return Verdict(in_memory.run(program, NoFaults()).effects())
    except Violation as violation:
        return Verdict(broken_rule=violation.rule)


def verdicts(release, programs, with_faults):
    finished = subprocess.run(
        [sys.executable, "-S", "-m", __name__],
        input=msgspec.json.encode([programs, with_faults]),
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[3],
        env=release.environment,
        timeout=280,
        check=True,
    )
    return msgspec.json.decode(finished.stdout, type=list[Verdict])


if __name__ == "__main__":
    programs, with_faults = msgspec.json.decode(sys.stdin.read(), type=tuple[list[Program], bool])
    sys.stdout.buffer.write(msgspec.json.encode([verdict(x, with_faults) for x in programs]))
