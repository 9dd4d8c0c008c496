"""A Celery app whose broker is also its result backend. Running this measures one round."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from celery import Celery
from tests.peers.backlogs import Backlog
from tests.peers.measuring import Setup, Tally, time_calls
from tests.peers.processes import process
from tests.peers.slices import report, slices, wait_for_turn

SETUP = Setup.from_environment()
URL = SETUP.address if "://" in SETUP.address else f"raftq://{SETUP.address}"
BACKLOG = Backlog(Path(SETUP.directory), SETUP.scaled(400))
app = Celery(broker=URL, backend=URL)


@app.task(name="small")
def small(number):
    BACKLOG.record(number)


def fill(tally, has_results, numbers):
    def send(number):
        small.apply_async([number], ignore_result=not has_results)

    began_at = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(send, numbers))
    if has_results:
        tally.add("sent by 8 threads, for results /s", len(numbers), time.monotonic() - began_at)


def drain(tally, processes, keeps_results):
    command = ["celery", "-A", "tests.peers.bridges", "worker", "--concurrency", processes]
    wait_for_turn()  # Starting the worker must not disturb another program's slice.
    with process(BACKLOG.directory, sys.executable, "-m", *command) as worker:
        BACKLOG.drain(worker.pid, partial(fill, Tally(), True))  # This is a warm-up.
        for has_results in keeps_results:
            row = f"drained by {processes} processes{', with results' * has_results} /s"
            for _ in slices(SETUP.long_slices):
                tally.add(row, *BACKLOG.drain(worker.pid, partial(fill, tally, has_results)))
        wait_for_turn()  # Nor must stopping it.


def measure():
    tally = Tally()
    send = partial(small.apply_async, [1], queue="unserved", ignore_result=True)
    send()
    for _ in slices(SETUP.slices):
        durations = time_calls(send, SETUP.seconds)
        tally.add("sent by one thread /s", len(durations), sum(durations))
        tally.add_durations("sent by one thread", durations)
    drain(tally, 2, keeps_results=(False, True))
    drain(tally, 8, keeps_results=(True,))
    return tally.rows()


if __name__ == "__main__":
    report(measure())
