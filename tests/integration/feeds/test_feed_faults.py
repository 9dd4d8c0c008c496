"""Feeds through failovers, restarts, evictions and restores, and with scopes and groups."""

import asyncio
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.compatibility.released import THIRD_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.feeds import Emitter, batch, read_all, values_of
from tests.support.real_nodes.history import finish
from tests.support.real_nodes.installations import installation, one_per_group
from tests.support.real_nodes.nodes import new_queue, wait_until
from tests.support.real_nodes.old_and_new import back_up, members_option
from tests.support.real_nodes.secured import token_line

from raftq.client import Client, Conflict, UnknownTask
from raftq.client.transport.connection import open_connection
from raftq.client.transport.credentials import credentials
from raftq.client.transport.endpoints import parse_addresses
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import NotReady
from raftq.protocol.feeds import FeedCall, FeedCursor, FeedsCall, page_of

SMALL_MEMORY = """
from raftq.protocol import limits
limits.FEED_CACHE_BYTES, limits.FEEDS_RETAINED_BYTES_MAX = 5_000, 0
limits.RESULT_BYTES_KEPT_MAX = 1_000
from raftq.node.main import main
main()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("feeds")
    lines = f"{token_line('all', 'all')}\n{token_line('mail', 'mail')}:queue=mail*\n"
    (directory / "tokens").write_text(lines)
    settings = {"tokens-file": str(directory / "tokens"), "snapshot-entries": "20"}
    with LocalCluster(directory, settings=settings, program=("-c", SMALL_MEMORY)) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses, token="all", timeout=60) as client:
        yield client


def leader_of(cluster, client):
    named = set()
    wait_until(lambda: named.add(client.cluster().leader) or any(named), "a leader", 60)
    return next(node for node in cluster.nodes if node.id in named)


def follower_of(cluster, client):
    leader = leader_of(cluster, client)
    return next(node for node in cluster.nodes if node is not leader)


def ask(node, call, token="all"):
    """Return one node's own answer to a call."""

    async def run():
        (address,) = parse_addresses(node.native)
        ignore, secrets = (lambda *_: None), credentials(token, None, {})
        connection, _ = await open_connection(address, "test", 60, ignore, ignore, secrets)
        try:
            return await connection.call(call, 60_000)
        finally:
            connection.close()

    return asyncio.run(run())


def read_from(node, task):
    values, after = [], 0
    while after < len(task.values):
        page = page_of(ask(node, FeedCall(task.id, after)), after)
        values, after = values + values_of(page.records), page.position
    return values


def emit_many(task, count):
    for _ in range(count):
        task.emit(b"%d" % len(task.values) * 50)


def test_a_reader_misses_nothing_when_the_leader_dies(cluster, client):
    task = Emitter(client)
    with ThreadPoolExecutor(1) as pool:
        records = pool.submit(read_all, client, task.id)
        emit_many(task, 5)
        leader = leader_of(cluster, client)
        leader.kill()
        emit_many(task, 5)
        task.ack()
        assert values_of(records.result(60)) == task.values
    leader.start()
    cluster.wait_ready(60)
    assert read_from(leader, task) == task.values


def test_a_wait_for_a_value_continues_elsewhere_when_its_node_stops(cluster, client):
    task, leader = Emitter(client), leader_of(cluster, client)
    with ThreadPoolExecutor(1) as pool:
        head = pool.submit(client.feed_head, task.id, "url", wait=600)
        try:
            task.emit(b"a")
            leader.stop()
            task.emit(b"https://pay", name="url")
            assert [latest.value for latest in head.result(60).latest] == [b"https://pay"]
        finally:
            client.cancel(task.id)
    leader.start()
    cluster.wait_ready(60)


def test_a_node_that_has_lost_its_history_reads_from_its_peers(cluster, client):
    task, node = Emitter(client), follower_of(cluster, client)
    emit_many(task, 45)
    wait_until((node.directory / "snapshots" / "current.snapshot").exists, "a snapshot", 60)
    node.stop()
    shutil.rmtree(node.directory / "history")
    (node.directory / "history").touch()  # The node cannot even copy a history.
    node.start()
    try:
        cluster.wait_ready(60)
        assert read_from(node, task) == task.values
    finally:
        node.stop()
        (node.directory / "history").unlink()
        node.start()
        cluster.wait_ready(60)


def test_a_feed_outlives_its_outcome_in_memory_until_it_is_erased(client):
    task = Emitter(client)
    task.emit(b"https://pay", name="url")
    emit_many(task, 20)
    task.ack()

    def assert_complete():
        assert values_of(read_all(client, task.id)) == task.values
        assert [x.value for x in client.feed_head(task.id, "url").latest] == [b"https://pay"]

    assert_complete()
    finish(client, new_queue(), [b"x"] * 3, result=bytes(1_001))
    client.pause("idle")  # The next entry evicts.
    assert list(client.tasks(queue=task.queue)) == []
    assert_complete()
    client.erase(task.id)
    for read in (client.read_feed, client.feed_head):
        with pytest.raises(UnknownTask):
            read(task.id)


def test_items_that_no_node_has_become_a_gap(client):
    client.set_queue("unrecorded", history=0)
    task = Emitter(client, "unrecorded")
    emit_many(task, 20)
    task.ack()
    gap, *items = read_all(client, task.id)
    assert gap.kind == "gap" and values_of(items) == task.values[gap.position :] != []
    with pytest.raises(UnknownTask, match="in no history"):
        client.feed_head(task.id, "token")


def test_a_token_reads_and_writes_only_the_feeds_of_its_queues(cluster, client):
    foreign = Emitter(client, "pay")
    with Client(cluster.addresses, token="mail", timeout=60) as limited:
        own = Emitter(limited, "mail")
        results = limited.emit([batch(foreign.token, 0, b"x"), batch(own.token, 0, b"mail")])
        assert [result.error_code for result in results] == ["lease_lost", ""]
        foreign.emit(b"card")
        for read in (limited.read_feed, limited.feed_head):
            assert read(own.id).position == 1
            with pytest.raises(UnknownTask):
                read(foreign.id)
    own_number, foreign_number = (client.task(task.id).sequence for task in (own, foreign))
    cursors = [(own.id, own_number), (foreign.id, foreign_number), (own.id, foreign_number)]
    call = FeedsCall([FeedCursor(task_id, 0, sequence) for task_id, sequence in cursors])
    parts = ask(leader_of(cluster, client), call, "mail").parts
    assert [part is not None for _, part in parts] == [True, False, False]


def test_a_node_without_a_leader_sends_its_waiting_readers_away(cluster, client):
    task, node = Emitter(client), follower_of(cluster, client)
    sequence = ask(node, FeedCall(task.id)).sequence
    others = [other for other in cluster.nodes if other is not node]
    for other in others:
        other.send(signal.SIGSTOP)
    try:
        with pytest.raises(NotReady):
            ask(node, FeedsCall([FeedCursor(task.id, 0, sequence)], 120_000))
    finally:
        for other in others:
            other.send(signal.SIGCONT)
        cluster.wait_ready(60)


def test_a_restored_task_continues_its_feed(tmp_path):
    with LocalCluster(tmp_path / "old", size=1) as old, Client(old.addresses, timeout=60) as client:
        task = Emitter(client)
        task.emit(b"a", b"b")
        back_up(tmp_path / "with", old, "--history")
        back_up(tmp_path / "without", old)
        task.emit(b"lost")
        old_cursor = client.read_feed(task.id).cursor
    for name, expected in (("with", [b"a", b"b", b"c"]), ("without", [("gap", 2), b"c"])):
        new = LocalCluster(tmp_path / f"{name}-nodes", size=1)
        node = f"--node=n1={new.nodes[0].directory}"
        assert raftq_inside("restore", str(tmp_path / name), *members_option(new), node).code == 0
        with new, Client(new.addresses, timeout=60) as task.client:
            assert task.client.feed_head(task.id, "token").latest[0].value == b"b"
            with pytest.raises(Conflict):
                task.client.read_feed(task.id, 3)
            task.values = [b"a", b"b"]
            task.lease()
            task.emit(b"c")
            with pytest.raises(Conflict, match="restored"):  # Position 3 is another item now.
                task.client.read_feed(task.id, old_cursor, wait=60)
            task.ack()
            assert values_of(read_all(task.client, task.id)) == expected


def test_one_client_writes_and_follows_feeds_in_several_groups(tmp_path):
    with installation(tmp_path, 2, "chat") as (home, _), Client(home.addresses) as client:
        tasks = one_per_group(lambda: client.enqueue_spread("chat", [b"x"])[0], {0, 1})
        leases = {n: client.group(n).lease("chat", worker="w", count=100) for n in tasks}
        held = [lease for group in leases.values() for lease in group]
        pages = [client.read_feed(lease.task_id) for lease in held]
        client.emit([batch(lease.token, 0, lease.task_id) for lease in held])

        async def read(client, task_id, page):
            client._feed_call = None  # Only a shared poll can answer.
            try:
                return await client.read_feed(task_id, page.cursor, wait=60)
            finally:
                del client._feed_call

        for lease, first in zip(held, pages, strict=True):
            page = client.run(lambda c, lease=lease, first=first: read(c, lease.task_id, first))
            assert (values_of(page.records), page.origin) == ([lease.task_id], first.origin)
            client.ack(lease.token)
            assert client.read_feed(lease.task_id, page.cursor, wait=60).is_finished
            assert client.feed_head(lease.task_id).latest[0].value == lease.task_id


@pytest.mark.slow
def test_old_nodes_reject_feeds(tmp_path):
    release = unpack(THIRD_COMMIT)
    cluster = LocalCluster(tmp_path / "nodes", size=1)
    cluster.nodes = [UpgradableNode(cluster, 1, release)]
    with cluster, Client(cluster.addresses, timeout=60) as client:
        task = client.enqueue("chat", b"x")
        (lease,) = client.lease("chat", worker="w", lease="10m")
        assert not lease.keeps_feeds
        for use in (
            lambda: client.emit([batch(lease.token, 0, b"a")]),
            lambda: client.read_feed(task.id),
            lambda: client.feed_head(task.id),
        ):
            with pytest.raises(Conflict, match="too old for feeds"):
                use()
