"""The kombu transport behaves as Redis's does, or warns that it does not."""

import ast
import asyncio
import socket
import sys
import warnings
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from uuid import uuid4

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue
from kombu.exceptions import ChannelError
from kombu.pidbox import Mailbox
from kombu.transport import virtual
from kombu.transport.virtual.base import UndeliverableWarning
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq.celery import eta, options
from raftq.celery.options import IgnoredOptionWarning
from raftq.celery.queues import DeclaredQueues
from raftq.client import Client, PayloadTooLarge, UnavailableError
from raftq.local_cluster import LocalCluster
from raftq.protocol.limits import BINDINGS_MAX


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), 1) as cluster:
        with Client(cluster.addresses, timeout="60s") as made:
            made.url = f"raftq://{cluster.nodes[0].native}"
            yield made
        cluster.kill_all()


@pytest.fixture
def prefix(monkeypatch):
    monkeypatch.setattr(options, "_warned", set())
    return uuid4().hex[:8]


@pytest.fixture
def connect(client, prefix):
    with ExitStack() as stack:
        yield lambda **given: stack.enter_context(
            Connection(f"{client.url}/{prefix}", transport_options=given)
        )


@pytest.fixture
def app(client, prefix):
    with Celery(broker=f"{client.url}/{prefix}", set_as_current=False) as made:
        yield made


def consume(connection, *queues, prefetch=0, no_ack=False):
    """Start a consumer, and return a function that waits for its next message."""
    received = []
    consumer = connection.Consumer(list(queues), on_message=received.append, no_ack=no_ack)
    consumer.qos(prefetch_count=prefetch)
    consumer.consume()

    def receive():
        connection.drain_events(timeout=30)
        (message,) = received
        received.clear()
        return message

    return receive


def send(connection, queue, *bodies, **given):
    for body in bodies:
        connection.Producer().publish(body, routing_key=queue, **given)


def acked(message):
    message.ack()
    return message.payload


def polled(connection, queue):
    found = []
    wait_until(lambda: found.append(connection.default_channel.basic_get(queue)) or found[-1])
    return acked(found[-1])


def test_each_drain_delivers_one_message(connect):
    connection = connect()
    send(connection, "q", 1, 2, 3)
    receive = consume(connection, Queue("q"))
    assert [receive().payload for _ in range(3)] == [1, 2, 3]
    with pytest.raises(socket.timeout):
        connection.default_channel.drain_events(timeout=0)


@pytest.mark.parametrize("no_ack", [True, False])
def test_a_consumer_that_does_not_drain_leaves_its_messages_to_others(connect, no_ack):
    idle, other = connect(), connect()
    receive = consume(idle, Queue("q"), no_ack=no_ack)
    send(other, "q", 1)
    receive()
    send(other, "q", 2)
    assert polled(other, "q") == 2
    send(other, "q", 3)
    assert receive().payload == 3


def test_a_lowered_prefetch_count_applies_to_a_waiting_request(connect, monkeypatch):
    monkeypatch.setattr("raftq.celery.channel._UNTAKEN_SECONDS", None)
    busy, other = connect(), connect()
    receive = consume(busy, Queue("q"), prefetch=2)
    send(other, "q", 1)
    receive()
    busy.default_channel.basic_qos(0, 1)
    assert not busy.default_channel.qos.can_consume()
    send(other, "q", 2)
    assert polled(other, "q") == 2


@pytest.mark.parametrize("durable", [False, True])
def test_mailboxes_of_one_name_each_receive_every_command(connect, client, prefix, durable):
    exchange = Exchange("celery.pidbox", "fanout")
    queue = Queue("celery@host.celery.pidbox", exchange, auto_delete=not durable, expires=10)
    connections = [connect(), connect()]
    receivers = [consume(each, queue, no_ack=True) for each in connections]
    send(connect(), "", 1, 2, exchange=exchange)
    assert [[receive().payload, receive().payload] for receive in receivers] == [[1, 2], [1, 2]]
    for each in connections:
        each.close()
    assert not [each for each in client.queues() if each.queue.startswith(prefix)]


def test_a_broadcast_queue_that_only_a_producer_declares_expires(connect, client, prefix):
    queue = Queue("bcast", Exchange("all", "fanout"), auto_delete=True)
    send(connect(), "", 1, exchange=queue.exchange, declare=[queue])
    (made,) = [each for each in client.queues() if each.queue.startswith(prefix)]
    assert made.expires_unused_ms and made.counts["ready"] == 1


def test_pings_are_not_audited_but_changes_to_other_queues_are(connect, client, app, prefix):
    def changes():
        return [each.operation for each in client.changes("n1") if prefix in each.what]

    worker = connect()
    Mailbox("celery", type="fanout")(worker).Node("w", channel=worker.channel()).listen()
    assert app.control.ping(timeout=0.01) == []
    worker.close()
    assert changes() == []
    client.set_queue(f"{prefix}.orders", expires_unused="30s", result_ttl="1s")
    client.bind(f"{prefix}.spy.pidbox", "orders.#")
    client.enqueue(prefix, b"")
    client.move(f"{prefix}.spy.pidbox", queue=prefix)
    assert changes() == ["set_queue", "bind", "sweep"]


@pytest.mark.parametrize("first_priority", [0, 9])
def test_a_delayed_task_overtakes_a_later_backlog(connect, client, prefix, first_priority):
    connection = connect(first_priority=first_priority)
    due = (datetime.now(UTC) + timedelta(hours=1)).isoformat()
    send(connection, "q", "delayed", headers={"task": "t", "eta": due, "id": "x"})
    (task,) = client.tasks(queue=f"{prefix}.q")
    send(connection, "q", *range(5), priority=first_priority)
    client.edit(task.id, delay=0.01)
    wait_until(lambda: client.task(task.id).state == "ready")
    assert "delayed" in [acked(connection.default_channel.basic_get("q")) for _ in range(2)]


def test_a_revoke_delivers_a_task_with_a_distant_eta_now(app, connect, monkeypatch):
    monkeypatch.setattr(eta, "_REVOKE_SECONDS", 0)
    app.send_task("t", countdown=86_400)
    revoked = app.send_task("t", countdown=86_400)
    app.control.revoke([revoked.id, "unknown"])
    channel = connect().default_channel
    assert channel.basic_get("celery").headers["id"] == revoked.id
    assert channel.basic_get("celery") is None
    app.control.revoke(revoked.id)  # The task is leased now.


def test_global_keyprefix_separates_queues_and_exchanges(connect):
    queue = Queue("q", Exchange("e", "topic"), "#")
    connections = [connect(global_keyprefix=each) for each in ("", "a:", "a/")]
    for each in connections:
        send(each, "q", "direct", declare=[queue])
        send(each, "key", "routed", exchange="e")
    assert [queue(each).queue_declare(passive=True).message_count for each in connections] == [
        2
    ] * 3


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [("round_robin", {"abab", "baba"}), ("priority", {"bbaa"}), ("sorted", {"aabb"})],
)
def test_queue_order_strategy(connect, strategy, expected):
    connection = connect(queue_order_strategy=strategy, first_priority=0)
    receive = consume(connection, Queue("b"), Queue("a"), prefetch=1)
    send(connection, "a", "first")
    first = receive()  # The consumer now follows both queues, and waits for this ack.
    for name in "ab":
        send(connection, name, name, name)
    first.ack()
    assert "".join(acked(receive()) for _ in range(4)) in expected


def test_priority_steps_group_priorities(connect):
    connection = connect(first_priority=0, priority_steps=[0, 5])
    for priority in (9, 5, 4, 0):
        send(connection, "q", priority, priority=priority)
    assert [acked(connection.default_channel.basic_get("q")) for _ in range(4)] == [4, 0, 9, 5]


def test_priorities_apply_across_queues(connect):
    connection = connect()
    send(connection, "bulk", *["bulk"] * 8)
    send(connection, "urgent", *["urgent"] * 8, priority=9)
    receive = consume(connection, Queue("urgent"), Queue("bulk"), prefetch=2)
    assert [acked(receive()) for _ in range(16)] == ["urgent"] * 8 + ["bulk"] * 8


def test_a_default_binding_is_not_stored_but_routes_messages(app, connect, client, prefix):
    def bound():
        return [each.queue for each in client.bindings() if each.queue.startswith(prefix)]

    app.send_task("t", queue="customer")
    assert bound() == []
    connection = connect()
    exchange = app.amqp.queues["customer"].exchange
    Queue("tap", exchange, "customer")(connection).declare()
    send(connection, "customer", 1, 2, exchange=exchange.name)
    sizes = [client.queue(f"{prefix}.{name}").counts["ready"] for name in ("customer", "tap")]
    assert sizes == [3, 2]
    connection.default_channel.queue_unbind("customer", exchange.name, "customer")
    send(connection, "customer", 3, exchange=exchange.name)
    assert client.queue(f"{prefix}.customer").counts["ready"] == 3


def test_a_cluster_full_of_default_bindings_makes_room(tmp_path):
    async def fill(client):
        for first in range(0, BINDINGS_MAX, 500):
            names = [f"c{number:05}" for number in range(first, first + 500)]
            await asyncio.gather(*(client.bind(name, f"kombu.{name}.{name}") for name in names))

    with LocalCluster(tmp_path, 1) as cluster, Client(cluster.addresses, timeout="60s") as client:
        client.run(fill)
        with Connection(f"raftq://{cluster.nodes[0].native}") as connection:
            queue = Queue("new", Exchange("events", "topic"), "#")
            send(connection, "key", 1, exchange="events", declare=[queue])
            assert "c00000" not in {each.queue for each in client.bindings()}
            send(connection, "c00000", 1, exchange="c00000")
        assert [client.queue(name).counts["ready"] for name in ("new", "c00000")] == [1, 1]
        cluster.kill_all()


def test_every_option_of_the_redis_transport_is_known():
    # The module cannot be imported without the redis package, so this reads its source.
    tree = ast.parse(files("kombu.transport").joinpath("redis.py").read_text())
    names = {
        each.value
        for node in ast.walk(tree)
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "from_transport_options"
        for each in ast.walk(node.value)
        if isinstance(each, ast.Constant)
    }
    assert "visibility_timeout" in names
    names.update(virtual.Channel.from_transport_options)
    assert names - options.KNOWN_OPTIONS == set()


def declare(entity):
    return lambda connect: entity(connect().default_channel).declare()


def open_with(**given):
    return lambda connect: Connection(connect().hostname, **given).transport


@pytest.mark.parametrize(
    ("word", "use"),
    [
        ("visibility_timeout", open_with(transport_options={"visibility_timeout": 1})),
        ("global_keyprefix", open_with(transport_options={"global_key_prefix": "a"})),
        ("ack_emulation", open_with(transport_options={"ack_emulation": False})),
        ("first_priority", open_with(transport_options={"priority_steps": [0, 9]})),
        ("random", open_with(transport_options={"queue_order_strategy": "random"})),
        ("tls_ca", open_with(ssl=True)),
        ("virtual_host", open_with(virtual_host="1")),
        ("x-max-length", declare(Queue("q", max_length=1))),
        ("alternate-exchange", declare(Exchange("e", arguments={"alternate-exchange": "a"}))),
        ("x-match", declare(Queue("q", Exchange("e"), binding_arguments={"x-match": "all"}))),
        ("fanout", declare(Queue("q", Exchange("e", "fanout"), "key"))),
        ("mandatory", lambda connect: send(connect(), "q", 1, mandatory=True)),
    ],
)
def test_what_has_no_effect_warns_once(connect, word, use):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", IgnoredOptionWarning)
        use(connect)
        use(connect)
    assert [word in str(each.message) for each in caught] == [True]


def test_what_cannot_work_is_rejected(connect, app):
    channel = connect().default_channel
    with pytest.raises(NotImplementedError, match="headers"):
        Exchange("e", "headers")(channel).declare()
    with pytest.raises(ChannelError):
        channel.queue_declare("missing", passive=True)
    app.send_task("t", ["x" * 11_700_000])
    with pytest.raises(PayloadTooLarge):
        app.send_task("t", ["x" * 11_800_000])


def test_a_publish_survives_an_outage_during_its_declaration(connect, monkeypatch):
    """kombu reconnects to repeat the declaration, and then publishes on the closed channel."""
    outages = [UnavailableError("no leader")]
    declare = DeclaredQueues.declare

    def declare_after_outage(*arguments):
        if outages:
            raise outages.pop()
        declare(*arguments)

    monkeypatch.setattr(DeclaredQueues, "declare", declare_after_outage)
    connection = connect()
    send(connection, "q", 1, declare=[Queue("q")], retry=True)
    assert not outages
    assert (polled(connection, "q"), connection.default_channel.basic_get("q")) == (1, None)


def test_recover_and_multiple_ack_apply_to_unacknowledged_messages(connect):
    connection = connect()
    channel = connection.default_channel
    send(connection, "q", 1, 2, 3)
    _, second, _ = (channel.basic_get("q") for _ in range(3))
    second.ack(multiple=True)
    channel.basic_recover(requeue=True)
    again = channel.basic_get("q")
    assert (again.payload, again.headers["redelivered"], channel.basic_get("q")) == (3, True, None)


def test_a_deleted_exchange_routes_to_the_deadletter_queue(connect):
    Queue("q", Exchange("e"), "a.b c")(connect()).declare()
    connection = connect(deadletter_queue="lost")
    channel = connection.default_channel
    Exchange("e")(channel).declare()
    assert list(channel.list_bindings()) == [("q", "e", "a.b c")]
    channel.exchange_delete("e")
    with pytest.warns(UndeliverableWarning):
        send(connection, "a.b c", 1, exchange="e")
    assert (channel.basic_get("q"), channel.basic_get("lost").payload) == (None, 1)


FORK = """
import os, sys
from kombu import Connection, Exchange, Queue

connection = Connection(sys.argv[1])
everyone = Exchange("all", "fanout")
producer, jobs, received = connection.Producer(), connection.SimpleQueue("jobs"), []
own = Queue("own", exclusive=True)(connection)
own.declare()
connection.Consumer(
    Queue("news", everyone, auto_delete=True), on_message=received.append, no_ack=True
).consume()
producer.publish("kept", routing_key="own")
for each in ("held", "handed over"):
    jobs.put(each)
held, handed_over = jobs.get(timeout=30), jobs.get(timeout=30)

def next_news():
    while not received:
        connection.drain_events(timeout=30)
    return received.pop().payload

if not (child := os.fork()):
    own.declare()
    handed_over.ack()
    jobs.put("child")
    job = jobs.get(timeout=30)
    job.ack()
    producer.publish("news", exchange=everyone)
    print(job.payload, next_news(), flush=True)
    connection.close()
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
jobs.put("parent")
job = jobs.get(timeout=30)
job.ack()
print(job.payload, next_news(), own.get(no_ack=True).payload)
held.ack()
connection.close()
"""


def test_a_connection_works_on_both_sides_of_a_fork(client, prefix):
    command = [sys.executable, "-c", FORK, f"{client.url}/{prefix}"]
    ended = Program.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=100)
    assert ended.stdout.splitlines() == ["child news", "parent news kept"], ended.stderr
    assert client.queue(f"{prefix}.jobs").counts["done"] == 4
