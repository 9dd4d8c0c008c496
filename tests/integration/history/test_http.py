"""Retries with edited arguments and exports of searches, over HTTP and with the client."""

import json
from datetime import UTC, datetime
from importlib import import_module

import pytest
from tests.support.real_nodes.clusters import start_raftq
from tests.support.real_nodes.history import finish, payload
from tests.support.real_nodes.nodes import call, new_queue, raw_socket, wait_until

from raftq.client import Client, Conflict
from raftq.local_cluster import LocalCluster
from raftq.protocol.wire.envelope import call_of, call_text

APP = """
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from raftq import App, Secret

app = App()

@dataclass
class Address:
    city: str
    floor: int

@app.task(queue="edits", max_attempts=1)
def ship(when: datetime, to: Address, raw: Any, pin: Secret[str], label: bytes = b"") -> str:
    if to.floor < 0:
        raise ValueError("no such floor")
    return repr((when.year, to, raw, pin, label))

@app.task(queue="edits")
def first() -> bytes:
    return b"a"

@app.task(queue="edits", max_attempts=1)
def second(taken: bytes, more: bytes) -> bytes:
    assert more
    return taken + more
"""
WHEN = datetime(2030, 1, 2, tzinfo=UTC)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("http"), size=1) as cluster:
        yield cluster


@pytest.fixture
def node(cluster):
    return cluster.nodes[0]


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    (directory / "edited_shop.py").write_text(APP)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        patch.syspath_prepend(directory)
        patch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
        worker = start_raftq("worker", "edited_shop", RAFTQ_ADDRESSES=cluster.addresses)
        try:
            module = import_module("edited_shop")
            yield module
            module.app.close()
        finally:
            worker.terminate()
            worker.communicate()


def outcome(client, id):
    wait_until(lambda: client.task(id).state in ("done", "dead"), "an outcome", 60)
    return client.task(id)


def dead_call(client, *args, **kwargs):
    queue = new_queue()
    task = client.enqueue(queue, payload("mail", *args, **kwargs))
    client.fail(client.lease(queue, worker="w")[0].token, "no", is_final=True)
    return task.uuid


def test_a_worker_converts_edited_arguments_and_reads_the_others_as_before(shop, client, node):
    id = shop.ship.enqueue(WHEN, shop.Address("Ulm", -1), b"\xff", pin="hunter2").id
    assert outcome(client, id).state == "dead"
    shown = call(node, "GET", f"/v1/tasks/{id}/arguments").json
    assert shown == {
        "name": "ship",
        "args": ["2030-01-02T00:00:00Z", {"city": "Ulm", "floor": -1}, "/w=="],
        "kwargs": {"pin": "***"},
        "secret": ["pin"],
        "is_editable": True,
    }

    def retry(**body):
        assert call(node, "POST", f"/v1/tasks/{id}/retry", body).status == 200
        return outcome(client, id)

    invalid = retry(args=["soon", *shown["args"][1:]])
    assert invalid.state == "dead" and "argument 'when'" in invalid.errors[-1]
    args = ["2031-05-06T07:00:00Z", {"city": "Ulm", "floor": 2}, "/w=="]
    retry(args=args, kwargs={"pin": "***", "label": "aGk="})
    expected = (2031, shop.Address("Ulm", 2), b"\xff", "hunter2", b"hi")
    assert shop.ship.job(id).result() == repr(expected)
    assert call(node, "GET", f"/v1/tasks/{id}/arguments").json["is_editable"] is False


def test_the_client_edits_with_python_values_and_a_new_secret_stays_secret(shop, client):
    id = shop.ship.enqueue(WHEN, shop.Address("Ulm", -1), None, "old-pin").id
    outcome(client, id)
    assert client.arguments(id).secret == [3]
    client.retry(id, args=[WHEN.replace(year=2040), shop.Address("Bonn", 1), None, "new-pin"])
    assert outcome(client, id).state == "done"
    expected = (2040, shop.Address("Bonn", 1), None, "new-pin", b"")
    assert shop.ship.job(id).result() == repr(expected)
    assert client.record(id).task.call.endswith("None, ***)")
    with pytest.raises(Conflict, match="only a dead task"):
        client.retry(id, args=[])


def test_an_edited_task_of_a_workflow_still_takes_the_result_of_its_parent(shop, client):
    job = shop.app.chain(shop.first.s(), shop.second.s(b"")).enqueue()
    assert outcome(client, job.id).state == "dead"
    client.retry(job.id, args=[b"b"])
    assert outcome(client, job.id).state == "done"
    assert shop.second.job(job.id).result() == b"ab"


def test_true_is_not_one_and_a_secret_that_moves_stays_secret(client):
    id = dead_call(client, 1, 2.0, "hunter2", secret=[2])
    client.retry(id, args=[True, 2], kwargs={"password": "hunter3"})
    assert call_of(client.payload(id)).extras.edited == [0, "password"]
    assert "hunter" not in call_text(client.payload(id))


def test_a_repeated_retry_gets_its_first_response(client, node):
    id = dead_call(client, 1)
    request = ("POST", f"/v1/tasks/{id}/retry", {"args": [2]}, {"Idempotency-Key": "once"})
    first = call(node, *request)
    client.cancel(id)
    assert (first.status, call(node, *request).json) == (200, first.json)


@pytest.mark.parametrize("body", [{"args": [1, "***"]}, {"args": {}}, {"args": [2**70]}])
def test_an_invalid_edit_leaves_the_task_dead(client, node, body):
    id = dead_call(client, 1)
    call(node, "POST", f"/v1/tasks/{id}/retry", body).problem(400, "invalid_request")
    assert client.task(id).state == "dead"


def test_a_raw_payload_is_retried_but_not_edited(client, node):
    queue = new_queue()
    id = client.enqueue(queue, b"raw").uuid
    client.fail(client.lease(queue, worker="w")[0].token, "no", is_final=True)
    assert not client.arguments(id).is_editable
    call(node, "POST", f"/v1/tasks/{id}/retry", {"args": []}).problem(400, "invalid_request")
    assert call(node, "POST", f"/v1/tasks/{id}/retry").status == 200
    assert client.payload(id) == b"raw"


def test_an_export_has_every_match_once_and_survives_a_client_that_leaves(client, node):
    queue = new_queue()
    ids = finish(client, queue, [payload("mail", n) for n in range(700)])
    ids += [each.id for each in client.enqueue_many(queue, [payload("mail", 0)] * 700)]
    path = f"/v1/search/export?queue={queue}"
    with raw_socket(node.http) as leaving:
        leaving.sendall(f"GET {path} HTTP/1.1\r\nHost: {node.http}\r\n\r\n".encode())
    answer = call(node, "GET", path)
    lines = [json.loads(each) for each in answer.body.splitlines()]
    assert [each["id"].replace("-", "") for each in lines] == [x.hex() for x in reversed(ids)]
    assert call(node, "GET", f"{path}&state=dead").body == b""
    call(node, "GET", f"{path}&state=gone").problem(400, "invalid_request")
    assert "Traceback" not in node.log.read_text()


def test_an_incomplete_export_ends_with_its_coverage(tmp_path):
    with LocalCluster(tmp_path, size=1, settings={"history-days": "0"}) as cluster:
        last = call(cluster.nodes[0], "GET", "/v1/search/export").json
    assert "switched off" in last["coverage"]["notice"]
