"""The same two tasks in each framework. Workers import this, and running it measures a round.

The part is the kind of task. With `Kind.OPTIONS`, every framework allows five attempts of 30
seconds. With `Kind.RESULT_TTL`, raftq keeps results for a minute, and the others have no options.
"""

import os
import sys
from itertools import batched
from pathlib import Path

from tests.peers.backlogs import Backlog
from tests.peers.measuring import DRAIN, ONE_CALLER, Kind, Setup, Tally, time_calls
from tests.peers.processes import process
from tests.peers.slices import report, slices

SETUP = Setup.from_environment()
KIND, BROKER, RESULTS = SETUP.kind, SETUP.address, SETUP.results
MODULE, HAS_LIMITS = "tests.peers.frameworks", SETUP.part == Kind.OPTIONS
USUAL_RATES = {"raftq": 10_000, "Dramatiq": 2_000, "Celery": 600}
POLL_SECONDS = 1 if KIND == "Dramatiq" and BROKER.startswith("redis") else 0
BACKLOG = Backlog(Path(SETUP.directory), SETUP.scaled(USUAL_RATES[KIND]), POLL_SECONDS)
DRAIN_EVERY = 1 if KIND == "raftq" else 3
"""Peers differ from raftq by far more than its versions do, so they need fewer of the slices."""


def argument() -> str:
    return os.urandom(128).hex()


def measure_length(number: int, data: str) -> int:
    BACKLOG.record(number)
    return len(data)


def discard_length(number: int, data: str) -> None:
    """Without a result backend, Dramatiq logs a warning for each task that returns a value."""
    measure_length(number, data)


def double(number: int) -> int:
    return 2 * number


if KIND == "raftq":
    from raftq import App

    app = App(BROKER)
    options = {"max_attempts": 5, "timeout": "30s"} if HAS_LIMITS else {"result_ttl": "1m"}
    length = app.task(name="length", **options)(measure_length)
    double = app.task(name="double", **options)(double)
    WORKER = ["raftq", "worker", MODULE, "--processes", 2]

    def fill(numbers):
        for batch in batched(numbers, 1_000, strict=False):
            app.enqueue_many([length.draft(number, argument()) for number in batch])

    def ask(number):
        return double.enqueue(number).result(timeout=30)

elif KIND == "Celery":
    from celery import Celery

    app = Celery(broker=BROKER, backend=RESULTS)
    limits = {"autoretry_for": (Exception,), "max_retries": 4, "time_limit": 30}
    options = limits if HAS_LIMITS else {}
    length = app.task(name="length", **options)(measure_length)
    double = app.task(name="double", **options)(double)
    WORKER = ["celery", "-A", MODULE, "worker", "--concurrency", 2]

    def fill(numbers):
        for number in numbers:
            length.delay(number, argument())

    def ask(number):
        return double.delay(number).get(timeout=30)

else:
    import dramatiq
    from dramatiq.brokers.rabbitmq import RabbitmqBroker
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = (RedisBroker if BROKER.startswith("redis") else RabbitmqBroker)(url=BROKER)
    options = {"max_retries": 4, "time_limit": 30_000} if HAS_LIMITS else {}
    if RESULTS:
        broker.add_middleware(Results(backend=RedisBackend(url=RESULTS), store_results=True))
    dramatiq.set_broker(broker)
    length = dramatiq.actor(measure_length if RESULTS else discard_length, **options)
    double = dramatiq.actor(double, **options)
    WORKER = ["dramatiq", MODULE, "--processes", 2]

    def fill(numbers):
        for number in numbers:
            length.send(number, argument())

    def ask(number):
        return double.send(number).get_result(block=True, timeout=30_000)


def round_trip():
    assert ask(21) == 42


def measure():
    tally = Tally()
    with process(BACKLOG.directory, sys.executable, "-m", *WORKER) as worker:
        BACKLOG.drain(worker.pid, fill)  # This waits for the worker to start, and warms it up.
        for number in slices(SETUP.slices):
            if number % DRAIN_EVERY == 0:
                tally.add(DRAIN, *BACKLOG.drain(worker.pid, fill))
        if HAS_LIMITS and (KIND == "raftq" or RESULTS):
            for _ in slices(SETUP.slices):
                durations = time_calls(round_trip, SETUP.seconds)
                tally.add(ONE_CALLER, len(durations), sum(durations))
    return tally.rows()


if __name__ == "__main__":
    report(measure())
