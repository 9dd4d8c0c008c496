"""`raftq task restart` gets tasks running again when they hang in all slots of the only worker."""

import shutil
import socket
from contextlib import ExitStack

import msgspec
import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.apps import hanging_tasks
from tests.support.real_nodes.shells import Shell

from raftq import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.wire.envelope import call_payload
from raftq.testing.memory import clients
from raftq.testing.memory.broker import MemoryBroker

RARE = [
    pytest.param(x, 1, marks=pytest.mark.extended) for x in ("blocked_loop", "step_thread", "batch")
]


@pytest.fixture
def cluster(tmp_path_factory):
    """It is not shared, because the poll of a killed worker could lease the next test's tasks."""
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("kind", "slots"), [("thread", 16), ("coroutine", 16), ("process", 1), *RARE]
)
def test_hanging_attempts_end_and_their_tasks_run_again(cluster, tmp_path, kind, slots):
    task, worker = getattr(hanging_tasks, kind), WorkerCommand(tmp_path, cluster.addresses)
    shutil.copy(hanging_tasks.__file__, tmp_path)
    with ExitStack() as stack:
        client = stack.enter_context(Client(cluster.addresses))
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        server.settimeout(50)
        payload = call_payload(task.name, [server.getsockname()[1]], {})
        ids = [
            client.enqueue(task.queue, payload, max_attempts=1, max_crashes=1).uuid
            for _ in range(slots)
        ]
        stack.callback(worker.end)
        worker.environment = {"UNWANTED_SECONDS": "3"}
        worker.start("hanging_tasks:app", "--concurrency", str(slots), "--lease", "6s")
        hanging = [stack.enter_context(server.accept()[0]) for _ in ids]

        Shell(cluster).words("task", "restart", "--name", task.name, "--yes")
        for _ in ids:
            stack.enter_context(server.accept()[0]).sendall(b"ok")
        for id in ids:
            status = client.result(id, wait=30)
            assert (msgspec.msgpack.decode(status.result), status.attempts) == ("ok", 1)
        if kind == "step_thread":
            return  # Its thread occupies no slot, and stays blocked.
        for connection in hanging:
            connection.settimeout(50)
            assert connection.recv(1) == b""
        if kind == "thread":
            assert worker.events("run_not_stopped") and "time limit" not in worker.log


def test_the_memory_broker_restarts_only_the_given_attempt():
    with clients.client(MemoryBroker(1_700_000_000_000)) as client:
        id = client.enqueue("q", b"").uuid
        (lease,) = client.lease("q", worker="w")
        assert client.restart(id, lease.token)
        assert client.lease("q", worker="w")
        assert not client.restart(id, lease.token)
