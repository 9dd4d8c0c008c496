"""The program behind docs/operating/sizing.md prints every figure of its table."""

import re
import sys
from pathlib import Path

from tests.support.fork_server import Program

PROGRAM = Path(__file__).parents[3] / "docs" / "examples" / "sizing.py"
FIGURES = 12
SCALED_DOWN = """
import sizing
sizing.SINGLE_CALLS, sizing.QUEUES, sizing.CONNECTIONS, sizing.SETTLE_SECONDS = 500, 500, 200, 0.5
sizing.main()
"""


def test_sizing_measures_memory_disk_cpu_and_descriptors() -> None:
    command = [sys.executable, "-c", SCALED_DOWN, "8000"]
    finished = Program.run(command, cwd=PROGRAM.parent, capture_output=True, text=True, timeout=110)
    assert finished.returncode == 0, finished.stderr
    found = dict(re.findall(r"^(\w.*?) {2,}(-?[0-9.,]+) ?\w*$", finished.stdout, re.MULTILINE))
    figures = {what: float(value.replace(",", "")) for what, value in found.items()}
    assert len(figures) >= FIGURES, finished.stdout
    assert 256 < figures["disk of a waiting task, leader"] < 1_000
    assert figures["file descriptors of a connection"] == 1.0
    assert figures["memory of an idle node"] > 10
