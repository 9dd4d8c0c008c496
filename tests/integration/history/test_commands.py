"""The commands that answer questions from the history."""

import json

import pytest
from tests.support.real_nodes.history import finish, payload, traced
from tests.support.real_nodes.shells import Shell, Terminal

from raftq import App
from raftq.client import AsyncClient, Client, ForgottenTask
from raftq.codecs import Encrypt
from raftq.local_cluster import LocalCluster
from raftq.protocol.history import AttemptReport
from raftq.protocol.wire.envelope import call_text

HOSTILE = "\x1b[2J\u202e\x9b"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("commands"), size=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


@pytest.fixture
def shell(cluster):
    return Shell(cluster)


def fail(client, queue, error, worker="w1", **how):
    (lease,) = client.lease(queue, worker=worker, wait=10)
    client.fail(lease.token, error, **how)
    return lease


def test_a_search_stops_at_its_limit_but_an_export_is_complete(shell, client):
    finish(client, shell.queue, [payload("mail", f"user{n}@example.org") for n in range(60)])
    search = ("search", "-q", shell.queue)
    (line,) = shell.words(*search, "USER7@", "example", "--since", "1h").splitlines()
    assert "mail('user7@example.org')" in line and "done" in line
    limited = shell(*search)
    assert len(limited.out.splitlines()) == 50 and "--all" in limited.err
    exported = [json.loads(each) for each in shell.words(*search, "--json").splitlines()]
    assert len({each["id"] for each in exported}) == 60
    assert shell.words(*search, "--until", "1h") == shell.words(*search, "-s", "dead,ready") == ""
    assert "retrying" in shell.refused(*search, "-s", "gone", code=2)


def test_failing_tasks_are_visible_everywhere(shell, client):
    queue = shell.queue
    for number in range(6):
        client.enqueue(queue, payload("resize", number))
        fail(client, queue, traced("OSError", f"cannot read img{number}.jpg"), delay="1h")
    client.enqueue(queue, payload("resize", 6), delay="1h")

    findings = shell.json("doctor", code=1)["findings"]
    assert {x["code"] for x in findings if queue in x["text"]} == {"failing_task", "retrying_tasks"}
    (group,) = shell.json("errors", "--queue", queue)["groups"]
    assert group["count"] == 6 and group["group"] in shell.words("errors", "-q", queue)
    grouped = shell.words("search", "-q", queue, "-s", "retrying", "--error-group", group["group"])
    assert len(grouped.splitlines()) == 6
    assert shell.json("stats", "-q", queue, "--span", "day")["names"][0]["failures"] == 6
    assert "100.0%" in shell.words("stats", "-q", queue)
    retrying = ("task", "list", "-q", queue, "-s", "retrying")
    assert shell.json(*retrying, "--count") == {"matched": 6}
    assert shell.json(*retrying, "-n", "5")["has_more"]
    head, *rows = (each.split() for each in shell.words("queue", "list").splitlines())
    assert [row[head.index("retrying")] for row in rows if row[0] == queue] == ["6"]
    top = shell.json("top", "--once")["queues"]
    assert [each["retrying"] for each in top if each["queue"] == queue] == [6]
    assert " retry " in shell.words("top", "--once")


def test_a_task_that_is_only_in_the_history_is_shown_until_it_is_erased(shell, client, monkeypatch):
    queue = shell.queue
    task = client.enqueue(queue, payload("mail", "ada@example.org", "hunter2", secret=[1]))
    first = fail(client, queue, traced("OSError", "no route"), "first", delay=0)
    client.report_attempts([AttemptReport(task.id, first.token, queue, "connecting\n")])
    client.ack(client.lease(queue, worker="second", wait=10)[0].token)

    async def evicted(*_, **__):
        raise ForgottenTask("the outcome was evicted")

    monkeypatch.setattr(AsyncClient, "task", evicted)  # A real eviction takes 20 seconds.
    id = str(task.uuid)
    text = shell.words("status", id)
    for part in ("mail('ada@example.org', ***)", "first", "second", "no route", "connecting"):
        assert part in text
    shown = shell.json("status", id, "--no-arguments")
    assert shown["state"] == "done" and len(shown["record"]["attempts"]) == 2
    assert "ada@" not in json.dumps(shown)
    assert shell.words("task", "erase", id) == "erased\n"
    shell.refused("status", id, code=3)


def test_a_dead_task_is_retried_with_edited_arguments(shell, client):
    task = client.enqueue(shell.queue, payload("mail", "typo", "hunter2", secret=[1], copies=1))
    retry = ("task", "retry", str(task.uuid), "--arg")
    shell.refused(*retry, "0=x", code=6)
    fail(client, shell.queue, "ValueError: no", is_final=True)
    shell.refused(*retry, "2=x", code=2)
    shell.refused(*retry, "x", code=2)
    assert shell.words(*retry, "0=ada@example.org", "--arg", "copies=2") == "ready\n"
    stored = client.payload(task.id)
    assert call_text(stored) == "mail('ada@example.org', ***, copies=2)" and b"hunter2" in stored


def test_a_retry_with_edited_arguments_warns_of_the_old_key(shell, client):
    task = client.enqueue(shell.queue, payload("mail", "typo"), unique_key="mail-typo")
    fail(client, shell.queue, "ValueError: no", is_final=True)
    retried = shell("task", "retry", str(task.uuid), "--arg", "0=ada")
    assert retried.out == "ready\n" and "unique_key 'mail-typo'" in retried.err


@pytest.mark.parametrize("encrypts", [False, True])
def test_a_call_warns_that_it_skips_the_encryption_of_its_app(shell, monkeypatch, encrypts):
    app = App(codecs=[Encrypt(Encrypt.new_key())] if encrypts else [])
    app.task(name="mail", queue=shell.queue)(lambda: None)
    monkeypatch.setattr("raftq.app.application.loading.load_app", lambda _: app)
    called = shell("call", "mail", "--app", "shop:app")
    assert called.out and ("unencrypted" in called.err) == encrypts


def test_workflows_and_the_runs_of_a_schedule_are_listed(shell, client):
    queue = shell.queue
    client.set_schedule(queue, queue, payload("report"), every="1s", overlap="skip")
    fail(client, queue, "ValueError: no data", is_final=True)
    client.delete_schedule(queue)
    assert shell.json("schedule", "runs", queue)["runs"][-1]["state"] == "dead"
    assert "ValueError: no data" in shell.words("schedule", "runs", queue)
    shell.refused("schedule", "runs", "absent", code=3)

    parent = client.enqueue(queue, payload("fetch"))
    shell.refused("workflow", "show", str(parent.uuid), code=3)
    child = client.enqueue(queue, payload("store"), depends_on=[parent.id])
    assert shell.json("workflow", "list", "-n", "1")["workflows"][0]["id"] == str(parent.uuid)
    last = shell.words("workflow", "show", str(child.uuid)).splitlines()[-1]
    assert last.split() == ["2", str(child.uuid), "store()", queue, "blocked", "1"]


def test_a_queue_gets_its_own_retention_and_returns_to_the_default(shell, client):
    assert "30d" in shell.words("queue", "set", shell.queue, "--create", "--history", "30d")
    assert client.queue(shell.queue).history_ms == 30 * 86_400_000
    shell.words("queue", "set", shell.queue, "--history", "default")
    assert client.queue(shell.queue).history_ms is None


def test_stored_text_cannot_control_the_terminal(shell, client, cluster):
    queue = shell.queue
    task = client.enqueue(queue, payload("mail", HOSTILE * 20))
    lease = fail(client, queue, f"Bad{HOSTILE}: {HOSTILE}", delay="1h")
    client.report_attempts([AttemptReport(task.id, lease.token, queue, HOSTILE)])
    for line in (f"search -q {queue}", f"errors -q {queue}", f"status {task.uuid}"):
        for ended in (shell(*line.split()), shell(*line.split(), "--json")):
            assert "202e" in ended.out and not set("\x1b\u202e\x9b") & set(ended.out + ended.err)
    variables = {"RAFTQ_ADDRESSES": cluster.addresses, "NO_COLOR": "1", "COLUMNS": ""}
    with Terminal("search", "-q", queue, columns=60, **variables) as terminal:
        assert terminal.wait() == 0
    assert max(map(len, terminal.output.splitlines())) <= 60
