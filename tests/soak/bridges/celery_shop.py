"""The part of the shop that uses Celery."""

from celery import Celery, signals
from tests.soak import short_limits
from tests.soak.releasing import keep_releasing_memory

app = Celery("shop", broker="raftq://", backend="raftq://")
app.conf.update(task_acks_late=True, result_expires=180, result_backend_always_retry=True)
signals.worker_ready.connect(keep_releasing_memory)


@signals.worker_init.connect
def shorten_limits(**_signal):
    short_limits.shorten(short_limits.CLIENT_LIMITS | short_limits.CELERY_LIMITS)


@app.task
def triple(number):
    return 3 * number


@app.task
def total(numbers):
    return sum(numbers)
