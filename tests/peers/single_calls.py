"""One blocking caller of an App. Running this measures one round."""

import sys
from pathlib import Path

from tests.peers.measuring import Setup, Tally, time_calls
from tests.peers.processes import process
from tests.peers.slices import report, slices

from raftq import App

SETUP = Setup.from_environment()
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


def measure() -> dict[str, float]:
    tally = Tally()
    worker = ["raftq", "worker", "tests.peers.single_calls:app", "--queue", "served"]
    with process(Path(SETUP.directory), sys.executable, "-m", *worker):
        round_trip()  # The worker must have started before the first slice.
        for name, call in {
            "single enqueue": enqueue,
            "enqueue, run and result": round_trip,
        }.items():
            for _ in slices(SETUP.slices):
                tally.add_durations(name, time_calls(call, SETUP.seconds))
    return tally.rows()


if __name__ == "__main__":
    report(measure())
