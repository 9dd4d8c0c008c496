"""A task that kills its worker dies alone, on every kind of worker."""

import pytest
from tests.support.real_nodes.nodes import wait_until

from raftq.protocol.wire.envelope import call_payload

_COMMON = """
import os, signal, time

def work(number, victim=None):
    time.sleep(0.03 if number else 0.01)
    if number == 0:
        os.kill(victim or os.getpid(), signal.SIGKILL)
"""
_APP = """
import asyncio
from raftq.worker import App
app = App({addresses!r})

@app.task
async def on_loop(number: int) -> None:
    await asyncio.to_thread(work, number)

@app.task
def in_thread(number: int) -> None:
    work(number)

@app.task(execution="process")
def in_process(number: int) -> None:
    work(number, os.getppid())
"""
_DRAMATIQ = """
import dramatiq, logging, threading
from raftq.dramatiq import RaftqBroker
dramatiq.set_broker(RaftqBroker("{url}?lease=1s"))

# Dramatiq runs tasks before it sets the multiprocessing.Event that reports its start. A kill during
# that call leaves the event's lock held, and the main process then waits for it for ever.
booted = threading.Event()

class BootWatcher(logging.Handler):
    def emit(self, record):
        if "ready for action" in record.getMessage():
            booted.set()

logging.getLogger("dramatiq").addHandler(BootWatcher())

def work_after_boot(number):
    booted.wait()
    work(number)

task = dramatiq.actor(work_after_boot)
other = dramatiq.actor(work_after_boot, actor_name="other", queue_name="other")
"""
_CELERY = """
from celery import Celery
app = Celery("shop", broker="{url}?lease=1s")
app.conf.update(task_acks_late=True, task_default_queue="default")
task = app.task(work)
"""
_RAFTQ = "raftq worker shop:app --lease 1s --children 2 --processes"
WORKERS = {
    "async": (_APP, "on_loop.enqueue", f"{_RAFTQ} 1"),
    "thread": (_APP, "in_thread.enqueue", f"{_RAFTQ} 2"),
    "process": (_APP, "in_process.enqueue", f"{_RAFTQ} 1"),
    "dramatiq": (_DRAMATIQ, "(other if n % 2 else task).send", "dramatiq shop -p 1"),
    "celery": (_CELERY, "task.delay", "celery -A shop worker -P threads -c 4 --without-mingle"),
}


@pytest.mark.parametrize("kind", WORKERS)
def test_a_poison_task_dies_alone(project, kind):
    source, enqueue, command = WORKERS[kind]
    addresses = [node.native for node in project.cluster.nodes]
    project.save("shop.py", _COMMON + source.format(url=project.url, addresses=addresses))
    for queue in ("default", "other"):
        project.client.set_queue(queue, crashes_max=3)
    project.run(f"from shop import *\nfor n in range(30): {enqueue}(n)")
    worker = project.start(command)

    def count(state):
        return sum(project.client.queue(each).counts[state] for each in ("default", "other"))

    def is_finished():
        nonlocal worker
        if worker.poll() is not None:  # Dramatiq and Celery rely on a supervisor.
            project.kill(worker)
            worker = project.start(command)
        return count("done") + count("dead") == 30

    wait_until(is_finished, "all tasks to finish", 120, 0.1)
    assert (count("done"), count("dead")) == (29, 1)


def test_a_crash_does_not_use_up_an_attempt_of_a_task_called_by_name(project):
    addresses = [node.native for node in project.cluster.nodes]
    project.save(
        "shop.py",
        f"""
from raftq.worker import App
app = App({addresses!r})

@app.task(name="broken", attempts_max=2, backoff=0)
def broken() -> None:
    raise ValueError
""",
    )
    task = project.client.enqueue("default", call_payload("broken", [], {}))
    project.client.lease("default", worker="dies", lease=0.1)
    project.start("raftq worker shop:app")
    status = project.client.result(task.id, wait=60)
    assert (status.state, status.crashes, status.failures) == ("dead", 1, 2)
