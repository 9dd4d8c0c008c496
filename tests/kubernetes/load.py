"""The application that runs in the pods: a task, a producer, and checks from the inside."""

import hashlib
import json
import os
import socket
import ssl
import sys
import time
from pathlib import Path
from urllib.request import Request, urlopen
from uuid import uuid4

from raftq import App, TaskFailed, UnknownTask

STOP_FILE = "/tmp/stop"
_MAX_TASKS = 20_000
_PAUSE_SECONDS = 0.05
_RUN_SECONDS = 0.1
_TIMEOUT = "5m"

app = App(spread=["load"], timeout=_TIMEOUT)


@app.task(queue="load", result_ttl="1d", max_attempts=20)
def digest(text: str) -> str:
    time.sleep(_RUN_SECONDS)
    return hashlib.sha256(text.encode()).hexdigest()


if schedule := os.environ.get("SCHEDULE"):

    @app.schedule(every=schedule, name="tick", overlap="skip")
    @app.task(queue="ticks")
    def tick() -> None: ...

    @app.task(queue="orders", on="orders.created")
    def thank() -> None: ...


def produce():
    """Enqueue tasks until STOP_FILE exists, and print each one that the cluster acknowledges."""
    for number in range(_MAX_TASKS):
        if Path(STOP_FILE).exists():
            return
        text, start = uuid4().hex, time.monotonic()
        # With the delay, each fault meets scheduled tasks as well as running and finished ones.
        job = digest.options(delay="3s" if number % 2 else "0s").enqueue(text)
        record = {"id": str(job.id), "text": text, "seconds": round(time.monotonic() - start, 3)}
        print(json.dumps(record), flush=True)
        time.sleep(_PAUSE_SECONDS)
    sys.exit(f"the load was not stopped after {_MAX_TASKS} tasks")


def print_results():
    """Print the result or the error of each id in the standard input."""
    results = {}
    for task_id in json.load(sys.stdin):
        try:
            results[task_id] = app.job(task_id).result(timeout=_TIMEOUT)
        except (TaskFailed, UnknownTask) as error:
            results[task_id] = repr(error)
    print(json.dumps(results))


def print_page(url):
    context = ssl.create_default_context(cafile=os.environ["RAFTQ_TLS_CA"])
    headers = {"Authorization": f"Bearer {Path(os.environ['RAFTQ_TOKEN_FILE']).read_text()}"}
    with urlopen(Request(url, headers=headers), timeout=60, context=context) as response:
        print(response.read().decode())


def print_certificate_names(host, address):
    """Print the names in the certificate that a node presents to new connections."""
    context = ssl.create_default_context(cafile=os.environ["RAFTQ_TLS_CA"])
    with (
        socket.create_connection((address, 7611), timeout=60) as plain,
        context.wrap_socket(plain, server_hostname=host) as connection,
    ):
        print(*(name for _, name in connection.getpeercert()["subjectAltName"]))
