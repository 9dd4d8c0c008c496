"""An operator follows the advice for damage, shortages and mistakes that are hard to cause.

Where only a bug causes such a state, the test calls the code that reports it.
"""

import errno
import os
import shutil
from functools import partial
from types import SimpleNamespace

import pytest
import typer
from tests.support.advice.ledger import command_in
from tests.support.advice.nodes import (
    doctors_advice,
    offline,
    owe,
    raftq,
    restore_all_nodes,
    restore_only_node,
    start_error,
    wipe,
    work,
)
from tests.support.deployment.api_server import api_server
from tests.support.deployment.chart import render
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.installations import clusters
from tests.support.real_nodes.nodes import follower_of, state_hash, wait_until

from raftq.app.codecs.encryption import Key
from raftq.app.errors import UndecodableValue
from raftq.cli.backups.directory import BackupDirectory
from raftq.client import Client
from raftq.consensus.background.forked_child import ForkedChild
from raftq.consensus.state_machine.payload_store import PayloadStore
from raftq.core.machine import Machine
from raftq.core.snapshots.load import load
from raftq.core.state.effects import GrantedTask
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord, RateLimited
from raftq.server.admission import reserve
from raftq.storage.data_dir import IDENTITY_NAME


def error_of(kind, function, *arguments):
    with pytest.raises(kind) as caught:
        function(*arguments)
    return str(caught.value)


def snapshot_with_damage():
    def read_damaged_file():
        raise CorruptRecord("a test has damaged this file")

    child = ForkedChild()
    child.start(read_damaged_file)
    wait_until(lambda: child.poll() is not None, "the child to exit")


def test_rebuilding_a_node_with_damaged_state(ledger, three):
    store, snapshot = PayloadStore(lambda _: b""), SimpleNamespace(read=lambda _: b"rust")
    machine = SimpleNamespace(_table=SimpleNamespace(payloads=store))
    for function, *arguments in [
        (snapshot_with_damage,),
        (store.restore, [(1, b"due")]),
        (store.payload, 0, bytes(16), 0),
        (store._read, snapshot, 0),
        (Machine._with_payload, machine, GrantedTask(bytes(16), "pay", 1, 1, 1, 1, 0, 1)),
        (load, None, [b"rust"]),
    ]:
        ledger.read(error_of(CorruptRecord, function, *arguments))
    owe(ledger, three, "paid")
    work(ledger, three)
    owe(ledger, three, "due")
    wipe(node := three.wait_leader())
    node.start()
    state_hash(three)
    work(ledger, three)
    ledger.check()


def test_restore_of_a_changed_encrypted_value(ledger, single, backup):
    key = Key(os.urandom(32))
    ledger.read(error_of(UndecodableValue, key.decrypt, key.encrypt(b"due") + b"rust"))
    owe(ledger, single, "before")
    raftq(single, "backup", "take", backup)
    work(ledger, single)
    owe(ledger, single, "after")
    restore_only_node(single, backup)
    work(ledger, single)
    ledger.check(twice=["before"], lost=["after"])


def test_separating_the_files_of_two_clusters(ledger, tmp_path, backup):
    with clusters(tmp_path, 2) as (mixed, other):
        owe(ledger, mixed, "due")
        owe(ledger, other, "other")
        raftq(mixed, "backup", "take", backup)
        restore_only_node(mixed, backup)  # The directory now has a snapshot with its cluster's id.
        mixed.kill_all()
        identity, others = (x.nodes[0].directory / IDENTITY_NAME for x in (mixed, other))
        right = identity.read_bytes()
        shutil.copy(others, identity)
        ledger.read(start_error(mixed.nodes[0]))
        identity.write_bytes(right)
        mixed.start()
        work(ledger, mixed)
        work(ledger, other)
    ledger.check()


def test_keeping_a_replaced_node_stopped(ledger, three, tmp_path):
    def swap_directories():
        node.kill()
        shutil.move(node.directory, tmp_path / "swapped")
        shutil.move(spare, node.directory)
        shutil.move(tmp_path / "swapped", spare)

    owe(ledger, three, "paid")
    state_hash(three)
    node, spare = follower_of(three), tmp_path / "spare"
    spare.mkdir()
    swap_directories()
    node.start()
    state_hash(three)
    doctor = partial(raftq_inside, "doctor", "-a", three.addresses)
    wait_until(lambda: doctor().code == 0, "the end of the probation", 60, 0.2)
    work(ledger, three)
    owe(ledger, three, "due")
    swap_directories()
    ledger.read(start_error(node))
    work(ledger, three)
    ledger.check()


def test_recovery_from_another_survivor(ledger, three, backup):
    diverged, survivor = follower_of(three), three.wait_leader()
    diverged.directory.with_suffix(".faulty").write_text("pay lost")
    owe(ledger, three, "due")
    wait_until(lambda: not diverged.is_running, "the diverged node to exit")
    three.kill_all()
    diverged.directory.with_suffix(".faulty").unlink()
    ledger.read(offline("recover", diverged.directory))
    offline("recover", survivor.directory, backup, "--yes-lose-data")
    restore_all_nodes(three, backup)
    work(ledger, three)
    ledger.check()


def test_restore_while_an_empty_node_waits_to_join(ledger, three, backup):
    owe(ledger, three, "before")
    raftq(three, "backup", "take", backup)
    work(ledger, three)
    owe(ledger, three, "after")
    wipe(*three.nodes)
    three.settings["join"] = "true"
    three.nodes[0].start()
    ledger.read(doctors_advice(three.addresses, "lost their data"))
    del three.settings["join"]
    restore_all_nodes(three, backup)
    work(ledger, three)
    ledger.check(twice=["before"], lost=["after"])


def test_emptying_a_cluster_with_values_for_a_group(ledger, tmp_path):
    ledger.owed.add("stored")
    with clusters(tmp_path, 2) as (home, used):
        with Client(used.addresses) as client:
            client.set_value("payment", b"stored", ttl="1h")
        ledger.read(raftq(home, "group", "add", used.addresses, fails=True))
        wipe(*used.nodes)
        used.start()
        with Client(used.addresses) as client:
            ledger.paid.update(x.decode() for x in client.values("payment").values())
        raftq(home, "group", "add", used.addresses)
    ledger.check(lost=["stored"])


def test_starting_a_pod_without_data(ledger, single, tmp_path, capsys):
    volume, node = tmp_path / "volume", single.nodes[0]
    with api_server(tmp_path / "api") as server:
        assert server.run_claim(render(None), "raftq-0", volume) == 0
        owe(ledger, single, "due")
        shutil.rmtree(volume)
        wipe(node)  # This stands for the pod's node.
        assert server.run_claim(render(None), "raftq-0", volume) != 0
        del server.stored["configmaps"][ledger.read(capsys.readouterr().err).split()[-1]]
        assert server.run_claim(render(None), "raftq-0", volume) == 0
    single.start()
    work(ledger, single)
    ledger.check(lost=["due"])


def test_deleting_backups_from_a_full_volume(ledger, single, tmp_path, capsys):
    def save(_file):
        raise OSError(errno.ENOSPC, "full")

    root = tmp_path / "backups"
    owe(ledger, single, "due")
    raftq(single, "backup", "take", root, "--keep", 2)
    with (directory := BackupDirectory(root)).locked(), pytest.raises(typer.Exit):
        directory.add(SimpleNamespace(save=save, measure=lambda: 2**60), ["other"], 2)
    listing = raftq(single, *command_in(ledger.read(capsys.readouterr().err), "list"))
    (listed,) = [path for path in root.iterdir() if path.is_dir() and path.name in listing]
    shutil.rmtree(listed)
    raftq(single, "backup", "take", root, "--keep", 2)
    work(ledger, single)
    ledger.check()


def test_cancelling_started_tasks_to_free_memory(shop):
    new, machine = shop.place("new", delay="1h"), shop.broker._machine
    shop.place("started", True)
    shop.work()
    no_room = SimpleNamespace(left=lambda *_: 0)
    check = reserve.Reserve(room=no_room).check_unpacking
    shop.ledger.read(error_of(RateLimited, check, [machine.record_of(new.id.bytes)], machine))
    shop.raftq("task", "cancel", "--state", "waiting", "--yes")
    shop.check(lost=["ship-started"])


def test_deleting_values_from_a_full_store(shop, monkeypatch):
    shop.ledger.owed |= {"old", "new"}
    shop.client.set_value("old", b"old", ttl="1h")
    monkeypatch.setattr(limits, "VALUES_KEPT_MAX", 1)
    shop.ledger.read(str(reserve._value_store_error("new", 3, shop.broker._machine)))
    shop.client.delete_values("old")
    shop.client.set_value("new", b"new", ttl="1h")
    shop.ledger.paid.update(x.decode() for x in shop.client.values(["old", "new"]).values())
    shop.check(lost=["old"])
