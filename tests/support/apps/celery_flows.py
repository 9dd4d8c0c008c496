"""A Celery app with every kind of continuation. Each flow ends by noting its name in a file.

A test saves it as `flows.py`, after a line that defines `SETTINGS`.
"""

import os
import signal
import time
from pathlib import Path

from celery import Celery, chord, group
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

app = Celery("flows")
app.conf.update(
    task_queues=[Queue("celery"), Queue("routed", Exchange("shop", "topic"), "orders.#")],
    # Without Celery's own retries, the first error of a publish is final.
    task_publish_retry=False,
    broker_connection_timeout=0.1,
    result_chord_retry_interval=0.1,
)
app.conf.update(globals().get("SETTINGS", {}))


def write(file_name, line):
    with Path(file_name).open("a") as file:
        file.write(f"{line}\n")


def pass_gate():
    write("started", os.getpid())
    while Path("closed").exists():
        time.sleep(0.02)


@app.task
def note(name):
    write("notes", name)


@app.task
def echo(value=None):
    return value


@app.task
def first(value=None):
    pass_gate()
    return value


@app.task
def failing():
    pass_gate()
    raise ValueError


@app.task
def note_failure(_task_id):
    note("errback with the id")


@app.task(bind=True)
def retrying(self, name):
    if not self.request.retries:
        pass_gate()
        raise self.retry(countdown=0)
    note(name)


@app.task(bind=True, autoretry_for=[ValueError], default_retry_delay=0)
def automatic(self, name):
    if not self.request.retries:
        failing.run()
    note(name)


@app.task(bind=True)
def replaced(self, replacement):
    pass_gate()
    return self.replace(app.signature(replacement))


@app.task(time_limit=0.5)
def hanging():
    time.sleep(60)


@app.task
def crashing():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def delaying(name):
    """Send a new task that has the name of this task's callback."""
    pass_gate()
    try:
        note.delay("sent by a task's own code")
    except OperationalError:
        note(name)


def pair():
    return group(echo.si(), echo.si())


FLOWS = {
    "retry": retrying.s,
    "autoretry": automatic.s,
    "chain": lambda name: first.s(name) | echo.s() | note.s(),
    "callback": lambda name: first.s(name).set(link=note.s()),
    "errback": lambda name: failing.s().on_error(note.si(name)),
    "chord": lambda name: chord([first.s(), echo.s()], note.si(name)),
    "chord in a chain": lambda name: first.s() | pair() | note.si(name),
    "replace": lambda name: replaced.s(note.si(name)),
    "replace by a chord": lambda name: replaced.s(pair()) | note.si(name),
    "routed link": lambda name: (
        first.s(name) | note.s().set(queue="routed", routing_key="orders.1")
    ),
    "delay fails": lambda name: delaying.s(name).set(link=note.si("callback after a delay")),
}
MORE_FLOWS = {
    "callbacks": lambda name: first.s().set(link=[echo.s(), group(echo.s(), note.si(name))]),
    "chain as a callback": lambda name: first.s(name).set(link=echo.s() | note.s()),
    "chunks": lambda name: first.s().set(link=note.chunks([[name]], 1)),
    "errback with the id": lambda _: failing.s().on_error(note_failure.s()),
    "errback of a chord": lambda name: chord([failing.s()], echo.s().on_error(note.si(name))),
    "group in a chain": lambda name: first.s() | group(echo.s(), note.si(name)),
    "nested chords": lambda name: chord([first.s() | pair(), pair() | echo.s()], note.si(name)),
    "replace by a chain": lambda name: replaced.s(echo.s(name) | note.s()),
    "expired member": lambda name: chord(
        [echo.s().set(expires=0.001)], echo.s().on_error(note.si(name))
    ),
}
PREFORK_FLOWS = {
    "errback of a time limit": lambda name: hanging.s().on_error(note.si(name)),
    "errback of a lost process": lambda name: crashing.s().on_error(note.si(name)),
}


def send(names):
    for name in names:
        (FLOWS | MORE_FLOWS | PREFORK_FLOWS)[name](name).delay()
