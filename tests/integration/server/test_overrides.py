"""An operator overrides the limit of a task with the client, over HTTP or from a shell."""

import json
from uuid import uuid4

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import call
from tests.support.real_nodes.old_and_new import back_up, members_option

from raftq.client import Client, Conflict, KeyLimit, Rate
from raftq.local_cluster import LocalCluster
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask
from raftq.protocol.wire.envelope import call_payload
from raftq.testing.memory.cluster import Cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


@pytest.fixture
def queue():
    return f"q{uuid4().hex}"


@pytest.fixture
def limit(cluster):
    return lambda line: raftq_inside("limit", *line.split(), RAFTQ_ADDRESSES=cluster.addresses)


def overrides(client, queue):
    return {(x.name, x.fair_key): x.limit for x in client.queue_limits(queue).overrides}


def declare(client, queue, total, per_fair_key):
    declaration = DeclareLimit(queue, total, per_fair_key, [LimitedTask(queue, "export")])
    client.run(lambda inner: inner._declare_limit(declaration))


def enqueue(client, queue, tenants):
    for tenant in tenants:
        client.enqueue(queue, call_payload("export", [], {}), fair_key=tenant)


def leased_tenants(client, queue):
    leases = client.lease(queue, worker="test", count=100, lease="1h")
    return "".join(sorted(client.task(lease.uuid).options.fair_key for lease in leases))


def test_http_sets_and_removes_overrides(cluster, client, queue):
    node, path = cluster.nodes[0], f"/v1/queues/{queue}/overrides/a%2Fb%20c"
    assert call(node, "PUT", path, {"concurrency": 1}).json["is_changed"]
    assert call(node, "PUT", f"{path}?fair_key=7", {"rate": {"count": 2}}).json["is_changed"]
    for query, body in [("?fair_key=", {}), ("?tenant=7", {}), ("", {"concurrency": 0})]:
        assert call(node, "PUT", path + query, body).status == 400
    assert overrides(client, queue) == {
        ("a/b c", None): KeyLimit(1),
        ("a/b c", "7"): KeyLimit(rate=Rate(2)),
    }
    assert call(node, "DELETE", f"{path}?fair_key=7").json["is_changed"]
    assert overrides(client, queue) == {("a/b c", None): KeyLimit(1)}


def test_the_command_keeps_omitted_options_and_removes_only_what_it_names(client, queue, limit):
    enqueue(client, queue, "aaa")
    line = f"override export -q {queue}"
    assert (limit(f"{line} --concurrency 2").err, leased_tenants(client, queue)) == ("", "aa")
    shown = json.loads(limit(f"{line} --rate 9/s --json").out)
    assert (shown["limit"]["concurrency"], shown["limit"]["rate"]["count"]) == (2, 9)
    assert [limit(line + x).code for x in ("", " --remove --rate 1/s")] == [2, 2]
    assert limit(f"{line} --fair-key a --remove").code == 3
    assert limit(f"{line} --remove").out == "removed\n"
    assert leased_tenants(client, queue) == "a"


def test_the_command_warns_of_an_unknown_name_or_queue_but_sets_the_override(client, queue, limit):
    enqueue(client, queue, "a")
    client.enqueue(queue, b"", name="raw")
    assert limit(f"override raw -q {queue} --rate 1/s").err == ""
    for name, target, meant in [("exprot", queue, "export"), ("export", queue[:-1], queue)]:
        ended = limit(f"override {name} -q {target} --concurrency 1")
        assert ended.code == 0 and f"did you mean {meant!r}" in ended.err
        assert overrides(client, target)[name, None] == KeyLimit(1)


def test_a_key_with_only_a_limit_per_fair_key_is_listed_and_removed(client, queue, limit):
    declare(client, queue, NO_LIMIT, KeyLimit(1))
    enqueue(client, queue, "aab")
    assert leased_tenants(client, queue) == "ab"
    (row,) = [line for line in limit("list").out.splitlines() if queue in line]
    assert row.split() == [queue, "none", "none", "2", "1", "1", "none"]
    assert limit(f"set {queue} --concurrency 9").code == 0
    assert leased_tenants(client, queue) == ""
    declare(client, queue, NO_LIMIT, KeyLimit(1))
    assert limit(f"remove {queue}").code == 0
    assert leased_tenants(client, queue) == "a"


def test_a_spread_queue_rejects_an_override(client, queue):
    client.spread_queue(queue)
    with pytest.raises(Conflict, match="spread"):
        client.set_override(queue, "export", concurrency=1)
    assert overrides(client, queue) == {}


def test_an_in_memory_cluster_enforces_an_override():
    with Cluster(start_at_ms=1_800_000_000_000).client() as client:
        enqueue(client, "exports", "aabb")
        assert client.set_override("exports", "export", fair_key="a", concurrency=1)
        assert leased_tenants(client, "exports") == "abb"
        assert client.queue_limits("exports").parked == 1


@pytest.mark.failover
def test_overrides_survive_a_declaration_a_failover_and_a_restore(tmp_path, queue):
    with LocalCluster(tmp_path / "old") as old, Client(old.addresses) as client:
        declare(client, queue, NO_LIMIT, KeyLimit(2))
        client.set_override(queue, "export", fair_key="a", concurrency=3)
        client.set_override(queue, "export", concurrency=5)
        declare(client, queue, KeyLimit(9), KeyLimit(1))
        enqueue(client, queue, "aaaabbcc")
        back_up(tmp_path / "saved", old)
        old.wait_leader().kill()
        assert leased_tenants(client, queue) == "aaabc"
        stored = overrides(client, queue)
    new = LocalCluster(tmp_path / "new", 1)
    options = (*members_option(new), f"--node=n1={new.nodes[0].directory}")
    assert raftq_inside("restore", str(tmp_path / "saved"), *options).code == 0
    with new, Client(new.addresses) as client:
        client.resume(queue)
        assert overrides(client, queue) == stored
        enqueue(client, queue, "def")
        assert len(leased_tenants(client, queue)) == 5
