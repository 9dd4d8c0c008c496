"""Releasing a task and changing the backup alert are audited for every role, on every route."""

from urllib.parse import quote

import pytest
from tests.integration.server.test_roles import ask, http
from tests.support.real_nodes.nodes import new_queue
from tests.support.real_nodes.own_tokens import line

from raftq.client import Client, RaftqError
from raftq.local_cluster import LocalCluster
from raftq.protocol import commands, values
from raftq.protocol.options import NewTask
from raftq.protocol.steps import RELEASE_SIGNAL
from raftq.protocol.values import BACKUP_DEADLINE_KEY, BACKUP_SHORTAGE_KEY

ROLES = ("produce", "work", "operate", "admin")
WRITES = {
    "set": lambda key: values.SetValue(key, 0, b"s3cret"),
    "set with a TTL": lambda key: values.SetValue(key, 60_000, b"7"),
    "result": lambda key: values.SetResult(key, 60_000, b"7"),
    "add": lambda key: values.AddToValue(key, 10**9, 0),
    "delete": lambda key: values.DeleteValues([*(f"{n:0100}" for n in range(20)), key]),
    "PUT": lambda key: (f"PUT /v1/values/{quote(key)}", {"value": "s3cret", "ttl_ms": 0}),
    "POST": lambda key: (f"POST /v1/values/{quote(key)}/add", {"amount": 1, "ttl_ms": 0}),
    "DELETE": lambda key: (f"DELETE /v1/values/{quote(key)}", None),
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("audit")
    lines = [line(role, f":role={role}") for role in (*ROLES, "view")]
    lines += [line("scoped", ":role=produce:queue=q-*"), line("setup")]
    (directory / "tokens").write_text("\n".join(lines))
    with LocalCluster(directory, 1, settings={"tokens-file": str(directory / "tokens")}) as cluster:
        yield cluster.nodes[0]


@pytest.fixture(scope="module")
def client(node):
    with Client(node.native, token="setup", timeout=60) as client:
        yield client


def entries_of(node, client, token, request):
    """Send a native call or an HTTP request, and return the audit entries that it has added."""
    after = max((change.number for change in client.changes("n1")), default=0)
    if isinstance(request, tuple):
        assert http(node, token, *request).status < 300
    else:
        assert not isinstance(ask(node, token, request), RaftqError)
    return client.changes("n1", after=after)


@pytest.mark.parametrize("route", WRITES)
@pytest.mark.parametrize("key", [BACKUP_DEADLINE_KEY, BACKUP_SHORTAGE_KEY, "raftq:other"])
def test_only_writes_of_the_backup_keys_are_audited(node, client, route, key):
    for role in ROLES:
        client.set_value(key, b"1", ttl=None)
        entries = entries_of(node, client, role, WRITES[route](key))
        expected = [] if key == "raftq:other" else [(role, True)]
        assert [(entry.who, key in entry.what) for entry in entries] == expected
        assert "s3cret" not in str(entries) and "czNjcmV0" not in str(entries)


def test_a_write_without_an_effect_is_not_audited(node, client):
    client.set_value(BACKUP_DEADLINE_KEY, b"1", ttl=None)
    for request in (
        values.SetValue(BACKUP_DEADLINE_KEY, 0, b"99", if_absent=True),
        values.AddToValue(BACKUP_DEADLINE_KEY, 5, 0, at_most=2),
    ):
        assert not entries_of(node, client, "produce", request)


def test_renewals_are_listed_only_if_they_change_the_writer_or_extend_the_interval(node, client):
    def is_listed(token, value):
        request = values.SetValue(BACKUP_DEADLINE_KEY, 0, value)
        return bool(entries_of(node, client, token, request))

    client.delete_values(BACKUP_DEADLINE_KEY)
    logged = node.log.read_text().count('"changed"')
    renewals = (b"7190000", b"7199000", b"7100000")
    assert [is_listed("admin", value) for value in renewals] == [True, False, False]
    assert node.log.read_text().count('"changed"') == logged + 3
    assert is_listed("admin", b"72000000")
    assert is_listed("produce", b"7190000") and is_listed("admin", b"7190000")
    assert is_listed("admin", b"-1") and is_listed("admin", b"7190000")


@pytest.mark.parametrize("protocol", ["native", "http"])
@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("starts", [False, True])
def test_a_release_is_audited_and_a_programs_other_signals_are_not(
    node, client, protocol, is_keyed, starts
):
    def operations(token, name):
        queue = new_queue()
        id = client.enqueue(queue, b"").uuid
        if protocol == "http":
            body = {"name": name} | ({"idempotency_key": str(id)} if is_keyed else {})
            start = {"queue": queue, "task": {"id": str(id)}} if starts else {}
            request = "POST /v1/signals" if starts else f"POST /v1/tasks/{id}/signals", body | start
        else:
            kind = [
                [commands.Signal, commands.KeyedSignal],
                [commands.SignalWithStart, commands.KeyedSignalWithStart],
            ][starts][is_keyed]
            target = [commands.EnqueuePart(queue, [NewTask(id.bytes, b"")])] if starts else id.bytes
            request = kind(target, name, b"", *[str(id)] * is_keyed)
        entries = entries_of(node, client, token, request)
        assert all(entry.who == token and str(id) in entry.what for entry in entries)
        return [entry.operation for entry in entries]

    for token in (*ROLES, "scoped"):
        assert operations(token, RELEASE_SIGNAL) == ["release"]
    assert not operations("produce", "paid") and not operations("work", "paid")
