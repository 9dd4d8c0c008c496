"""An erased task is in no read and no file, on any node."""

import json
import os
import re
import shutil
import signal
import sys
from itertools import product
from pathlib import Path

import msgspec
import pytest
from tests.support.fork_server import Program
from tests.support.processes import suspend
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.real_nodes.history import found, history_pid, node_search, payload
from tests.support.real_nodes.installations import installation, one_per_group
from tests.support.real_nodes.markers import mark, markers_in, markers_in_files
from tests.support.real_nodes.nodes import call, raw_socket, wait_until
from tests.support.real_nodes.old_and_new import back_up, content

from raftq.client import Client, Conflict, OutcomeUnknown, RaftqError, UnavailableError
from raftq.client.consuming.foreign import wrap
from raftq.local_cluster import LocalCluster
from raftq.protocol.history import AttemptReport
from raftq.protocol.operations import OPERATIONS
from raftq.protocol.options import TaskFilter
from raftq.protocol.result_keys import celery_key, default_keys

FIELDS = """
argument keyword result largeresult progress log logfield error deaderror traceback retriedresult
batchitem batchresult member memberresult descendant durableargument durableresult stepname
stepvalue steperror signalvalue childargument djangoargument djangoresult celeryargument
celeryresult celeryerror celeryotherprefix dramatiqargument dramatiqresult dramatiqerror
dramatiqnamespace uniquekey orderkey limitkey fairkey heldkey debouncekey replaced debounced
groupname rawresult expired cancelled published scheduled scheduleerror
"""
READABLE = set(FIELDS.split())
ONLY_IN_LOG = {"rawpayload", "secret", "header", "celeryheader"}
BRIDGE_RESULTS = {x for x in READABLE if re.match("celery|dramatiq|django", x)} - {
    "dramatiqargument"
}
READS = {
    route.http: operation
    for operation in OPERATIONS
    for route in operation.routes
    if route.http.startswith("GET")
}
OTHER_PATHS = ["/v1/search/export", "/page/status", "/page/curves?span=6h", "/metrics"]
RELEASING_RESULTS = """
from raftq.protocol import limits
limits.RESULT_VALUE_BYTES_IN_MEMORY = limits.RESULT_VALUE_MS_IN_MEMORY = 0
from raftq.node.main import main
main()
"""
COMPACT_ON_REQUEST = """
import asyncio, pathlib
from raftq.server.history import erasing
compact_log, erasing._COMPACTION_DELAY_SECONDS = erasing.Erasing.compact_log, 0

async def on_request(self):
    while not pathlib.Path({path!r}).exists():
        await asyncio.sleep(0.1)
    await compact_log(self)

erasing.Erasing.compact_log = on_request
from raftq.node.main import main
main()
"""


def run_marked_tasks(cluster, function):
    environment = ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses}
    environment["PYTHONPATH"] = str(Path(__file__).parents[3])
    command = [sys.executable, "-c", f"from tests.support.apps.marked_tasks import *; {function}()"]
    ended = Program.run(
        command, cwd=cluster.directory, env=environment, capture_output=True, timeout=300
    )
    assert ended.returncode == 0, ended.stderr.decode()[-9_000:]
    return markers_in(ended.stdout)


def native_reads(node, choices):
    """Yield the reply to each read of the operations table, for each choice of its arguments."""
    with Client(node.native, timeout=60) as client:
        for operation in {read.name: read for read in READS.values()}.values():
            required = [x.name for x in msgspec.structs.fields(operation.call) if x.required]
            names = ["member" if each == "id" else each for each in required]
            for values in product(*map(choices.__getitem__, names)):
                sent = operation.call(*values)
                try:
                    reply = client.run(lambda each, sent=sent: each._call(sent, object, None))
                except RaftqError as error:
                    reply = error
                yield repr(reply).encode()


def http_reads(node, choices):
    for path in [http.split()[1].partition("?")[0] for http in READS] + OTHER_PATHS:
        names = re.findall(r"{(\w+)}", path)
        for values in product(*map(choices.__getitem__, names)):
            answer = call(node, "GET", path.format(**dict(zip(names, values, strict=True))))
            assert answer.status in (200, 404, 409, 410), (path, answer.body)
            yield answer.body
    for path in ("/page/tasks", "/page/dead"):
        answer = call(node, "POST", path, {})
        assert answer.status == 200, answer.body
        yield answer.body


def replayed_events(node):
    with raw_socket(node.http, 60) as stream:
        stream.sendall(b"GET /v1/events?position=0 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        received = b""
        while b"dramatiq" not in received and b"events_lost" not in received:
            received += stream.recv(1 << 20)
    return received


def markers_in_reads(node, tasks):
    keys = [key for x in tasks if x.own_id for key in default_keys(x.queue, x.name, x.own_id)]
    choices = {"task_id": [x.id for x in tasks], "id": [x.uuid for x in tasks], "name": ["s"]}
    choices |= {"queue": {x.queue for x in tasks}, "member": [node.id], "key": keys, "keys": [keys]}
    choices["filter"] = [TaskFilter()]
    answers = (*native_reads(node, choices), *http_reads(node, choices), replayed_events(node))
    return markers_in(*answers)


def markers_in_backup(cluster, name):
    (directory := cluster.directory / name).mkdir()
    back_up(directory / "backup", cluster, "--history")
    return markers_in_files(directory)


def wait_for_markers(read, expected):
    try:
        wait_until(lambda: read() == expected, "the markers", 90, 0.2)
    except AssertionError:
        assert read() == expected


def wait_complete(node):
    wait_until(node.is_ready, "the node", 60)
    wait_until(lambda: not node_search(node)[1]["notice"], "a complete history", 90, 0.1)


def test_erased_tasks_of_every_kind_are_in_no_read_and_no_file(tmp_path):
    program = ("-c", COMPACT_ON_REQUEST.format(path=str(tmp_path / "compact")))
    cluster = LocalCluster(tmp_path, 5, settings={"log-level": "debug"}, program=program)
    with cluster, Client(cluster.addresses, timeout=60) as client:
        run_marked_tasks(cluster, "run_all")
        for task in found(client):
            if task.state in ("dead", "ready", "scheduled"):
                client.cancel(task.id)
        tasks = found(client)
        token = client.task(tasks[0].id).token
        leader = cluster.wait_leader()
        by_log, by_snapshot, replaying, _ = (each for each in cluster.nodes if each is not leader)

        assert (
            markers_in_reads(by_log, tasks) | run_marked_tasks(cluster, "print_results") == READABLE
        )
        assert markers_in_backup(cluster, "before") == READABLE
        for node in cluster.nodes:
            wait_complete(node)
            assert markers_in_files(node.directory / "history") == READABLE
            assert markers_in_files(node.directory / "journal") == READABLE | ONLY_IN_LOG
        for node in (by_log, by_snapshot):
            history = node.directory / "history"
            content = (history / "history.sqlite-wal").read_bytes()  # An exit may delete this file.
            node.kill()
            (history / "damaged.sqlite").write_bytes(content)

        for task in tasks:
            client.erase(task.id)
        late = AttemptReport(tasks[0].id, token, tasks[0].queue, mark("log"), 5, mark("error"))
        client.report_attempts([late])
        by_log.start()
        wait_complete(by_log)
        replaying.kill()
        shutil.rmtree(replaying.directory / "history")
        replaying.start()
        wait_complete(replaying)
        assert not any(tmp_path.glob("*/snapshots/*"))

        # The cluster is idle from here on. A unique key stays taken for its `unique_for`.
        (tmp_path / "compact").touch()
        for node in cluster.nodes:
            if node is not by_snapshot:
                wait_for_markers(lambda x=node: markers_in_files(x.directory), {"heldkey"})
        by_snapshot.start()
        wait_complete(by_snapshot)
        wait_for_markers(lambda: markers_in_files(by_snapshot.directory), {"heldkey"})
        assert "history_copied" in by_snapshot.log.read_text()
        for node in (leader, by_log, by_snapshot, replaying):
            assert markers_in_reads(node, tasks) == set()
        for node in cluster.nodes:
            assert markers_in_files(node.directory / "history") == set()
            assert markers_in(node.log.read_bytes()) == set()
        assert run_marked_tasks(cluster, "print_results") == set()
        assert markers_in_backup(cluster, "after") == {"heldkey"}


def test_an_erasure_reaches_the_files_of_the_group_that_has_the_task(tmp_path):
    with installation(tmp_path, 2, "q") as groups, Client(groups[0].addresses) as client:
        sent = payload("mail", mark("argument"))
        one_per_group(lambda: client.enqueue_spread("q", [sent])[0], {0, 1})
        client.cancel_where(queue="q")
        tasks, histories = found(client), [x.nodes[0].directory / "history" for x in groups]
        assert [*map(markers_in_files, histories)] == [{"argument"}] * 2
        for task in tasks:
            client.erase(task.id)
        assert found(client) == []
        wait_for_markers(lambda: [*map(markers_in_files, histories)], [set(), set()])


def test_an_idle_single_node_deletes_the_segments_of_its_journal(tmp_path):
    program = ("-c", COMPACT_ON_REQUEST.format(path=str(tmp_path / "compact")))
    cluster = LocalCluster(tmp_path, 1, program=program)
    with cluster, Client(cluster.addresses, timeout=60) as client:
        (node,) = cluster.nodes
        task = client.enqueue("q", payload("mail", mark("argument")))
        node.kill()  # Each start begins a segment.
        node.start()
        client.cancel(task.id)
        client.erase(task.id)
        assert markers_in_files(node.directory / "journal") == {"argument"}
        (tmp_path / "compact").touch()
        wait_for_markers(lambda: markers_in_files(node.directory), set())


def celery_message(own_id):
    headers = {"task": "t", "id": own_id, "argsrepr": "()", "kwargsrepr": "{}"}
    return wrap("kombu", "t", json.dumps({"headers": headers, "properties": {}}).encode())


def test_a_result_is_deleted_only_with_its_own_finished_task(tmp_path):
    cluster = LocalCluster(tmp_path, 1, program=("-c", RELEASING_RESULTS))
    with cluster, Client(cluster.addresses, timeout=60) as client:
        keys = own, foreign = celery_key("shop", "7"), celery_key("other", "7")
        for key in keys:
            client.set_result(key, b"result", ttl="1d")
        task = client.enqueue("shop.celery", celery_message("7"))
        with pytest.raises(Conflict):
            client.erase(task.id)
        assert len(client.values(keys)) == 2
        client.cancel(task.id)

        def is_only_in_history():
            back_up(tmp_path / "backup", cluster, "--overwrite")
            return own not in content(tmp_path / "backup")[1].values.by_key

        wait_until(is_only_in_history, "the result to leave memory", 60, 0.3)
        (node,) = cluster.nodes
        suspend(pid := history_pid(node))
        with pytest.raises(
            (UnavailableError, OutcomeUnknown)
        ):  # The record is the only way to the result.
            client.erase(task.id, timeout=1)
        os.kill(pid, signal.SIGCONT)
        for _ in range(2):
            client.erase(task.id)
            assert [*client.values(keys)] == [foreign]
