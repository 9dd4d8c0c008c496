"""The same two tasks in each framework. Workers import this, and running it measures a round."""

import json
import sys
from pathlib import Path

from tests.peers.measuring import Progress, Setup, time_calls
from tests.peers.processes import process

SETUP = Setup.from_environment()
KIND, BROKER, RESULTS = SETUP.kind, SETUP.address, SETUP.results
MODULE, PROGRESS = "tests.peers.frameworks", Progress(Path(SETUP.directory), every=100)


def scaled(thousands: int) -> int:
    return 1_000 * max(round(thousands * SETUP.seconds), 1)


def small(number: int) -> None:
    PROGRESS.record(number)


def double(number: int) -> int:
    return 2 * number


if KIND == "raftq":
    from raftq import App

    app = App(BROKER)
    small, double = app.task(name="small")(small), app.task(name="double")(double)
    WORKER, BACKLOG = ["raftq", "worker", MODULE, "--processes", 2], scaled(40)

    def fill():
        for begin in range(0, BACKLOG, 1_000):
            app.enqueue_many([small.draft(number) for number in range(begin, begin + 1_000)])

    def ask(number):
        return double.enqueue(number).result(timeout=30)

elif KIND == "Celery":
    from celery import Celery

    app = Celery(broker=BROKER, backend=RESULTS)
    small = app.task(name="small", ignore_result=True)(small)
    double = app.task(name="double")(double)
    WORKER, BACKLOG = ["celery", "-A", MODULE, "worker", "--concurrency", 2], scaled(3)

    def fill():
        for number in range(BACKLOG):
            small.delay(number)

    def ask(number):
        return double.delay(number).get(timeout=30)

else:
    import dramatiq
    from dramatiq.brokers.rabbitmq import RabbitmqBroker
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = (RedisBroker if BROKER.startswith("redis") else RabbitmqBroker)(url=BROKER)
    broker.add_middleware(Results(backend=RedisBackend(url=RESULTS)))
    dramatiq.set_broker(broker)
    small, double = dramatiq.actor(small), dramatiq.actor(double, store_results=True)
    WORKER, BACKLOG = ["dramatiq", MODULE, "--processes", 2], scaled(6)

    def fill():
        for number in range(BACKLOG):
            small.send(number)

    def ask(number):
        return double.send(number).get_result(block=True, timeout=30_000)


def round_trip():
    assert ask(21) == 42


def measure():
    PROGRESS.reset()
    fill()
    with process(PROGRESS.directory, sys.executable, "-m", *WORKER):
        drained = PROGRESS.wait_for_rate(BACKLOG)
        durations = time_calls(round_trip, SETUP.seconds)
    return {
        "backlog of small tasks, drained /s": drained,
        "one caller: enqueue, run, result /s": len(durations) / sum(durations),
    }


if __name__ == "__main__":
    print(json.dumps(measure()))
