"""One blocking caller of an App, in turns with the floor. Running this measures one round."""

import json
import sys
from collections import defaultdict
from pathlib import Path

from tests.peers.measuring import Setup, latencies, time_calls
from tests.peers.processes import output_of, process

from raftq import App

SETUP = Setup.from_environment()
TURNS = 2
app = App(SETUP.address)


@app.task(name="double", queue="served")
def double(number: int) -> int:
    return 2 * number


@app.task(name="discard", queue="unserved")
def discard(text: str) -> None:
    """No worker serves this queue, so only the enqueue is measured."""


def enqueue() -> None:
    discard.enqueue("x" * 256)


def round_trip() -> None:
    assert double.enqueue(1).result(timeout=30) == 2


def measure_turn() -> dict[str, float]:
    return {
        **json.loads(output_of(sys.executable, "-m", "tests.peers.floor", SETUP.seconds)),
        **latencies("single enqueue", time_calls(enqueue, SETUP.seconds)),
        **latencies("enqueue, run and result", time_calls(round_trip, SETUP.seconds)),
    }


def measure() -> dict[str, list[float]]:
    figures = defaultdict(list)
    worker = ["raftq", "worker", "tests.peers.single_calls:app", "--queue", "served"]
    with process(Path(SETUP.directory), sys.executable, "-m", *worker):
        round_trip()  # The worker must have started before the floor is measured.
        for _ in range(TURNS):
            for name, value in measure_turn().items():
                figures[name].append(value)
    return figures


if __name__ == "__main__":
    print(json.dumps(measure()))
