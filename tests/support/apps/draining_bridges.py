"""A Celery task and a Dramatiq actor with results of 300 bytes, for `RAFTQ_ADDRESSES`."""

import dramatiq
from celery import Celery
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
