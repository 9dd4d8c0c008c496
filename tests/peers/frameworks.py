"""The same two tasks in each framework. Workers import this, and running it measures a round.

The part, `text` or `bytes`, is the type of the 256-byte argument of the backlog's tasks. Every
framework keeps their results.
"""

import json
import os
import sys
from pathlib import Path

from tests.peers.measuring import Progress, Setup, time_calls
from tests.peers.processes import process

SETUP = Setup.from_environment()
KIND, BROKER, RESULTS = SETUP.kind, SETUP.address, SETUP.results
MODULE, PROGRESS = "tests.peers.frameworks", Progress(Path(SETUP.directory), every=100)
IS_TEXT = SETUP.part == "text"


def scaled(thousands: int) -> int:
    return 1_000 * max(round(thousands * SETUP.seconds), 1)


def argument() -> str | bytes:
    return os.urandom(128).hex() if IS_TEXT else os.urandom(256)


def measure_length(number: int, data: str if IS_TEXT else bytes) -> int:
    PROGRESS.record(number)
    return len(data)


def double(number: int) -> int:
    return 2 * number


if KIND == "raftq":
    from raftq import App

    app = App(BROKER)
    length, double = app.task(name="length")(measure_length), app.task(name="double")(double)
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
    length = app.task(name="length")(measure_length)
    double = app.task(name="double")(double)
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

    if not IS_TEXT:
        dramatiq.set_encoder(dramatiq.PickleEncoder())  # Its default, JSON, has no bytes.
    broker = (RedisBroker if BROKER.startswith("redis") else RabbitmqBroker)(url=BROKER)
    broker.add_middleware(Results(backend=RedisBackend(url=RESULTS)))
    dramatiq.set_broker(broker)
    length = dramatiq.actor(measure_length, store_results=True)
    double = dramatiq.actor(double, store_results=True)
    WORKER, BACKLOG = ["dramatiq", MODULE, "--processes", 2], scaled(6)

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
        figures = {f"backlog drained, {SETUP.part} /s": PROGRESS.wait_for_rate(BACKLOG)}
        if IS_TEXT:
            durations = time_calls(round_trip, SETUP.seconds)
            figures["one caller: enqueue, run, result /s"] = len(durations) / sum(durations)
    return figures


if __name__ == "__main__":
    print(json.dumps(measure()))
