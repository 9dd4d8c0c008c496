"""docs/examples/orders kills its leader and workers, and records every step once."""

import sys

from tests.support.documentation.manual import DOCS
from tests.support.fork_server import Program


def test_no_step_is_lost_or_recorded_twice():
    command = [
        sys.executable,
        str(DOCS / "examples" / "orders" / "process_orders.py"),
        "--orders",
        "12",
    ]
    finished = Program.run(command, capture_output=True, text=True, timeout=110)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert finished.stdout.count("SIGKILL") == 3
    assert "correct 12, steps 36, recorded twice 0, changed keys 0" in finished.stdout
