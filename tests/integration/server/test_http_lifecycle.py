"""Graceful cancellation, signals that start a task, and rounds, over HTTP and in the CLI."""

from tests.support.real_nodes.durable_tasks import (
    DECISION,
    dead_with_steps,
    suspended,
    with_open_waits,
)
from tests.support.real_nodes.http_api import Api
from tests.support.real_nodes.shells import Shell

from raftq import Client
from raftq.protocol.commands import AgainItem
from raftq.protocol.wire.envelope import call_payload

CANCEL = "/v1/tasks/{id}/cancel"
STEPS = "/v1/tasks/{id}/steps"


def test_a_signal_starts_its_task_once(node):
    api = Api(node)
    id = f"chat-{api.queue}"
    task = {"id": id, "call": {"name": "chat", "args": [17]}}
    body = {"queue": api.queue, "task": task, "name": "message"}
    replies = [api("POST", "/v1/signals", body | {"value": {"n": n}})["tasks"] for n in (1, 2)]
    assert [reply["created"] for (reply,) in replies] == [True, False]
    assert [each["value"] for each in api("GET", STEPS, id=id)["signals"]] == [{"n": 1}, {"n": 2}]
    assert api("POST", CANCEL, id=id)["state"] == "cancelled"
    api.raw("POST", "/v1/signals", body).problem(409, "conflict")


def test_a_cancellation_with_grace_wakes_the_task_instead_of_ending_it(cluster, node):
    api = Api(node)
    with Client(cluster.addresses) as client:
        dead = dead_with_steps(client, api.queue)
        id = suspended(client, api.queue, signals=["paid"])
    assert api("POST", CANCEL, {"grace_ms": 3_600_000}, id=id)["state"] == "ready"
    assert api("GET", STEPS, id=id)["is_cancel_requested"]
    rejected = api.raw("POST", CANCEL.format(id=dead), {"grace_ms": 1})
    assert "retry it first" in rejected.problem(409, "conflict")["detail"]


def test_the_command_line_requests_and_shows_a_cancellation(cluster):
    shell = Shell(cluster)
    with Client(cluster.addresses) as client:
        id = suspended(client, shell.queue, signals=["paid"])
    for invalid in ("soon", ""):
        shell.refused("task", "cancel", id, "--grace", invalid, code=2)
    assert shell.words("task", "cancel", id, "--grace", "1h") == "ready\n"
    shown = shell.words("task", "show", id)
    assert "the grace period ends" in shown
    assert "cancellation requested" in shown and "timed out" not in shown


def test_a_looping_task_shows_its_round_and_its_current_arguments(cluster):
    shell = Shell(cluster)
    with Client(cluster.addresses) as client:
        id = client.enqueue(shell.queue, call_payload("bill", [0], {})).uuid
        for period in (1, 2):
            (lease,) = client.lease(shell.queue, worker="w", takes_steps=True, takes_failures=True)
            client.end_runs([AgainItem(lease.token, call_payload("bill", [period], {}))])
    shown = shell.words("task", "show", str(id))
    assert "bill(2)" in shown and "2 calls of run.again" in shown


def test_a_typed_wait_is_shown_and_a_key_is_shared_by_http_and_the_command_line(cluster, node):
    api, shell = Api(node), Shell(cluster)
    with Client(cluster.addresses) as client:
        id = with_open_waits(client, api.queue)
    assert api("GET", STEPS, id=id)["wait"]["value_types"] == {"decided": DECISION}
    assert DECISION in shell.words("task", "show", id)
    shell.words("task", "signal", id, "decided", "--idempotency-key", "k")
    body = {"name": "decided", "idempotency_key": "k"}
    assert not api("POST", "/v1/tasks/{id}/signals", body, id=id)["is_changed"]
    body |= {"queue": api.queue, "task": {"id": api.queue}}
    api("POST", "/v1/signals", body), api("POST", "/v1/signals", body)
    assert len(api("GET", STEPS, id=api.queue)["signals"]) == 1
    rows = api("GET", "/v1/tasks/{id}/record", id=id)["timeline"]["rows"]
    (row,) = [row for row in rows if row["name"] == "decision"]
    assert row["kind"] == "signal" and row["began_at_ms"]
