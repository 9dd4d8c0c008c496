"""An operator does what real nodes and `raftq doctor` recommend."""

import re
import shutil
from functools import partial

import pytest
from tests.support.advice.ledger import command_in
from tests.support.advice.nodes import (
    doctors_advice,
    offline,
    owe,
    raftq,
    restore_command,
    restore_only_node,
    start_error,
    wipe,
    work,
)
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.installations import clusters, installation
from tests.support.real_nodes.nodes import follower_of, gauge, state_hash, wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.options import NewTask
from raftq.protocol.placement import in_group
from raftq.storage.data_dir import IDENTITY_NAME


def test_retry_of_an_error_group(ledger, single):
    with Client(single.addresses) as client:

        def pay_all(queue):
            for lease in client.lease(queue, worker="w", count=2):
                ledger.paid[lease.uuid] += 1
                client.ack(lease.token)

        for queue, call in {"named": payload("rent"), "unnamed": b"rent"}.items():
            ledger.owed.update(client.enqueue(queue, call).uuid for _ in range(2))
            for lease in client.lease(queue, worker="w", count=2):
                client.fail(lease.token, "OSError", is_final=True)
            client.retry(lease.uuid)  # This one has the error too, but has since succeeded.
            pay_all(queue)
            errors = partial(raftq, single, "errors", "--queue", queue)
            wait_until(lambda errors=errors: "OSError" in errors(), "the history")
            raftq(single, *command_in(ledger.read(errors()), "retry"), "--yes")
            pay_all(queue)
    ledger.check()


def test_rebuilding_one_node(ledger, three):
    node = follower_of(three)

    def rebuild(advice):
        old, new = re.search(r"`mv (\S+) (\S+)`", advice).groups()
        shutil.move(old, new)
        node.start()
        three.wait_ready(60)
        alert = "raftq_state_mismatched_members"
        wait_until(lambda: not any(gauge(x, alert) for x in three.nodes), "the alert to end")
        state_hash(three)

    owe(ledger, three, "paid")
    work(ledger, three)
    node.directory.with_suffix(".faulty").write_text("pay lost")
    owe(ledger, three, "due")
    wait_until(lambda: not node.is_running, "the diverged node to exit")
    node.stop()
    node.directory.with_suffix(".faulty").unlink()
    ledger.read(doctors_advice(three.addresses, "rebuild"))
    rebuild(ledger.read(node.log.read_text()))

    node.kill()
    identity = node.directory / IDENTITY_NAME
    identity.write_bytes(identity.read_bytes()[:-4] + b"rust")
    ledger.read(start_error(node))
    identity.unlink()
    rebuild(ledger.read(start_error(node)))  # Both errors recommend an empty directory.

    node.kill()
    raftq(three, *command_in(ledger.read(doctors_advice(three.addresses, "gone")), "remove"))
    work(ledger, three)
    ledger.check()


def test_restore_after_a_lost_majority(ledger, three, backup):
    owe(ledger, three, "before")
    raftq(three, "backup", "take", backup)
    work(ledger, three)
    owe(ledger, three, "after")
    state_hash(three)
    three.kill_all()
    survivor, *emptied = three.nodes
    wipe(*emptied)
    for node in three.nodes:
        node.start()
        wait_until(node.view, "the node to respond")
    ledger.read(doctors_advice(three.addresses, "stop them"))
    three.kill_all()
    ledger.read(offline(*restore_command(three, backup), fails=True))
    wipe(survivor, *emptied)
    next_steps = ledger.read(offline(*restore_command(three, backup)))
    for node in emptied:
        offline(*command_in(next_steps, f"--node-id {node.id}")[:-1], node.directory)
    three.start()
    work(ledger, three)
    ledger.check(twice=["before"], lost=["after"])


def test_recovery_from_a_survivor(ledger, single, backup, tmp_path):
    owe(ledger, single, "paid")
    raftq(single, "backup", "take", backup)
    work(ledger, single)
    owe(ledger, single, "due")
    ledger.read(raftq(single, "backup", "take", backup, fails=True))
    raftq(single, "backup", "take", backup, "--overwrite")
    restore_only_node(single, backup)
    single.kill_all()
    ledger.read(offline("recover", single.nodes[0].directory, tmp_path / "new", "--yes-lose-data"))
    restore_only_node(single, tmp_path / "new")
    work(ledger, single)
    ledger.check()


def test_starting_empty(ledger, tmp_path):
    started = tmp_path / "started"
    with LocalCluster(tmp_path, size=1, settings={"started-file": str(started)}) as cluster:
        owe(ledger, cluster, "due")
        wipe(*cluster.nodes)
        assert f"remove {started}" in ledger.read(start_error(cluster.nodes[0]))
        started.unlink()
        cluster.start()
        work(ledger, cluster)
    ledger.check(lost=["due"])


def test_restore_of_a_split_cluster(ledger, tmp_path, backup):
    with clusters(tmp_path, 2) as (right, other):
        owe(ledger, right, "right")
        owe(ledger, other, "other")
        ledger.read(doctors_advice(f"{right.addresses},{other.addresses}", "restore"))
        raftq(right, "backup", "take", backup)
        other.kill_all()
        restore_only_node(right, backup)
        work(ledger, right)
    ledger.check(lost=["other"])


def test_resolving_a_dispute(ledger, three):
    owe(ledger, three, "agreed")
    state_hash(three)
    for node in three.nodes:
        node.directory.with_suffix(".faulty").write_text(f"right on-{node.id}")
    owe(ledger, three, "disputed", "right")
    advice = ledger.read(doctors_advice(three.addresses, "resolve-dispute"))
    for node in three.nodes:
        wait_until(lambda node=node: "state_disputed" in str(node.view()), "the dispute")
    raftq(three, *command_in(advice, "resolve-dispute"))
    work(ledger, three)
    work(ledger, three, "right")
    ledger.check(lost=["disputed"])


# ---------------------------------------------------------------- extra groups


@pytest.fixture
def groups(tmp_path, ledger):
    """Yield a home group, and an extra group that holds the payment `due`."""
    with installation(tmp_path, 2, "pay") as (home, extra):
        owe_in_group(ledger, home, "due")
        yield home, extra


def spread(home, queue):
    with Client(home.addresses) as client:
        client.spread_queue(queue)


def owe_in_group(ledger, home, payment):
    ledger.owed.add(payment)
    with Client(home.addresses, timeout=60) as client:
        client.enqueue_many("pay", [NewTask(in_group(client.new_id(), 1), payment.encode())])


def test_emptying_a_used_cluster_for_a_group(ledger, tmp_path):
    with clusters(tmp_path, 2) as (home, used):
        owe(ledger, used, "due")
        ledger.read(raftq(home, "group", "add", used.addresses, fails=True))
        wipe(*used.nodes)
        used.start()
        raftq(home, "group", "add", used.addresses)
        work(ledger, used)
    ledger.check(lost=["due"])


def test_retiring_a_group(ledger, groups):
    home, extra = groups
    with Client(extra.addresses) as client:
        client.fail(client.lease("pay", worker="w")[0].token, "OSError", is_final=True)
    spread(home, "new")
    ledger.read(raftq(home, "queue", "delete", "pay", fails=True))
    raftq(home, "queue", "move", "pay", "new", "--yes")
    retire = command_in(ledger.read(raftq(home, "group", "drain", 1)), "retire")
    assert command_in(ledger.read(doctors_advice(home.addresses, "retire")), "retire") == retire
    ledger.read(raftq(home, *retire, fails=True))
    raftq(home, "task", "retry", "--state", "dead", "--yes")
    work(ledger, extra, "new")
    raftq(home, *retire)
    ledger.read(raftq(home, "group", "add", extra.addresses, fails=True))
    wipe(*extra.nodes)
    extra.start()
    raftq(home, "group", "add", extra.addresses)
    work(ledger, extra, "new")
    ledger.check()


def test_abandoning_a_group(ledger, groups):
    home, extra = groups
    raftq(home, "group", "drain", 1)
    extra.kill_all()
    ledger.read(raftq(home, "group", "retire", 1, "--timeout", "2s", fails=True))
    raftq(home, "group", "retire", 1, "--force", "--yes", "--timeout", "2s")
    work(ledger, home)
    ledger.check(lost=["due"])
    extra.start()
    raftq(home, *command_in(ledger.read(doctors_advice(home.addresses, "to run them")), "add"))
    raftq(home, "group", "drain", 1)
    work(ledger, extra)
    raftq(home, "group", "retire", 1)
    ledger.check()


def test_adding_a_restored_group(ledger, groups, backup):
    home, extra = groups
    raftq(home, "backup", "take", backup)
    work(ledger, extra)
    ledger.read(restore_only_node(extra, f"{backup}.group1"))
    ledger.read(raftq(home, "group", "add", extra.addresses, fails=True))
    raftq(home, *command_in(ledger.read(doctors_advice(home.addresses, "--force")), "--force"))
    work(ledger, extra)
    ledger.check(twice=["due"])


def test_restoring_the_home_group(ledger, tmp_path, backup):
    with clusters(tmp_path, 3) as (home, extra, new):
        raftq(home, "backup", "take", backup)
        spread(home, "pay")
        raftq(home, "group", "add", extra.addresses)
        owe_in_group(ledger, home, "paid")
        work(ledger, extra)
        owe_in_group(ledger, home, "due")
        restore_only_node(home, backup)
        ledger.read(raftq(home, "group", "add", new.addresses, fails=True))
        raftq(home, "group", "add", extra.addresses, "--force")
        raftq(home, "group", "add", new.addresses, "--number", 2)
        ledger.owed.remove("due")  # It is still queued, as the next advice shows.
        ledger.check()
        ledger.owed.add("due")
        advice = ledger.read(doctors_advice(home.addresses, "purge"))
        raftq(home, *command_in(advice, "purge"), "--yes")
        work(ledger, extra)
    ledger.check(lost=["due"])


def test_restore_drill(ledger, groups, backup, single):
    home, extra = groups
    raftq(home, "backup", "take", backup)
    ledger.read(restore_only_node(single, backup))
    restore_only_node(single, backup, "--no-groups")
    raftq(single, "queue", "purge", "pay", "--yes")
    work(ledger, extra)
    ledger.check()
