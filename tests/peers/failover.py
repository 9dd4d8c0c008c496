"""The failovers of `raftq bench`, which starts its own nodes. Running this measures one round."""

import json
import sys
from statistics import median

from tests.peers.measuring import Setup
from tests.peers.processes import output_of
from tests.peers.slices import report, wait_for_turn


def median_gap_ms(case: str, faults: int) -> float:
    flags = ["--json", "--rounds=1", f"--case={case}", f"--disturbances={faults}"]
    wait_for_turn()
    figures = json.loads(output_of(sys.executable, "-m", "raftq", "bench", *flags))["figures"]
    return next(median(figure["values"]) for figure in figures if figure["what"] == "gap, median")


def measure(setup: Setup) -> dict[str, float]:
    # The time after a kill varies more, because a random delay is most of it.
    return {
        "leader killed, ms": median_gap_ms("leader-killed", setup.long_slices + 1),
        "leader frozen, ms": median_gap_ms("leader-hangs", 1),
    }


if __name__ == "__main__":
    report(measure(Setup.from_environment()))
