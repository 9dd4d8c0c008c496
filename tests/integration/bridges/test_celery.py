"""What Celery's own tests (`make test-celery`) omit: node and worker crashes, and our manual."""

import time

import pytest
from tests.support.real_nodes.clusters import wait_until

MORE = """
import os, time
app.conf.broker_url = URL + "?lease=3s"
app.conf.beat_schedule = {"often": {"task": "shop.note", "schedule": 0.5, "args": ["beat"]}}

@app.task
def note(text, seconds=0):
    with open("notes", "a") as file:
        file.write(f"{text}\\n")
    time.sleep(seconds)
    return text

@app.task
def outlast_cluster():
    note("during")
    while not os.path.exists("down"):
        time.sleep(0.05)
    open("returned", "w").close()
    return "during"

@app.task
def huge():
    return "x" * 9_000_000
"""
APP_ON_THE_SAME_QUEUE = """
from raftq import App

app = App("raftq://127.0.0.1:7601,127.0.0.1:7602,127.0.0.1:7603")

@app.task(queue="celery")
def discount(amount: int) -> int:
    return amount - 1
"""


@pytest.mark.usefixtures("installed_python")
@pytest.mark.parametrize("nodes", [3])
def test_manual_page_works_across_a_leader_failure(project):
    (celery,), programs = project.save_page("celery")
    project.save("moved.py", APP_ON_THE_SAME_QUEUE)
    project.save("shop.py", MORE)
    project.start(f"{celery} -c 2")
    other = project.start("raftq worker moved:app")
    for program in programs:
        project.run(program)
    project.run("""
import raftq, shop, moved
print("installed" in raftq.__file__)  # True
print(len(shop.app.control.ping(timeout=60, limit=1)))  # 1
both = [(shop.price.delay(n), moved.discount.enqueue(n)) for n in range(20)]
print(sum(one.get(timeout=60) + other.result(60) for one, other in both))  # 740
""")
    other.terminate()
    project.run(f"""
from celery import chord
from shop import *
result = chord([note.s(n, 0.02) for n in range(100)], total.s()).delay()
{project.kill_leader}
print(price.delay(1).get(timeout=60), result.get(timeout=60))  # 3 4950
print(len(app.control.ping(timeout=60, limit=1)))  # 1
print(type(huge.delay().get(timeout=30, propagate=False)).__name__)  # EncodeError
""")
    assert sorted(map(int, project.lines("notes"))) == list(range(100))
    assert not [each for each in project.client.queues() if "reply" in each.queue]


def test_wheel_installs_both_startup_files(installed_python):
    files = installed_python.parents[1].glob("lib/*/site-packages/raftq-kombu.*")
    assert {file.name for file in files} == {"raftq-kombu.pth", "raftq-kombu.start"}


def test_only_a_dead_worker_loses_its_leases(project):
    project.save_page("celery")
    project.save("shop.py", MORE)
    first = project.start("celery -A shop worker -P solo --without-mingle")
    project.run("""
from shop import *
note.apply_async(["tomorrow"], countdown=86_400)
note.apply_async(["eta"], countdown=9)
note.apply_async(["long", 100])
""")
    wait_until(lambda: "long" in project.lines("notes"))
    project.start("celery -A shop worker -c 2 -n second -B -E --without-mingle")
    wait_until(lambda: project.lines("notes").count("beat") >= 8)  # Longer than a lease.
    assert project.lines("notes").count("long") == 1
    project.kill(first)
    wait_until(
        lambda: (
            sorted(set(notes := project.lines("notes"))) == ["beat", "eta", "long"]
            and notes.count("long") == 2
        )
    )
    project.run("""
from shop import *
def seen(event):
    receiver.should_stop = True
    results.add(event["result"])
results = set()
with app.connection() as connection:
    receiver = app.events.Receiver(connection, {"task-succeeded": seen})
    receiver.capture(timeout=30)
print(results)  # {"'beat'"}
""")
    assert project.lines("notes").count("eta") == 1
    assert [each.name for each in project.client.tasks(states="scheduled")] == ["shop.note"]
    project.kill(project.started[-1])


def test_chords_priorities_prefixes_and_foreign_payloads(project):
    project.save_page("celery")
    project.client.enqueue("junk", b"\xff")
    project.run("""
from celery.app.task import Context
from kombu import Connection
from raftq.client import Client, NoLeader
from unittest.mock import DEFAULT, Mock
from shop import *

with Connection(URL) as connection:
    sent = connection.SimpleQueue("celery")
    def end(name, index):
        member = Context(id=name, group="g", group_index=index, chord=total.s())
        app.backend.on_chord_part_return(member, "SUCCESS", name)
        return sent.qsize()
    app.backend.expires = 0.001  # A chord outlives results, and an outage behind its body.
    app.backend.set_chord_size("g", 2)
    Client.delete_values = Mock(wraps=app.backend.cluster.client.delete_values)
    Client.delete_values.side_effect = [NoLeader("down"), DEFAULT]
    print(end("b", 1), end("b", 1), end("a", 0), end("a", 0), end("b", 1))  # 0 0 1 1 1
    print(sent.get_nowait().payload[0])  # [['a', 'b']]
    print(connection.default_channel.basic_get("junk"))  # None

def order(url, **options):
    with Connection(url, transport_options=options) as connection:
        queue = connection.SimpleQueue("celery")
        for priority in (3, 9, 0):
            queue.put(priority, priority=priority)
        return [queue.get_nowait().payload for _ in range(queue.qsize())]
print(order(URL + "/1"), order(URL + "/2", first_priority=0))  # [9, 3, 0] [0, 3, 9]

secret = URL.replace("//", "//:hush@")
other = Celery(broker=secret, backend=secret)
print("hush" in other.connection().as_uri() + other.backend.as_uri() + other.bugreport())  # False
info = other.connection().clone().info()
print(info.pop("password"), "hush" in str(info))  # hush False
""")
    assert project.client.queue("junk").counts["dead"] == 1
    assert project.client.queue("1.celery").counts["ready"] == 3  # Requeued on close.


def test_gevent_worker_survives_a_full_cluster_restart(project):
    project.save_page("celery")
    project.save("shop.py", MORE)  # Two URLs, so two clients.
    project.start("celery -A shop worker -P gevent -c 20 --without-mingle")
    project.run("""
from gevent import monkey; monkey.patch_all()
import asyncio
from shop import *
print(price.delay(2).get(timeout=30), asyncio._get_running_loop())  # 6 None
outlast_cluster.apply_async(task_id="x")
""")
    wait_until(lambda: project.lines("notes"))
    project.cluster.kill_all()
    (project.directory / "down").touch()
    wait_until((project.directory / "returned").exists)
    time.sleep(4)  # The outage outlasts the lease and the backend's connect timeout.
    project.cluster.start()
    project.run("""
from shop import *
print(app.AsyncResult("x").get(timeout=30), price.delay(1).get(timeout=30))  # during 3
""")
    assert project.lines("notes") == ["during"]
