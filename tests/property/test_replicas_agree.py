"""Replicas that apply the same entries agree, whichever of them is read or reloaded.

The examples are derived from a fixed seed; `--hypothesis-profile=thorough` tries many more.
"""

import inspect
from array import array
from collections import deque
from enum import Enum

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Struct
from tests.support.compatibility.recorded_entries import make_bounds_small
from tests.support.examples import examples
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.machines import START_AT_MS, effects_of, entry, task_id
from tests.support.state_machine.play import Play
from tests.support.state_machine.samples import given_sample

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import Enqueue, Lease, SetTimeBack
from raftq.protocol.options import NewTask, TaskFilter
from raftq.protocol.wire.entries import EntryIdempotencyKey
from raftq.selftest import reads

DAY_MS = 86_400_000
ENTRIES_PER_EXAMPLE = 20


def histories_of(usual):
    """Return lists of entries, whose commands are partly of any kind."""
    commands = some.weighted(usual, usual, some.weighted(*some.KINDS.values()))
    entries = st.tuples(
        st.lists(commands, min_size=1, max_size=4),
        st.sampled_from([0, 0, 0, 1, 400, 1_000, 5_000]),
        st.sampled_from([0, 0, 0, 1, 400, 1_000, 5_000, DAY_MS]),
        st.none() | some.marks,
    )
    return st.lists(entries, min_size=ENTRIES_PER_EXAMPLE, max_size=ENTRIES_PER_EXAMPLE)


def contents(value, seen=None):
    """Return a comparable copy of everything that an object refers to, caches included."""
    seen = set() if seen is None else seen
    if value is None or isinstance(value, int | str | bytes | Enum):
        return value
    if isinstance(value, bytearray | array):
        return bytes(value)
    if isinstance(value, set | frozenset):
        return sorted(value)
    if isinstance(value, dict):
        return [(key, contents(item, seen)) for key, item in value.items()]
    if isinstance(value, list | tuple | deque):
        return [contents(item, seen) for item in value]
    if callable(value) or id(value) in seen:
        return id(value) if not inspect.ismethod(value) else None
    seen.add(id(value))
    if isinstance(value, Struct):
        names = value.__struct_fields__
    else:
        names = [*getattr(value, "__slots__", ()), *getattr(value, "__dict__", ())]
    # `work` only decides when to yield to the event loop.
    return [(name, contents(getattr(value, name), seen)) for name in names if name != "work"]


class Replicas:
    """Three state machines: one is never read, one is read all the time, and one is reloaded."""

    def __init__(self):
        self.unread = Machine()
        self.read = Machine(pause=self._read_in_pause)
        self.reloaded = Machine()
        self.index = 0
        self.reads_in_pauses = 0
        self._is_reading = False

    def apply(self, raw):
        self.index += 1
        outcomes = []
        for machine in (self.unread, self.read, self.reloaded):
            applied = machine.apply(raw, self.index)
            assert applied.rejected is None and applied.errors == 0, applied
            replies = [machine.answer(reply) for reply in applied.replies]
            outcomes.append((effects_of(applied), replies, machine.state_hash))
        assert outcomes[0] == outcomes[1], "a read changed what an entry does"
        assert outcomes[0] == outcomes[2], "a snapshot changed what an entry does"
        before = contents(self.read)
        self._read()
        for task in self.read.search(TaskFilter()):
            self.read.payload(task.id)
        self.read.check_invariants()
        assert self.read.content_hash() == self.reloaded.content_hash()
        assert contents(self.read) == before, "a read changed the state or a cache"
        self.reloaded = Machine.load(self.reloaded.dump())
        return outcomes[0][1]

    def _read_in_pause(self):
        if not self._is_reading:
            self.reads_in_pauses += 1
            self._read()

    def _read(self):
        self._is_reading = True
        reads.read_everything(self.read, sample_size=some.NUMBERS)
        self._is_reading = False


@given_sample(some.mixes.flatmap(histories_of), sample=30, total=80)
def test_reads_and_snapshots_do_not_change_what_entries_do(drawn):
    check_history(drawn)


@pytest.mark.slow
@settings(derandomize=True, max_examples=examples(20))
@given(some.roles, histories_of(some.in_groups))
def test_reads_and_snapshots_do_not_change_what_entries_do_in_an_installation(role, drawn):
    check_history([(role, 0, 0, None), *drawn])


def check_history(drawn):
    with pytest.MonkeyPatch.context() as patch:
        make_bounds_small(patch)
        patch.setattr(limits, "WORK_PER_TURN", 1)
        replicas = Replicas()
        for drawn_commands, lease_ms, wall_ms, key in drawn:
            scene = Play(replicas.read).scene()
            raw = entry(
                *[scene.command(each) for each in drawn_commands],
                lease_ms=lease_ms,
                wall_at_ms=max(START_AT_MS, replicas.read.wall_now_ms) + wall_ms,
                marks=[] if key is None else [EntryIdempotencyKey(0, *key)],
            )
            replicas.apply(raw)
        assert replicas.unread.content_hash() == replicas.read.content_hash()
        assert replicas.reads_in_pauses


@pytest.mark.parametrize("leased_before", [0, 1])
def test_replicas_lease_the_same_task_after_the_time_is_set_back(leased_before):
    """The front of the queue is cached either by a read, or by a lease before the reset."""
    replicas = Replicas()
    old = [NewTask(task_id(number), b"", priority=5) for number in (1, 2)]
    urgent = NewTask(task_id(3), b"", priority=0)
    replicas.apply(entry(Enqueue("q", old), wall_at_ms=START_AT_MS))
    replicas.apply(entry(Enqueue("q", [urgent]), wall_at_ms=START_AT_MS + DAY_MS))
    if leased_before:
        replicas.apply(entry(Lease(["q"], leased_before, 1_000, "w", "before")))
    replicas.apply(entry(SetTimeBack(START_AT_MS + 1_000)))
    (leased,) = replicas.apply(entry(Lease(["q"], 1, 1_000, "w", "after")))
    assert [lease.task_id for lease in leased.leases] == [urgent.id]


def test_every_query_of_the_state_machine_is_covered():
    methods = {name for name, _ in inspect.getmembers(Machine, inspect.isfunction)}
    writes = {"apply", "begin_new_cluster", "drop_copied_settings"}
    called_here = {"answer", "payload", "check_invariants", "content_hash", "dump", "dump_keyed"}
    queries = {name for name in methods - writes - called_here if not name.startswith("_")}
    assert queries <= set(reads.read_everything.__code__.co_names)
