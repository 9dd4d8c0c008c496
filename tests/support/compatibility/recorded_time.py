"""Sets the wall clock of nodes back to the time at which a fixture was recorded.

Stored deadlines, delays and schedules are timestamps. A node that opens a fixture with today's date
would expire or start its tasks, so the outcome of a test would change with the calendar. The clock
keeps running from the recorded time.
"""

import time

import pytest


def _offset_ns(at_ms: int) -> int:
    return at_ms * 1_000_000 - time.time_ns()


def set_clock(monkeypatch: pytest.MonkeyPatch, at_ms: int) -> None:
    """Set the clock of the replicas that run in this process."""
    real, offset_ns = time.time_ns, _offset_ns(at_ms)
    monkeypatch.setattr(time, "time_ns", lambda: real() + offset_ns)


def node_program(at_ms: int) -> tuple[str, str]:
    """Return a `program` for a `LocalCluster`, whose nodes all get the same offset."""
    clock = f"import time; real = time.time_ns; time.time_ns = lambda: real() + {_offset_ns(at_ms)}"
    return "-c", f"{clock}\nfrom raftq.node.main import main; main()"
