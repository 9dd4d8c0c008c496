"""Lists of tasks show calls, which they look up with a search by ids."""

from uuid import uuid4

import pytest
from tests.support.real_nodes.history import finish, found, payload
from tests.support.real_nodes.shells import Shell

from raftq import App
from raftq.cli.output import terminal
from raftq.client import Client, InvalidRequest
from raftq.codecs import Encrypt
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart, SuspendItem


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("calls"), size=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


@pytest.fixture
def shell(cluster):
    return Shell(cluster)


def orders(*numbers):
    return [payload("fulfil", order=number) for number in numbers]


@pytest.mark.parametrize("width", [50, 80, 120, 200])
def test_waiting_orders_are_named_on_any_terminal(shell, client, monkeypatch, width):
    client.enqueue_many(shell.queue, [*orders(17), payload("fulfil", 18, "日本\x1b[2J" * 99)])
    for lease in client.lease(shell.queue, worker="w", count=2):
        client.suspend_many([SuspendItem(lease.token, "approval", signals=["approved"])])
    monkeypatch.setattr(terminal, "width_of", lambda _: width)
    text = shell.words("task", "list", "-q", shell.queue, "--signal", "approved")
    assert "fulfil(order=17)" in text and "fulfil(18, '日本" in text and "\x1b" not in text
    assert text.count("signal approved") == 2
    assert max(map(terminal.cells, text.splitlines())) <= width


def test_long_list_has_the_calls_of_finished_and_unfinished_tasks(shell, client, monkeypatch):
    finish(client, shell.queue, orders(*range(20)))
    client.enqueue_many(shell.queue, orders(20, 21))
    monkeypatch.setattr(limits, "TASKS_PER_SWEEP_MAX", 8)
    rows = shell.words("task", "list", "-q", shell.queue).splitlines()[1:]
    assert [row.split()[1] for row in rows] == [f"fulfil(order={n})" for n in range(21, -1, -1)]


def test_secret_encrypted_and_raw_payloads_stay_hidden(cluster, shell, client):
    app = App(cluster.addresses, codecs=[Encrypt("k" * 32)])

    @app.task(queue=shell.queue, name="pay")
    def pay(password: str) -> None: ...

    pay.enqueue("hunter2")
    app.close()
    client.enqueue_many(shell.queue, [payload("login", "ada", "hunter2", secret=[1]), b"hunter2"])
    text = shell.words("task", "list", "-q", shell.queue)
    assert "login('ada', ***)" in text and "pay(<encrypted>)" in text and "hunter2" not in text


def test_preview_names_only_tasks_that_the_action_would_change(shell, client):
    client.enqueue_many(shell.queue, orders(*range(8)))
    client.lease(shell.queue, worker="w")
    preview = shell("queue", "purge", shell.queue, "--dry-run")
    *rows, rest = preview.err.splitlines()
    assert [row.split()[1] for row in rows] == [f"fulfil(order={n})" for n in range(1, 6)]
    assert (rest, preview.out) == ("and 2 more", "7 tasks would be cancelled\n")
    assert "order=0" in shell.refused("task", "cancel", "-q", shell.queue, "--grace=1m", code=2)
    assert shell.json("queue", "purge", shell.queue, "--dry-run") == {"tasks": 7, "dry_run": True}


def test_workers_workflows_and_many_children_show_calls(shell, client):
    parent = str(client.enqueue(shell.queue, payload("ship", day=3)).uuid)
    (lease,) = client.lease(shell.queue, worker="w")
    children = [EnqueuePart(shell.queue, [*map(client.new_task, orders(*range(60)))])]
    client.checkpoint(lease.token, "spawn", b"\xc0", children=children)
    assert "ship(day=3)" in shell.words("worker", "list", "--tasks")
    assert "ship(day=3)" in shell.words("workflow", "list")
    assert "fulfil(order=59)" in shell.words("workflow", "show", parent)
    assert "fulfil(order=59)" in shell.words("task", "show", parent, "--all-steps")


def test_search_by_ids_has_pages_and_other_filters(shell, client):
    finish(client, shell.queue, orders(0, 1, 2))
    client.enqueue_many(shell.queue, orders(3, 4, 5))
    tasks = found(client, queue=shell.queue)[1:5]
    ids = [uuid4(), *[task.uuid for task in tasks * 2]]
    first = client.search(ids=ids, count=1)
    assert first.tasks + client.search(ids=ids, before=first.next_before).tasks == tasks
    assert found(client, ids=ids, states="done") == tasks[2:]
    assert found(client, ids=ids, name="other") == found(client, ids=[]) == []
    with pytest.raises(InvalidRequest, match="not both"):
        client.search("fulfil", ids=ids)


def test_crashes_are_listed_apart_from_the_limited_attempts(shell, client):
    client.enqueue(shell.queue, payload("render"), max_attempts=2)
    for is_crash in (False, True, True, True):
        (lease,) = client.lease(shell.queue, worker="w", wait="10s")
        client.fail(lease.token, "it broke", is_crash=is_crash, delay=0)
    assert "1/2 +3 crashed" in shell.words("task", "list", "-q", shell.queue)
