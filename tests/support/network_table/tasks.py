"""One task, declared for an App, for Celery and for Dramatiq.

A sender is a context manager for a function that enqueues the task. That function returns another
one, which reads the result.
"""

import base64
import os
import time
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path

from raftq import App, current
from raftq.client.consuming import cluster_url

FEED_ITEM_BYTES = 50_000


def random_text(size_bytes):
    return base64.b64encode(os.urandom(size_bytes)).decode()[:size_bytes]


def render(name: str, padding: str, result_bytes: int) -> str:
    """Record this run in the working directory, and finish once the file `hold` is absent."""
    with Path("runs").open("a") as runs:
        runs.write(f"{name}\n")
    while Path("hold").exists():
        time.sleep(0.05)
    return random_text(result_bytes)


def render_in_step(name: str, padding: str, result_bytes: int) -> int:
    text = current().step("render", render, name, "", result_bytes)
    current().emit("preview", text[:FEED_ITEM_BYTES])
    return len(text)


def app_tasks(url, queue):
    app = App(url, timeout=cluster_url.ClusterUrl.parse(url).timeout)
    return app, app.task(queue=queue)(render), app.durable(queue=queue)(render_in_step)


def celery_task(url, queue):
    from celery import Celery  # Each worker imports only its own framework.

    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(task_default_queue=queue, task_acks_late=True, task_publish_retry=False)
    return app.task(render, shared=False, lazy=False)


def dramatiq_actor(url, queue):
    import dramatiq
    from dramatiq.results import Results

    from raftq.dramatiq import RaftqBroker, RaftqResultBackend

    broker = RaftqBroker(url)
    broker.add_middleware(Results(backend=RaftqResultBackend(url)))
    return dramatiq.actor(render, broker=broker, queue_name=queue, store_results=True)


@contextmanager
def app_sender(url, queue, *, is_durable=False):
    app, plain, durable = app_tasks(url, queue)
    try:
        yield lambda *arguments: (durable if is_durable else plain).enqueue(*arguments).result
    finally:
        app.close()


@contextmanager
def celery_sender(url, queue):
    task = celery_task(url, queue)
    with task.app:
        yield lambda *arguments: task.delay(*arguments).get


@contextmanager
def dramatiq_sender(url, queue):
    actor = dramatiq_actor(url, queue)
    backend = actor.broker.get_results_backend()
    yield lambda *arguments: partial(actor.send(*arguments).get_result, backend=backend)


@contextmanager
def using_bridges():
    """Import the frameworks, which is not thread-safe, and finally close the bridges' clients."""
    for module in ("celery.app.amqp", "raftq.celery.backend", "raftq.dramatiq"):
        import_module(module)
    before = set(cluster_url._clients)
    try:
        yield
    finally:
        for key in cluster_url._clients.keys() - before:
            cluster_url._clients.pop(key).close()
