"""Celery tasks and a Dramatiq actor with results, for `RAFTQ_ADDRESSES`."""

from concurrent.futures import ThreadPoolExecutor

import dramatiq
from celery import Celery, chord
from dramatiq.results import Results

from raftq.dramatiq import RaftqBroker, RaftqResultBackend

RESULT = "r" * 300
app = Celery(broker="raftq://", backend="raftq://")
app.conf.update(task_default_queue="q", worker_prefetch_multiplier=32)
broker = RaftqBroker()
broker.add_middleware(Results(backend=RaftqResultBackend()))


@app.task
def celery_task():
    return RESULT


@dramatiq.actor(broker=broker, queue_name="q", store_results=True)
def dramatiq_actor():
    return RESULT


@app.task
def render(number):
    return str(number).rjust(10_000)


@app.task
def check_pages(pages):
    assert list(map(int, pages)) == list(range(1_000))


def send_chords():
    """Interleave three chords of 1,002 tasks. The last runs only if the body got every result."""

    def send(_):
        (chord(map(render.s, range(1_000)), check_pages.s()) | celery_task.si()).delay()

    with ThreadPoolExecutor(3) as producers:
        list(producers.map(send, range(3)))
