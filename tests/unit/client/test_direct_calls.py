"""A blocking client's only caller uses a connection of its own, with the same guarantees."""

import asyncio
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from tests.support.fakes.fake_node import Break, FakeCluster, Silent, slowly, success
from tests.support.real_nodes.clusters import wait_until
from tests.support.tls.certified import Authority
from tests.unit.client.test_credentials import TOKEN, serving_tls

from raftq.client import Client
from raftq.client.thread_bridge import ThreadBridge
from raftq.client.transport import direct_connection
from raftq.protocol.errors import (
    Conflict,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    QueueFull,
)


@contextmanager
def connected(monkeypatch, tls=None, **options):
    """Yield a cluster on its own thread, a client with a direct connection, and its handoffs."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    cluster = FakeCluster()
    cluster.do = lambda work: asyncio.run_coroutine_threadsafe(work, loop).result()
    for node in cluster.nodes:
        node.tls = tls
    cluster.do(cluster.__aenter__())
    handoffs, run = [], ThreadBridge.run

    def run_and_count(bridge, call):
        if bridge is client._thread.bridge:  # Other clients in this process have bridges too.
            handoffs.append(1)
        return run(bridge, call)

    try:
        with Client(cluster.addresses, **options) as client:
            monkeypatch.setattr(ThreadBridge, "run", run_and_count)
            wait_until(lambda: is_direct(client, handoffs))
            cluster["n1"].received.clear()
            yield cluster, client, handoffs
    finally:
        cluster.do(cluster.__aexit__(None, None, None))
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def is_direct(client, handoffs):
    handoffs.clear()
    client.enqueue("q", b"")
    return not handoffs


def test_replies_and_rejections_need_no_other_thread(monkeypatch):
    with connected(monkeypatch) as (cluster, client, handoffs):
        assert client.enqueue("q", b"x").created
        cluster["n1"].script.append(Conflict("other"))
        with pytest.raises(Conflict):
            client.enqueue("q", b"x")
        assert client.ack(7) == "done"
        assert not handoffs


def test_the_connection_uses_tls_and_the_token(monkeypatch, tmp_path):
    authority = Authority(tmp_path)
    options = {"token": TOKEN, "tls_ca": authority.ca}
    with connected(monkeypatch, serving_tls(authority), **options) as (cluster, client, handoffs):
        assert client.enqueue("q", bytes(14_000)).created and not handoffs
        assert client.enqueue("q", bytes(1_000_000)).created
        assert all(each == [TOKEN] for each in cluster["n1"].tokens)


@pytest.mark.parametrize("failure", [Break(), NotLeader("no", leader="n2"), QueueFull("full")])
def test_a_failed_attempt_is_retried_with_the_same_id(monkeypatch, failure):
    with connected(monkeypatch) as (cluster, client, _):
        for node in cluster.nodes:
            node.received.clear()
        cluster["n1"].script.append(failure)
        task = client.enqueue("q", b"x")
        assert [call.tasks[0].id for call in cluster.calls] == [task.id, task.id]


def test_a_lost_reply_stays_an_unknown_outcome_if_the_retries_fail(monkeypatch):
    with connected(monkeypatch) as (cluster, client, _):
        cluster["n1"].script.append(Break())
        for node in cluster.nodes:
            node.fallback = NoLeader("none")
        with pytest.raises(OutcomeUnknown):
            client.enqueue("q", b"x", timeout=1)


def test_a_call_after_the_nodes_have_stopped_is_known_to_have_no_effect(monkeypatch):
    with connected(monkeypatch) as (cluster, client, _):
        for node in cluster.nodes:
            cluster.do(node.stop())
        wait_until(lambda: not client.run(is_connected))
        with pytest.raises(NoLeader):
            client.enqueue("q", b"x", timeout=0.3)


async def is_connected(client):
    return client._transport.is_connected


def test_a_frozen_leader_is_abandoned_and_a_slow_one_is_not(monkeypatch):
    with connected(monkeypatch) as (cluster, client, handoffs):
        leader = cluster["n1"]
        leader.script.append(slowly(1.2, success))
        client.enqueue("q", b"x")
        assert len(leader.received) == 1 and not handoffs
        leader.fallback = leader.hello = Silent()
        assert client.enqueue("q", b"x", timeout=5).created


def test_a_reply_that_keeps_arriving_is_not_abandoned(monkeypatch):
    with connected(monkeypatch) as (cluster, client, handoffs):
        elapsed = []

        def wait_a_second(poller, _seconds):
            elapsed.append(1)
            return bool(poller.poll(30_000))

        monkeypatch.setattr(direct_connection, "_READ_BYTES", 1)
        monkeypatch.setattr(direct_connection, "wait_until_readable", wait_a_second)
        monkeypatch.setattr(direct_connection, "monotonic", lambda: time.monotonic() + sum(elapsed))
        assert client.enqueue("q", b"x", timeout=120).created
        assert sum(elapsed) > 20 and len(cluster["n1"].calls) == 1 and not handoffs


def test_the_connection_follows_the_leader(monkeypatch):
    with connected(monkeypatch) as (cluster, client, handoffs):

        async def elect():
            cluster.leader = "n2"
            cluster["n1"].push("leader", ["n2", 9])

        cluster.do(elect())
        wait_until(lambda: is_direct(client, handoffs) and cluster["n2"].received)
        cluster["n1"].received.clear()
        assert is_direct(client, handoffs) and not cluster["n1"].received


def test_a_waiting_caller_does_not_hold_up_other_threads_and_ends_at_close(monkeypatch):
    with connected(monkeypatch) as (cluster, client, _), ThreadPoolExecutor() as pool:
        cluster["n1"].script.append(Silent())
        waiting = pool.submit(client.enqueue, "q", b"first")
        wait_until(lambda: cluster["n1"].received)
        assert client.enqueue("q", b"second").created
        client.close()
        assert isinstance(waiting.exception(5), OutcomeUnknown)


def test_a_read_that_is_ended_by_close_has_no_unknown_outcome(monkeypatch):
    with connected(monkeypatch) as (cluster, client, _), ThreadPoolExecutor() as pool:
        cluster["n1"].script.append(Silent())
        waiting = pool.submit(client.result, bytes(16), wait=30)
        wait_until(lambda: cluster["n1"].received)
        client.close()
        assert isinstance(waiting.exception(5), InvalidRequest)


def test_a_reply_that_arrived_during_a_long_signal_handler_is_used(monkeypatch):
    with connected(monkeypatch) as (cluster, client, _):

        def interrupt(received):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            return slowly(0.05, success)(received)

        cluster["n1"].script.append(interrupt)
        previous = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(1.5))
        try:
            assert client.enqueue("q", b"x", timeout=1).created
        finally:
            signal.signal(signal.SIGUSR1, previous)


def test_a_signal_handler_can_call_and_its_exception_reaches_the_caller(monkeypatch):
    with connected(monkeypatch) as (cluster, client, _):

        def on_signal(*_):
            assert client.enqueue("q", b"inner").created
            raise TimeoutError("from the handler")

        def interrupt(_):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            return Silent()

        cluster["n1"].script.append(interrupt)
        previous = signal.signal(signal.SIGUSR1, on_signal)
        try:
            with pytest.raises(TimeoutError, match="from the handler"):
                client.enqueue("q", b"outer")
        finally:
            signal.signal(signal.SIGUSR1, previous)
        assert client.enqueue("q", b"next").created


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_neither_uses_nor_breaks_the_connection(monkeypatch):
    with connected(monkeypatch) as (_, client, handoffs):
        if not (pid := os.fork()):
            try:
                client.enqueue("q", b"")
            except InvalidRequest:
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
        assert is_direct(client, handoffs)


def test_the_timeout_covers_both_connections(monkeypatch):
    with connected(monkeypatch) as (cluster, client, _):
        cluster["n1"].script.append(slowly(0.3, QueueFull("full")))
        began_at = time.monotonic()
        client.enqueue("q", b"x", timeout=20)
        first, second = cluster["n1"].received
        assert first.timeout_ms == 20_000
        assert 20_000 - 1_000 * (time.monotonic() - began_at) - 1 <= second.timeout_ms <= 19_700
