"""One program of Celery, with its results where its tasks are; as a program it measures a round."""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celery import Celery
from tests.peers.servers import process

_, ADDRESS, _, FOLDER = json.loads(os.environ["PEER"])
URL = ADDRESS if "://" in ADDRESS else f"raftq://{ADDRESS}"
MARKS, MARK_EVERY, BACKLOG = Path(FOLDER) / "marks", 50, 2_000
app = Celery(broker=URL, backend=URL)


@app.task(name="small")
def small(number):
    if number % MARK_EVERY == 0:
        with MARKS.open("a") as marks:
            marks.write(f"{time.monotonic()}\n")


def sent(threads, ignore_result):
    def send(number):
        small.apply_async([number], ignore_result=ignore_result)

    began = time.monotonic()
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(send, range(BACKLOG)))
    return BACKLOG / (time.monotonic() - began)


def drained(processes):
    MARKS.write_text("")
    worker = ["celery", "-A", "tests.peers.bridges", "worker", "--concurrency", processes]
    with process(Path(FOLDER), sys.executable, "-m", *worker):
        ends_at = time.monotonic() + 120
        while len(marks := MARKS.read_text().split()) < BACKLOG // MARK_EVERY:
            assert time.monotonic() < ends_at, (Path(FOLDER) / "log").read_text()[-500:]
            time.sleep(0.1)
    app.control.purge()
    times = sorted(map(float, marks))[len(marks) // 5 :]
    return MARK_EVERY * (len(times) - 1) / (times[-1] - times[0])


if __name__ == "__main__":
    print(
        json.dumps(
            {
                "sent by one thread /s": sent(1, True),
                "drained by 2 processes /s": drained(2),
                "sent by 8 threads, for results /s": sent(8, False),
                "drained by 2 processes, with results /s": drained(2),
                "drained by 8 processes, with results /s": sent(8, False) and drained(8),
            }
        )
    )
