"""Tasks of every kind with a marker in every field.

Import this in a new process, with the cluster in `RAFTQ_ADDRESSES`. `run_all` runs the tasks, and
`print_results` prints what Celery, Dramatiq and Django return for them.
"""

import importlib
import os
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import celery
import django
import dramatiq
from celery.contrib.testing.worker import start_worker
from dramatiq.results import Results
from tests.support.real_nodes.markers import mark
from tests.support.real_nodes.nodes import wait_until

from raftq import App, Client, Secret, current
from raftq.dramatiq import RaftqBroker, RaftqResultBackend
from raftq.protocol.wire.envelope import call_payload

URL = f"raftq://{os.environ['RAFTQ_ADDRESSES']}"
DJANGO_SETTINGS = f"""
INSTALLED_APPS = {["django_tasks"] if django.VERSION < (6,) else []} + ["raftq.django"]
DATABASES = dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:"))
TASKS = dict(default=dict(BACKEND="raftq.django.RaftqBackend", QUEUES=["django"]))
"""
if not Path("marked_settings.py").exists():
    Path("marked_settings.py").write_text(DJANGO_SETTINGS)
    importlib.invalidate_caches()
os.environ["DJANGO_SETTINGS_MODULE"] = "marked_settings"
django.setup()
django_tasks = importlib.import_module("django_tasks" if django.VERSION < (6,) else "django.tasks")
app = App()


@app.task(queue="app", max_attempts=2, backoff=0)
def plain(argument: str, keyword: str = "", key: Secret[str] = "") -> str:
    return mark("result") + mark("largeresult") * 1_000


@app.task(queue="app", max_attempts=2, backoff=0)
def failing(is_final: bool) -> str:
    current().progress(mark("progress"))
    current().logger.warning("%s", mark("log"), extra={"customer": mark("logfield")})
    if is_final or current().attempt == 1:
        raise ValueError(mark("deaderror" if is_final else "error")) from OSError(mark("traceback"))
    return mark("retriedresult")


@app.batch(queue="batch", size=2, wait="1s")
def batch(items: list[str]) -> list[str]:
    return [mark("batchresult") for _ in items]


@app.task(queue="app")
def member(argument: str) -> str:
    return mark("memberresult")


def step(is_failing):
    if is_failing:
        raise KeyError(mark("steperror"))
    return mark("stepvalue")


@app.durable(queue="app")
def durable(argument: str) -> str:
    run = current()
    run.step(mark("stepname"), step, False)
    with suppress(KeyError):
        run.step("failing", step, True)
    run.wait_signal("approved")
    run.join("join", run.spawn("spawn", member.s(mark("childargument"))))
    return mark("durableresult")


@django_tasks.task(queue_name="django")
def in_django(argument):
    return mark("djangoresult")


def new_celery(broker_prefix, backend_prefix):
    made = celery.Celery(broker=f"{URL}/{broker_prefix}", backend=f"{URL}/{backend_prefix}")
    made.conf.update(result_extended=True, task_acks_late=True, worker_enable_remote_control=False)

    @made.task(name="in_celery", shared=False)
    def in_celery(field, argument):
        if field == "celeryerror":
            raise KeyError(mark(field))
        return mark(field)

    return made


def new_dramatiq(prefix, **options):
    broker, backend = (
        RaftqBroker(f"{URL}/{prefix}"),
        RaftqResultBackend(f"{URL}/{prefix}", **options),
    )
    broker.add_middleware(Results(backend=backend))

    @dramatiq.actor(broker=broker, queue_name="dramatiq", store_results=True, max_retries=0)
    def in_dramatiq(field, argument):
        if field == "dramatiqerror":
            raise KeyError(mark(field))
        return mark(field)

    return in_dramatiq, backend


CELERY = {
    new_celery("shop", "shop"): ["celeryresult", "celeryerror"],
    new_celery("", "elsewhere"): ["celeryotherprefix"],
}
DRAMATIQ = {
    new_dramatiq("shop"): ["dramatiqresult", "dramatiqerror"],
    new_dramatiq("", namespace="other"): ["dramatiqnamespace"],
}


def messages(actor, fields):
    return [actor.message(x, mark("dramatiqargument")).copy(message_id=f"id-{x}") for x in fields]


def run_bridges():
    for made, fields in CELERY.items():
        with start_worker(made, perform_ping_check=False, loglevel="CRITICAL"):
            for field in fields:
                arguments, headers = (field, mark("celeryargument")), {"x": mark("celeryheader")}
                sent = made.send_task(
                    "in_celery", arguments, task_id=f"id-{field}", headers=headers
                )
                wait_until(sent.ready, "Celery's result", 60)
    for (actor, _), fields in DRAMATIQ.items():
        worker = dramatiq.Worker(actor.broker, worker_threads=1, worker_timeout=50)
        worker.start()
        for message in messages(actor, fields):
            actor.broker.enqueue(message)
        actor.broker.join("dramatiq")
        worker.stop()


def run_raw(client):
    """These tasks have no worker, so their errors have no tracebacks."""
    keys = {f"{x}_key": mark(f"{x}key") for x in ("unique", "order", "limit", "fair")}
    client.enqueue("raw", mark("rawpayload").encode(), **keys)
    (lease,) = client.lease("raw", worker="w")
    client.fail(lease.token, f"unknown customer {mark('groupname')}", delay=0)
    client.ack(client.lease("raw", worker="w", wait=60)[0].token, mark("rawresult").encode())
    client.enqueue("raw", call_payload("raw", [mark("expired")], {}), delay="1h", expires="1ms")
    client.enqueue("raw", call_payload("raw", [mark("cancelled")], {}), delay="1h")
    client.enqueue("raw", b"x", delay="1h", unique_key=mark("heldkey"), unique_for="1h")
    client.bind("raw", "topic")
    client.publish("topic", call_payload("raw", [mark("published")], {}))
    client.set_schedule("s", "scheduled", call_payload("raw", [mark("scheduled")], {}), every="1s")
    (lease,) = client.lease("scheduled", worker="w", wait=60)
    client.delete_schedule("s")
    client.fail(lease.token, mark("scheduleerror"), is_final=True)


def run_all():
    with ExitStack() as stack, Client() as client:
        for words in (
            ["-m", "raftq", "worker", f"{__name__}:app"],
            ["-m", "django", "raftq_worker", "--include", __name__],
        ):
            worker = subprocess.Popen([sys.executable, *words])
            stack.callback(worker.wait)
            stack.callback(worker.terminate)
        run_raw(client)
        called = plain.options(headers={"x": mark("header")})
        jobs = [called.enqueue(mark("argument"), keyword=mark("keyword"), key=mark("secret"))]
        for field in ("replaced", "debounced"):
            debounced = plain.options(debounce="1s", debounce_key=mark("debouncekey"))
            jobs.append(debounced.enqueue(mark(field)))
        jobs += [batch.enqueue(mark("batchitem")), failing.enqueue(False)]
        jobs.append(member.options(depends_on=jobs[0].id).enqueue(mark("member")))
        jobs.append(durable.enqueue(mark("durableargument")))
        jobs[-1].signal("approved", mark("signalvalue"))
        dead = failing.enqueue(True)
        member.options(depends_on=dead.id).enqueue(mark("descendant"))
        django_id = in_django.enqueue(mark("djangoargument")).id
        Path("django-id").write_text(django_id)
        run_bridges()
        for job in jobs:
            job.result(60)
        wait_until(lambda: client.task(dead.id).state == "dead", "the dead task", 60)
        wait_until(lambda: client.queue("django").counts["done"], "Django's task", 60)


def print_results():
    for made, fields in CELERY.items():
        print([made.backend.get_task_meta(f"id-{field}") for field in fields])
    for (actor, backend), fields in DRAMATIQ.items():
        for message in messages(actor, fields):
            try:
                print(backend.get_result(message))
            except dramatiq.results.ResultError as error:
                print(getattr(error, "orig_exc_msg", ""))
    with suppress(django_tasks.exceptions.TaskResultDoesNotExist):
        found = django_tasks.default_task_backend.get_result(Path("django-id").read_text())
        print(found.args, found.return_value)
