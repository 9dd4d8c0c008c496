"""A worker keeps its leases while a task blocks it, and loses them when it is killed or stopped."""

import os
import signal

import pytest
from tests.support.real_nodes.clusters import wait_until

BLOCK = """
import ctypes, os

def block(name):
    '''Hold the GIL until the test writes to the pipe `name`. `system` does not use Python.'''
    ctypes.PyDLL(None).system(f"echo {name} >> started; cat {name}".encode())
"""
CELERY = """
from celery import Celery
app = Celery("shop", broker="URL?lease=3s")
app.conf.task_acks_late = True
send = app.task(block).delay
"""
DRAMATIQ = """
import dramatiq
from raftq.dramatiq import RaftqBroker
dramatiq.set_broker(RaftqBroker(url="URL?lease=3s"))
send = dramatiq.actor(block, queue_name="celery").send
"""
APP = """
from raftq import App
app = App("URL")

@app.task(queue="celery")
def work(name: str) -> None:
    block(name)

send = work.enqueue
"""
WORKERS = {
    "gevent": (CELERY, "celery -A shop worker -P gevent -c 1 --without-mingle --without-gossip"),
    "dramatiq": (DRAMATIQ, "dramatiq shop -p 1 -t 1"),
    "raftq": (APP, "raftq worker shop:app --processes 1 --lease 3s"),
}
CONSUMER = """
import threading
from raftq.client import Client
from raftq.client.consuming.consumer import Consumer

woken = threading.Event()
consumer = Consumer(Client("URL"), woken.set, "3s")
consumer.follow(["celery"], 2)

def take():
    while not (task := consumer.take()):
        woken.wait(0.05)
    return task
"""


def start(project, code, command):
    project.save("shop.py", BLOCK + code.replace("URL", project.url))
    os.mkfifo(project.directory / "gate")
    return project.start(command)


def wait_until_blocked(project):
    wait_until(lambda: project.lines("started"), 60)


def unblock(project):
    (project.directory / "gate").write_text("")


def outlast_a_lease(project):
    """Wait until a lease that is longer than the worker's has expired, by the cluster's clock."""
    task = project.client.enqueue("clock", b"")
    project.client.lease("clock", worker="clock", lease="4s")
    wait_until(lambda: project.client.task(task.id).crashes, 60)


@pytest.mark.parametrize("kind", WORKERS)
@pytest.mark.parametrize("nodes", [3])
def test_task_that_holds_the_gil_for_longer_than_its_lease_runs_once(project, kind):
    start(project, *WORKERS[kind])
    project.run("from shop import send; send('gate')")
    wait_until_blocked(project)
    project.cluster.wait_leader().kill()
    outlast_a_lease(project)
    unblock(project)
    (task,) = project.client.tasks(queue="celery")
    status = project.client.result(task.id, wait=30)
    assert (status.state, status.crashes, project.lines("started")) == ("done", 0, ["gate"])


def test_early_ack_is_recorded_while_the_task_holds_the_gil(project):
    task = project.client.enqueue("celery", b"")
    start(project, CONSUMER + "consumer.ack(take().token); block('gate')", "shop")
    wait_until_blocked(project)
    assert project.client.result(task.id, wait=30).state == "done"
    unblock(project)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=lambda each: each.name)
def test_worker_that_is_killed_or_stopped_loses_its_lease(project, number):
    task = project.client.enqueue("celery", b"")
    worker = start(project, CONSUMER + "take(); block('gate')", "shop")
    wait_until_blocked(project)
    worker.send_signal(number)  # The keeper and the task's subprocess are still running.
    wait_until(lambda: project.client.task(task.id).crashes, 30)
    project.kill(worker)


def test_worker_that_executes_another_program_loses_its_lease(project):
    task = project.client.enqueue("celery", b"")
    start(
        project, CONSUMER.replace("3s", "1s") + "take(); os.execlp('sleep', 'sleep', '600')", "shop"
    )
    wait_until(lambda: project.client.task(task.id).crashes, 60)


def test_lease_that_expired_before_a_blocked_worker_received_it_is_not_delivered(project):
    project.client.enqueue("celery", b"first")
    program = """
take()
import time; time.sleep(0.5)  # The consumer starts a long poll for its second slot.
block('gate')
open('taken', 'w').write(take().payload.decode() + '\\n')
"""
    start(project, CONSUMER + program, "shop")
    wait_until_blocked(project)
    stale = project.client.enqueue("celery", b"stale")
    (lease,) = project.client.lease("celery", worker="other", wait=30)
    project.client.ack(lease.token)
    assert lease.task_id == stale.id
    unblock(project)
    project.client.enqueue("celery", b"fresh")
    wait_until(lambda: project.lines("taken"), 30)
    assert project.lines("taken") == ["fresh"]


def test_consumer_that_stays_blocked_loses_its_lease_in_the_end(project):
    task = project.client.enqueue("celery", b"")
    limit = "from raftq.client.consuming.keeper import handle; handle.BLOCKED_SECONDS_MAX = 0\n"
    start(project, limit + CONSUMER.replace("3s", "1s") + "take(); block('gate')", "shop")
    wait_until_blocked(project)
    wait_until(lambda: project.client.task(task.id).crashes, 60)
    unblock(project)


def test_blocked_dramatiq_process_loses_its_lease_after_its_main_process_was_killed(project):
    code, command = WORKERS["dramatiq"]
    limit = "from raftq.client.consuming.keeper import handle; handle.SILENT_SECONDS = 0\n"
    main = start(project, limit + code.replace("3s", "1s"), command)
    project.run("from shop import send; send('gate')")
    wait_until_blocked(project)
    (task,) = project.client.tasks(queue="celery")
    main.kill()
    wait_until(lambda: project.client.task(task.id).crashes, 60)
    project.kill(main)
