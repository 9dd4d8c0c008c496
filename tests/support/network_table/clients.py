"""The rows of producers and readers, which run in the process of the test."""

import asyncio
import os
import shutil
import threading
from itertools import islice

from tests.support.network_table import tasks
from tests.support.network_table.row import (
    WAIT_SECONDS,
    Row,
    eventually,
    new_cluster,
    start_cluster,
    url_of,
)
from tests.support.real_nodes.feeds import Emitter
from tests.support.real_nodes.history import finish
from tests.support.real_nodes.nodes import new_queue

from raftq import AsyncClient
from raftq.client.transport.direct_connection import CALL_BYTES_MAX
from raftq.protocol.placement import in_group


class Producer(Row):
    small_payload_bytes = 100
    bulk_payload_bytes = Row.bulk_bytes
    _enqueued = 0

    def enqueue(self, size_bytes):
        self.client.enqueue(self.queue, os.urandom(size_bytes))

    def _enqueue_once(self, size_bytes):
        yield
        self.enqueue(size_bytes)
        self._enqueued += 1
        assert self.count("ready") == self._enqueued

    def small_work(self):
        return self._enqueue_once(self.small_payload_bytes)

    def bulk_work(self):
        return self._enqueue_once(self.bulk_payload_bytes)


class BlockingProducer(Producer):
    small_payload_bytes = CALL_BYTES_MAX + 1  # This avoids the direct connection.

    def start(self):
        super().start()
        self.client = self.new_client(self.gateway)


class DirectProducer(BlockingProducer):
    """The second connection that a blocking client opens to the leader after three calls."""

    small_payload_bytes = 100
    bytes_per_second, bulk_bytes = 125_000, 1_000_000
    uses_any_node = False

    def connections(self):
        direct = self.client._thread.direct._connection
        port = direct and direct._socket.getsockname()[1]
        return [x for x in super().connections() if x.dialer.port == port]

    def _connect(self):
        def is_connected():
            self.client.values("absent")
            return self.connections()

        eventually(is_connected, "a direct connection")

    def small_work(self):
        self._connect()
        yield from super().small_work()

    def bulk_work(self):
        """Read a result, because only replies can be large on this connection."""
        result = os.urandom(self.bulk_bytes)
        (task_id,) = finish(self.control, new_queue(), [b"x"], result)
        self._connect()
        yield
        assert self.client.task(task_id).result == result


class AsyncProducer(Producer):
    def start(self):
        super().start()
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        thread.start()
        self.client = AsyncClient(url_of(self.cluster, self.gateway), timeout=WAIT_SECONDS)

        @self.stack.callback
        def stop():
            self._run(self.client.close())
            self._loop.call_soon_threadsafe(self._loop.stop)
            thread.join()
            self._loop.close()

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def enqueue(self, size_bytes):
        self._run(self.client.enqueue(self.queue, os.urandom(size_bytes)))


class BridgeProducer(Producer):
    def start(self):
        super().start()
        url = url_of(self.cluster, self.gateway)
        self._send = self.stack.enter_context(self.sender(url, self.queue))

    def enqueue(self, size_bytes):
        self._send("never-run", tasks.random_text(size_bytes), 0)


class CeleryProducer(BridgeProducer):
    bulk_payload_bytes = Row.bulk_bytes * 3 // 4  # Kombu encodes it in base64.
    sender = staticmethod(tasks.celery_sender)


class DramatiqProducer(BridgeProducer):
    sender = staticmethod(tasks.dramatiq_sender)


class ExtraGroup(Producer):
    """A producer's connections to a group whose addresses it learns from the home group."""

    def __init__(self, shared_cluster, directory):
        super().__init__(shared_cluster, directory)
        home = new_cluster(self.stack, self.directory / "home", has_tls=self.has_tls, size=1)
        group = new_cluster(self.stack, self.directory / "extra", has_tls=self.has_tls)
        if self.has_tls:
            shutil.copytree(home.certs, group.certs, dirs_exist_ok=True)
            shutil.copy(home.tokens, group.tokens)
            group.token = home.token
        self.cluster, self._group = home, group

    def start(self):
        start_cluster(self.cluster)
        start_cluster(group := self._group)
        self.gateway = self.new_gateway(node.native for node in group.nodes)
        self.control, self.client = self.new_client(), self.new_client(self.gateway)
        self.control.spread_queue(self.queue)
        self.control.add_group(group.addresses)

    def other_side(self):
        return self._group.nodes

    def enqueue(self, size_bytes):
        task_id = in_group(self.client.new_id(), 1)
        self.client.enqueue(self.queue, os.urandom(size_bytes), id=task_id)


class FeedReader(Row):
    _ITEM_BYTES = 60_000

    def start(self):
        super().start()
        self.client = self.new_client(self.gateway)
        self._emitter, self._cursor = Emitter(self.control), 0

    def _read(self, count, item_bytes):
        emitted, received = [os.urandom(item_bytes) for _ in range(count)], []
        for value in emitted:
            self._emitter.emit(value)
        yield
        while len(received) < count:
            page = self.client.read_feed(self._emitter.id, self._cursor, wait=WAIT_SECONDS)
            assert page.records
            received += [record.value for record in page.records]
            self._cursor = page.cursor
        assert received == emitted

    def small_work(self):
        return self._read(1, 100)

    def bulk_work(self):
        return self._read(self.bulk_bytes // self._ITEM_BYTES, self._ITEM_BYTES)


class EventReader(Row):
    _EVENTS, _EVENT_BYTES = 1_000, 150
    bytes_per_second, bulk_bytes = 15_000, _EVENTS * _EVENT_BYTES
    sends_requests = False

    def start(self):
        super().start()
        self.queue = self.queue.ljust(100, "x")  # The name is most of an event.
        events = self.new_client(self.gateway).events(queue=self.queue)
        self._events = self.stack.enter_context(events)

    def _read(self, count):
        yield
        ids = [task.id for task in self.control.enqueue_many(self.queue, [b"x"] * count)]
        assert [event.task_id for event in islice(self._events, count)] == ids

    def small_work(self):
        return self._read(1)

    def bulk_work(self):
        return self._read(self._EVENTS)
