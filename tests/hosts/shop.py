"""The application on the hosts, and the programs that use it from another machine."""

import itertools
import sys
import time
from pathlib import Path

from raftq import App

app = App(timeout="2m")


@app.task(queue="orders", result_ttl="1d", max_attempts=20)
def double(number: int) -> int:
    time.sleep(0.1)
    return 2 * number


def produce():
    """Enqueue tasks until the file `stop` exists, and print each one that is acknowledged."""
    for number in itertools.count():
        if Path("stop").exists():
            return
        job = double.options(delay="3s" if number % 2 else "0s").enqueue(number)
        print(number, job.id, flush=True)
        time.sleep(0.05)


def verify():
    """Check the result of each task in the standard input."""
    for number, task_id in map(str.split, sys.stdin):
        assert app.job(task_id).result(timeout="3m") == 2 * int(number)
