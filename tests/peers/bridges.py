"""A Celery app whose broker is also its result backend.

Running it measures one round of the part `sends` or `drains`.
"""

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celery import Celery
from tests.peers.measuring import Progress, Setup, latencies, time_calls
from tests.peers.processes import process

SETUP = Setup.from_environment()
URL = SETUP.address if "://" in SETUP.address else f"raftq://{SETUP.address}"
PROGRESS = Progress(Path(SETUP.directory), every=50)
BACKLOG = max(int(1_500 * SETUP.seconds), 300)
app = Celery(broker=URL, backend=URL)


@app.task(name="small")
def small(number):
    PROGRESS.record(number)


def fill(ignore_result):
    def send(number):
        small.apply_async([number], ignore_result=ignore_result)

    began = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(send, range(BACKLOG)))
    return BACKLOG / (time.monotonic() - began)


def drain(processes):
    PROGRESS.reset()
    worker = ["celery", "-A", "tests.peers.bridges", "worker", "--concurrency", processes]
    with process(PROGRESS.directory, sys.executable, "-m", *worker):
        rate = PROGRESS.wait_for_rate(BACKLOG)
    app.control.purge()
    return rate


def sends():
    durations = time_calls(lambda: small.apply_async([1], ignore_result=True), 1.5 * SETUP.seconds)
    return {
        "sent by one thread /s": len(durations) / sum(durations),
        **latencies("sent by one thread", durations),
    }


def drains():
    fill(ignore_result=True)
    figures = {
        "drained by 2 processes /s": drain(2),
        "sent by 8 threads, for results /s": fill(ignore_result=False),
        "drained by 2 processes, with results /s": drain(2),
    }
    fill(ignore_result=False)
    return figures | {"drained by 8 processes, with results /s": drain(8)}


if __name__ == "__main__":
    print(json.dumps({"sends": sends, "drains": drains}[SETUP.part]()))
