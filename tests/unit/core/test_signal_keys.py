"""A signal with an idempotency key arrives once."""

from tests.support.state_machine.machines import task_id
from tests.support.state_machine.reloading import Cluster

from raftq.core.state.signal_keys import SignalKeys
from raftq.protocol import limits
from raftq.protocol.commands import (
    AgainItem,
    Cancel,
    EndRuns,
    EnqueuePart,
    KeyedSignal,
    KeyedSignalWithStart,
)
from raftq.protocol.fields import OnConflict
from raftq.protocol.history import Erase
from raftq.protocol.idempotency import key_from_caller
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Done

ID = task_id(1)
SIGNAL = KeyedSignal(ID, "go", b"", "key")


def test_a_duplicate_succeeds_after_a_round_the_end_and_the_eviction():
    cluster = Cluster()
    assert cluster.one(SIGNAL).code == "unknown_task"
    cluster.add(1)
    assert cluster.one(SIGNAL) == Done(True, 0)
    for change in (EndRuns([AgainItem(cluster.take().token, b"x")]), Cancel([ID]), Erase(ID)):
        cluster.one(change)
        assert cluster.one(SIGNAL) == Done(False, 0)


def test_a_key_belongs_to_one_task_and_one_name():
    cluster = Cluster()
    cluster.add(1), cluster.add(2)
    for number, name in ((1, "a"), (1, "b"), (2, "a")):
        assert cluster.one(KeyedSignal(task_id(number), name, b"", "key")) == Done(True, 0)


def test_a_duplicate_starts_no_successor():
    cluster, options = Cluster(), TaskOptions(unique_key="u", on_conflict=OnConflict.EXISTING)
    for number in (1, 2):
        part = EnqueuePart("q", [NewTask(task_id(number), b"", options=options)])
        (task,) = cluster.one(KeyedSignalWithStart([part], "go", b"", "key")).tasks
        assert (task.id, task.created) == (ID, number == 1)
        cluster.one(Cancel([ID]))


def test_the_oldest_keys_are_evicted(monkeypatch):
    monkeypatch.setattr(limits, "SIGNAL_KEYS_MAX", 4_096)
    store, keys = SignalKeys(), [key_from_caller(b"%d" % n).id for n in range(20_000)]
    for key in keys:
        store.add(key, ID)
    kept = [key for key in keys if store.receiver(key) == ID]
    assert len(kept) == 4_096 and kept[-100:] == keys[-100:]
