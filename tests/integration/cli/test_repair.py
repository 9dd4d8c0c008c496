"""An operator's request for a repair, and the preview of `--from-step`, on every route."""

import json
import re
import sys
from types import SimpleNamespace

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.durable_tasks import dead_payroll, dead_with_steps
from tests.support.real_nodes.nodes import call, new_queue
from tests.support.real_nodes.secured import token_line

from raftq.cli.commands import task_repair
from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import Forbidden
from raftq.protocol.options import NewTask
from raftq.protocol.steps import REPAIR_SIGNAL

GRANTS = {
    **{role: f":role={role}" for role in ("admin", "operate", "work", "produce", "view")},
    "pay-operate": ":role=operate:queue=pay*",
    "pay-produce": ":role=produce:queue=pay*",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    tokens = tmp_path_factory.mktemp("repair") / "tokens"
    tokens.write_text("".join(f"{token_line(x, x)}{grant}\n" for x, grant in GRANTS.items()))
    with LocalCluster(tokens.parent, size=1, settings={"tokens-file": str(tokens)}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses, token="admin") as client:
        yield client


@pytest.fixture
def id(client):
    return dead_payroll(client, new_queue("pay"))


@pytest.fixture
def task_command(cluster):
    def run(*words, code=0, token="pay-operate", stdin=b""):
        variables = {"RAFTQ_ADDRESSES": cluster.addresses, "RAFTQ_TOKEN": token}
        ended = raftq_inside("task", *words, stdin=stdin, **variables)
        assert ended.code == code, ended
        return ended

    return run


@pytest.fixture
def http(cluster):
    def send(method, path, body=None, token="pay-operate", **headers):
        headers["Authorization"] = f"Bearer {token}"
        return call(cluster.nodes[0], method, path, body, headers)

    return send


def state_and_signals(client, id):
    return client.task(id).state, [signal.name for signal in client.steps(id).signals]


UNCHANGED, REQUESTED = ("dead", []), ("ready", [REPAIR_SIGNAL])


def people_in(text):
    return [int(number) for number in re.findall(r"\bpay-(\d+)\b(?!-)", text)]


def die_again(client, id):
    (lease,) = client.lease(client.task(id).queue, worker="w1", takes_failures=True)
    client.fail(lease.token, "OSError: 503", is_final=True)


def audited_repairs(client, id):
    return [x.who for x in client.changes("n1") if x.operation == "repair" and id in x.what]


def test_repair_lists_all_steps_and_changes_nothing_without_a_confirmation(client, task_command):
    id = dead_payroll(client, new_queue("pay"), people=60)
    assert people_in(task_command("repair", id, code=2, stdin=b"y\n").err) == [*range(1, 60)]
    assert people_in(task_command("repair", id, "--dry-run", "--yes").out) == [*range(1, 60)]
    task_command("repair", id, "--json", code=2)
    task_command("repair", "--queue", client.task(id).queue, "--yes", code=2)
    task_command("repair", id, "--yes", token="work", code=5)
    assert state_and_signals(client, id) == UNCHANGED


@pytest.mark.parametrize(
    ("answer", "code", "after"), [(b"y\n", 0, REQUESTED), (b"\n", 1, UNCHANGED)]
)
def test_repair_asks_on_a_terminal(client, task_command, id, monkeypatch, answer, code, after):
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True), stderr=sys.stderr)
    monkeypatch.setattr(task_repair, "sys", terminal)
    task_command("repair", id, stdin=answer, code=code)
    assert state_and_signals(client, id) == after


def test_a_task_that_runs_during_the_question_is_not_repaired(
    client, task_command, id, monkeypatch
):
    monkeypatch.setattr(
        task_repair, "_confirm", lambda _: (client.retry(id), die_again(client, id))
    )
    task_command("repair", id, code=6)
    assert state_and_signals(client, id) == UNCHANGED


def test_a_task_that_needs_no_repair_does_not_stop_the_others(client, task_command, id):
    other = dead_with_steps(client, new_queue("pay"))
    ended = task_command("repair", other, id, id, "--yes", "--json", code=6)
    assert json.loads(ended.out)["tasks"] == [
        {"id": id, "failed": ["pay-1"], "later": ["pay-2"], "error": None},
        {"id": other, "failed": [], "later": [], "error": "conflict"},
    ]
    assert [state_and_signals(client, x) for x in (id, other)] == [REQUESTED, UNCHANGED]


def test_the_request_is_not_shown_as_an_unread_signal(client, task_command, id):
    client.signal(id, "approved")
    task_command("repair", id, "--yes")
    shown = task_command("show", id).out
    assert "approved" in shown and REPAIR_SIGNAL not in shown


def test_http_repairs_once_with_the_confirmation_of_the_plan(client, http, id):
    path, once = f"/v1/tasks/{id}/repair", {"Idempotency-Key": id}
    plan = http("GET", path, token="view").json
    assert (plan["id"], plan["failed"], plan["later"]) == (id, ["pay-1"], ["pay-2"])
    body = {"confirmation": plan["confirmation"]}
    http("POST", path, {}).problem(400, "invalid_request")
    http("POST", path, {"confirmation": "yes"}, **once).problem(409, "conflict")
    http("POST", path, body, token="work").problem(403, "forbidden")
    assert state_and_signals(client, id) == UNCHANGED
    first = http("POST", path, body, **once).json
    assert state_and_signals(client, id) == REQUESTED
    die_again(client, id)
    assert http("POST", path, body, **once).json == first
    http("POST", path, body).problem(409, "conflict")
    assert client.task(id).state == "dead"
    assert audited_repairs(client, id) == ["pay-operate"]


def test_a_limited_token_cannot_plan_or_repair_on_another_queue(client, http):
    id = dead_payroll(client, new_queue())
    body = {"confirmation": client.plan_repair(id).confirmation}
    http("GET", f"/v1/tasks/{id}/repair").problem(404, "unknown_task")
    http("GET", f"/v1/tasks/{id}/restart-points").problem(404, "unknown_task")
    http("POST", f"/v1/tasks/{id}/repair", body).problem(404, "unknown_task")


@pytest.mark.parametrize("protocol", ["native", "http"])
@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("starts", [False, True])
def test_only_operators_send_the_signal_and_it_is_audited(
    cluster, client, http, protocol, is_keyed, starts
):
    queue = new_queue("pay")
    task = client.enqueue(queue, b"x").uuid

    def is_accepted(token, name):
        key = {"idempotency_key": token} if is_keyed else {}
        if protocol == "http":
            start = {"queue": queue, "task": {"id": str(task), "payload": "x"}} if starts else {}
            path = "/v1/signals" if starts else f"/v1/tasks/{task}/signals"
            return http("POST", path, {"name": name, **key, **start}, token).status != 403
        with Client(cluster.addresses, token=token) as sender:
            try:
                if starts:
                    sender.signal_with_start(queue, NewTask(task.bytes, b"x"), name, **key)
                else:
                    sender.signal(task, name, **key)
            except Forbidden:
                return False
        return True

    operators = ["admin", "operate", "pay-operate"]
    assert [token for token in GRANTS if is_accepted(token, REPAIR_SIGNAL)] == operators
    assert audited_repairs(client, str(task)) == operators
    assert is_accepted("produce", "raftq.release")
    assert state_and_signals(client, task)[1] == [REPAIR_SIGNAL, "raftq.release"]


@pytest.mark.parametrize("more", [(), ("--arg", "month=5")])
def test_a_retry_from_a_step_lists_the_repeated_steps(client, task_command, http, id, more):
    points = http("GET", f"/v1/tasks/{id}/restart-points", token="view").json
    assert points == {"steps": ["pay-0", "pay-2"], "kept": {"pay-0": 0, "pay-1": 1, "pay-2": 1}}
    for selection in ([id], ["--queue", client.task(id).queue]):
        ended = task_command("retry", *selection, "--from-step", "pay-0", "--dry-run")
        assert people_in(ended.err) == [0, 2]
    task_command("retry", id, "--from-step", "typo", *more, code=2)
    assert state_and_signals(client, id) == UNCHANGED
    ended = task_command("retry", id, "--from-step", "pay-1", *more)
    assert (ended.out, people_in(ended.err)) == ("ready\n", [2])
