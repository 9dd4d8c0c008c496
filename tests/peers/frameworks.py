"""The same two tasks in each framework. Workers import this, and running it measures a round.

The part is the kind of task. With `Kind.OPTIONS`, every framework allows five attempts of 30
seconds. With `Kind.RESULT_TTL`, raftq keeps results for a minute, and the others have no options.
"""

import json
import os
import sys
from pathlib import Path

from tests.peers.measuring import DRAIN, ONE_CALLER, Kind, Progress, Setup, time_calls
from tests.peers.processes import process

SETUP = Setup.from_environment()
KIND, BROKER, RESULTS = SETUP.kind, SETUP.address, SETUP.results
MODULE, PROGRESS = "tests.peers.frameworks", Progress(Path(SETUP.directory), every=100)
HAS_LIMITS = SETUP.part == Kind.OPTIONS


def scaled(thousands: int) -> int:
    return 1_000 * max(round(thousands * SETUP.seconds), 1)


def argument() -> str:
    return os.urandom(128).hex()


def measure_length(number: int, data: str) -> int:
    PROGRESS.record(number)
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
    WORKER, BACKLOG = ["raftq", "worker", MODULE, "--processes", 2], scaled(40)

    def fill():
        for begin in range(0, BACKLOG, 1_000):
            numbers = range(begin, begin + 1_000)
            app.enqueue_many([length.draft(number, argument()) for number in numbers])

    def ask(number):
        return double.enqueue(number).result(timeout=30)

elif KIND == "Celery":
    from celery import Celery

    app = Celery(broker=BROKER, backend=RESULTS)
    limits = {"autoretry_for": (Exception,), "max_retries": 4, "time_limit": 30}
    options = limits if HAS_LIMITS else {}
    length = app.task(name="length", **options)(measure_length)
    double = app.task(name="double", **options)(double)
    WORKER, BACKLOG = ["celery", "-A", MODULE, "worker", "--concurrency", 2], scaled(3)

    def fill():
        for number in range(BACKLOG):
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
    WORKER, BACKLOG = ["dramatiq", MODULE, "--processes", 2], scaled(10)

    def fill():
        for number in range(BACKLOG):
            length.send(number, argument())

    def ask(number):
        return double.send(number).get_result(block=True, timeout=30_000)


def round_trip():
    assert ask(21) == 42


def measure():
    PROGRESS.reset()
    fill()
    with process(PROGRESS.directory, sys.executable, "-m", *WORKER):
        figures = {DRAIN: PROGRESS.wait_for_rate(BACKLOG)}
        if HAS_LIMITS and (KIND == "raftq" or RESULTS):
            durations = time_calls(round_trip, SETUP.seconds)
            figures[ONE_CALLER] = len(durations) / sum(durations)
    return figures


if __name__ == "__main__":
    print(json.dumps(measure()))
