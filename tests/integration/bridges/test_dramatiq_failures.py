"""Dramatiq when the cluster rejects a step, an operator moves messages, or the process forks."""

import logging
import sys
import uuid

import dramatiq
import pytest
from dramatiq.middleware import Callbacks, Pipelines, Retries
from dramatiq.results import ResultFailure, Results
from tests.support.fork_server import Program

from raftq.dramatiq import RaftqBroker, RaftqResultBackend
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits

WAIT_MS = 60_000


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield f"raftq://{cluster.nodes[0].native}"


@pytest.fixture
def broker(address):
    url = f"{address}/{uuid.uuid4().hex}"
    results = Results(backend=RaftqResultBackend(url), store_results=True)
    made = RaftqBroker(url, middleware=[Callbacks(), Pipelines(), Retries(), results])
    yield made
    made.url.client.close()


def work_off(broker, queue="default"):
    """Run a worker until the queue is empty, and return the queue's tasks."""
    worker = dramatiq.Worker(broker, queues={queue}, worker_threads=2, worker_timeout=50)
    worker.start()
    try:
        broker.join(queue, interval=20, timeout=WAIT_MS)
        assert all(thread.is_alive() for thread in worker.workers)
    finally:
        worker.stop()
    return list(broker.url.client.tasks(queue=broker.url.name(queue)))


def result_of(broker, message):
    return broker.get_results_backend().get_result(message, block=True, timeout=WAIT_MS)


@pytest.mark.parametrize("link", ["pipeline", "callback"])
@pytest.mark.parametrize(
    ("make", "error"),
    [(lambda: "x" * (limits.PAYLOAD_BYTES_MAX + 1), "PayloadTooLarge"), (object, "TypeError")],
)
def test_a_message_whose_next_step_is_rejected_is_dead(broker, link, make, error):
    first = dramatiq.actor(lambda: make(), actor_name="first", broker=broker)
    second = dramatiq.actor(lambda *_: None, actor_name="second", broker=broker)
    if link == "pipeline":
        message = dramatiq.pipeline([first.message(), second.message()], broker=broker).messages[0]
    else:
        message = first.message_with_options(on_success="second")
    broker.enqueue(message)
    (task,) = work_off(broker)
    assert task.state == "dead" and error in task.errors[0]
    with pytest.raises(ResultFailure, match=error):
        result_of(broker, message)


@pytest.mark.parametrize("is_raised", [False, True])
def test_a_result_that_is_too_large_reaches_the_caller_as_an_error(broker, is_raised, caplog):
    caplog.set_level(logging.CRITICAL, "dramatiq")

    @dramatiq.actor(broker=broker, throws=ValueError)
    def export():
        text = "x" * (limits.VALUE_BYTES_MAX + 1)
        if is_raised:
            raise ValueError(text)
        return text

    message = export.send()
    (task,) = work_off(broker)
    assert task.state == ("dead" if is_raised else "done")
    with pytest.raises(ResultFailure, match="PayloadTooLarge"):
        result_of(broker, message)


def test_moved_messages_are_retried_in_their_new_queue_and_keep_their_results(broker):
    runs = []

    @dramatiq.actor(broker=broker, max_retries=1, min_backoff=1, max_backoff=1)
    def divide(by):
        runs.append(by)
        return 6 // by

    broker.declare_queue("spare")
    good, bad = divide.send(2), divide.send(0)
    broker.url.client.move(broker.url.name("spare"), queue=broker.url.name("default"))
    assert sorted(task.state for task in work_off(broker, "spare")) == ["dead", "done", "done"]
    assert sorted(runs) == [0, 0, 2]
    assert result_of(broker, good) == 3
    with pytest.raises(ResultFailure, match="ZeroDivisionError"):
        result_of(broker, bad)


def test_an_option_of_another_broker_is_rejected_or_logged_once(broker, caplog):
    with pytest.raises(TypeError, match="dead_message_ttl"):
        RaftqBroker(dead_message_ttl=1)
    with pytest.raises(TypeError, match="host"):
        RaftqResultBackend(host="localhost")
    actor = dramatiq.actor(lambda: None, actor_name="urgent", broker=broker)
    for _ in range(2):
        actor.send_with_options(broker_priority=5)
    assert caplog.text.count("broker_priority") == 1


FORKING = """
import os, sys, dramatiq
from dramatiq.results import Results
from raftq.dramatiq import RaftqBroker, RaftqRateLimiterBackend, RaftqResultBackend

url = sys.argv[1]
limits, broker = RaftqRateLimiterBackend(url), RaftqBroker(url, middleware=[])
broker.add_middleware(Results(backend=RaftqResultBackend(url), store_results=True))
dramatiq.set_broker(broker)
echo = dramatiq.actor(lambda value: value, actor_name="echo")

def use(value):
    message, consumer = echo.send(value), broker.consume("default", timeout=50)
    delivery = next(each for each in consumer if each is not None)
    broker.get_results_backend().store_result(delivery, delivery.args[0], 60_000)
    consumer.ack(delivery)
    consumer.close()
    assert message.get_result(block=True) == value and limits.incr("uses", 1, 3, 60_000)

use("before")
if not (child := os.fork()):
    use("child")
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
use("after")
assert not limits.incr("uses", 1, 3, 60_000)
"""


def test_the_broker_and_the_backends_work_on_both_sides_of_a_fork(address):
    Program.run([sys.executable, "-c", FORKING, f"{address}/forking"], check=True, timeout=90)
