"""Compares the whole state of two replicas, field by field.

Every attribute that the table refers to must be equal, including the order of each dictionary,
unless `DERIVED` declares why it may differ. A new field therefore needs no entry here: if a
snapshot does not restore it, the comparison fails.
"""

from array import array
from collections import defaultdict, deque
from enum import Enum
from functools import cache
from reprlib import Repr

from msgspec import Struct

from raftq.core.tasks.task import is_final
from raftq.core.tasks.tombstones import TOMBSTONE_BYTES
from raftq.selftest.memory_spill import SpilledInMemory


def _unordered(_owner, mapping):
    return dict(sorted(mapping.items()))


def _nested_unordered(_owner, mapping):
    return {key: _unordered(None, inner) for key, inner in sorted(mapping.items())}


def _by_token(store, by_token):
    packed = [(task.token, task.sequence) for task in store.packed_outcomes]
    return sorted(packed + [(token, task.sequence) for token, task in by_token.items()])


def _lease_deadlines(timers, heap):
    leases = [(at_ms, token) for at_ms, first, end in heap for token in range(first, end)]
    return {(x, token) for x, token in leases if timers._first_valid_token([x, token, token + 1])}


def _tombstones(tombstones, _chunks):
    rows = b"".join(tombstones.rows())
    return [rows[at : at + TOMBSTONE_BYTES].hex() for at in range(0, len(rows), TOMBSTONE_BYTES)]


def _payloads(table, payloads):
    tasks = [task for task in table.tasks if task.payload_bytes]
    return {x.sequence: payloads.payload(x.sequence, x.id, x.payload_crc) for x in tasks}


_PER_ENTRY = "Each entry sets it before it is used."
_PACKING = "It depends on which tasks are packed. The tasks themselves are compared."
_CACHE = "It is a cache."
_NUMBERING = "Each replica numbers these for itself."
_SPILLING = "Each replica decides what it spills. The bytes themselves are compared."

DERIVED = {
    "Table.spilled_result_bytes": _SPILLING,
    "Tombstones.spilled_bytes": _SPILLING,
    "Values.spilled_bytes": _SPILLING,
    "Table.index": _PER_ENTRY,
    "Table.children_left": _PER_ENTRY,
    "Table.unlinks_left": _PER_ENTRY,
    "Table.work": "It only decides when to yield to the event loop.",
    "Table._to_drop": "A snapshot omits these payloads.",
    "Table.by_token": "It is the same object as `TaskStore.by_token`.",
    "Table.payloads": _payloads,
    "Table._free_numbers": lambda _, heap: sorted(heap),
    "Table.expiring_queues": _unordered,
    "Table.history_ms": _unordered,
    "Table.recorded_since_ms": _unordered,
    "Table.resumable": lambda _, tasks: sorted(tasks),
    "TaskStore.objects": lambda store, _: {task.sequence: task for task in store},
    "TaskStore.by_token": _by_token,
    "TaskStore.ids": lambda store, ids: (len(ids), [ids.find(task.id) for task in store]),
    "TaskStore.rows": _PACKING,
    "TaskStore.packed_outcomes": _PACKING,
    "TaskStore._blocks": _PACKING,
    "TaskStore._options": _CACHE,
    "TaskStore._last_restored": "It is used only while a snapshot is loaded.",
    "TaskStore._other_references": _unordered,
    "TaskStore.eviction_candidates": "Any superset of the queues that can be evicted will do.",
    "TaskRecord.children": lambda _, children: children or None,
    # Only a waiting task needs to know whether its name has a number.
    "TaskRecord.label": lambda task, x: (x.name, x.is_call) if is_final(task) else x,
    "QueueIndex._segments": _nested_unordered,
    "Names.labels": _unordered,
    "Names._counts": _unordered,
    "Names._free_from": _CACHE,
    "KeptOutcomes._oldest": lambda outcomes, _: list(outcomes.usual()),
    "KeptOutcomes._timed": lambda _, heap: sorted(row[:2] for row in heap),
    "KeptOutcomes._blocks": _PACKING,
    "KeptOutcomes._newest": _PACKING,
    "KeptOutcomes._block_size": _PACKING,
    "KeptOutcomes._pack_at": _PACKING,
    "KeptOutcomes.can_pack": _PACKING,
    "Tombstones._chunks": _tombstones,
    "Tombstones._newest_of_queue": lambda owner, newest: {
        (queue, number - owner.first_number) for queue, number in newest.items()
    },
    "Tombstones._dropped": _NUMBERING,
    "Tombstones._base_number": _NUMBERING,
    "TokenEnds._parts": _unordered,
    "ReadyQueue._lines": lambda _, lines: {at: line for at, line in enumerate(lines) if line},
    "ReadyQueue._front": lambda queue, front: (front and front.first()) or queue.peek(),
    "ReadyQueue._front_priority": _CACHE,
    "ReadyQueue._rival": _CACHE,
    "ReadyLine._returned": lambda line, _: line.returned(),
    "ReadyLine._blocks": lambda line, _: (len(line), list(line.waiting())),
    **dict.fromkeys(
        [f"ReadyLine._{x}" for x in ("left", "taken", "in_blocks", "removed", "removed_count")],
        "It depends on how the line is divided into runs. The line itself is compared.",
    ),
    "FairLine._shares": _unordered,
    "FairLine._absent": _unordered,
    "FairLine._heap": lambda line, heap: (
        {(x.virtual, k) for k, x in line._shares.items()} & {*heap}
    ),
    "FairLine._absent_heap": lambda line, heap: {x for x in heap if line._absent.get(x[1]) == x[0]},
    "NumberHeap._heap": lambda heap, _: sorted(heap),
    "NumberHeap._tail": _PACKING,
    "NumberHeap._removed": "These are obsolete entries of the heap.",
    "Timers._heap": lambda timers, heap: {row[:2] for row in heap if timers._is_valid(row)},
    "Timers._entries": _NUMBERING,
    "LeaseTimers._heap": _lease_deadlines,
    "LeaseTimers._by_token": "It is the same object as `TaskStore.by_token`.",
    "LeaseTimers._newest": _CACHE,
    "KeyedTimers._entries": _unordered,
    "KeyedTimers.heap": lambda timers, heap: {x for x in heap if timers.get(x.key) == x.at_ms},
    "QueueCounts.by_queue": _unordered,
    "QueueCounts._queue_of": _unordered,
    "DurableTasks.watchers": _unordered,
    "DurableTasks.pins": _unordered,
    "Feeds.by_sequence": _unordered,
    "DebouncedCalls.unfinished": _unordered,
    "DebouncedCalls.dead": _unordered,
    "DebouncedCalls.by_line_number": _unordered,
    "Bindings.by_key": _unordered,
    "Bindings._by_head": _nested_unordered,
    "Bindings._by_queue": _nested_unordered,
    "Values.by_key": _unordered,
    "Values._by_second": _unordered,
    "Values._seconds": lambda values, heap: values._by_second.keys() & heap,
    "StoredResponses._newest": _CACHE,
    "UniqueKeys._holders": _unordered,
    "UniqueKeys.ends": lambda keys, heap: {(x.until_ms, key) for key, x in keys} & {*heap},
    "OrderKeys._holders": _unordered,
    "OrderKeys._blocked": _unordered,
    "Limiter.gates": _unordered,
    "Gate.tenants": _unordered,
    "Gate.overrides": _unordered,
    "TaskNames.declared": _nested_unordered,
    "TaskNames.by_key": _nested_unordered,
    "TaskNames.overridden": _nested_unordered,
    "Lanes.by_delegate": lambda _, lanes: {x: lanes[x].id for x in sorted(lanes)},
    "Lanes.by_queue": _unordered,
    "Lanes.by_gate": lambda _, by_gate: {
        gate_id: {
            line: (list(x.lanes), sorted(y.id for y in x.delegating))
            for line, x in sorted(lines.items())
        }
        for gate_id, lines in sorted(by_gate.items())
    },
    "Lanes.open_counts": _unordered,
    "Lane._open_counts": "It is the same object as `Lanes.open_counts`.",
    "Rotation.delegating": lambda _, lanes: sorted(lane.id for lane in lanes),
    "Lane.rotations": "They are the same objects as in `Lanes.by_queue` and `Lanes.by_gate`.",
    "Lane.gates": lambda _, gates: [gate.id for gate in gates],
    "Lane.shares": _unordered,
    "Lane.resuming": _unordered,
    "Lane._heap": lambda lane, heap: set(filter(lane._is_current, heap)),
    "Reservations.overtaken": _unordered,
    "Reservations.waitlists": _unordered,
    "LimitKeys._keys": _unordered,
    "_KeyState.parked": _unordered,
    "Schedules._entries": _unordered,
    "Schedules._names_by_queue": _unordered,
    "Schedules._timers": lambda _, timers: (timers.live, {x.name for x in timers.due(2**62)}),
    "Schedules._numbers": _NUMBERING,
    "ScheduleEntry.number": _NUMBERING,
}
"""The fields that may differ after a reload. Each has either a function of the object and the value
that returns what must be equal nevertheless, or the reason why it is not compared."""

_PLAIN = {type(None), bool, int, str, bytes}
_short = Repr()
_short.maxstring = _short.maxother = 200


@cache
def _declared_fields(cls):
    return cls.__struct_fields__ if issubclass(cls, Struct) else getattr(cls, "__slots__", ())


def field_names(value):
    return [*_declared_fields(type(value)), *getattr(value, "__dict__", ())]


class StateComparison:
    """Compares states, and records up to two values of each field that it has met."""

    def __init__(self):
        self.values = defaultdict(list)

    def check(self, running, reloaded):
        first, second = self._copy(running._table), self._copy(reloaded._table)
        if first != second:
            raise AssertionError(_difference("table", first, second))

    def _copy(self, value):
        """Return plain data. An object becomes a dictionary, and a dictionary a list of pairs."""
        if type(value) in _PLAIN or isinstance(value, Enum):
            return value
        if isinstance(value, set | frozenset):
            return sorted(value)
        if isinstance(value, dict):
            return [(key, self._copy(item)) for key, item in value.items()]
        if isinstance(value, list | tuple | deque | array):
            return [self._copy(item) for item in value]
        if isinstance(value, bytearray | SpilledInMemory):
            return bytes(value)
        if type(value).__module__.startswith("raftq.protocol"):
            return value  # A snapshot stores these structs whole.
        assert type(value).__module__.startswith("raftq.core"), f"cannot compare {type(value)}"
        return dict(self._fields(value))

    def _fields(self, owner):
        for name in field_names(owner):
            field, value = f"{type(owner).__name__}.{name}", getattr(owner, name)
            if callable(value):
                continue
            seen, derived = self.values[field], DERIVED.get(field)
            if not isinstance(derived, str):
                copy = self._copy(value if derived is None else derived(owner, value))
                if len(seen) < 2 and copy not in seen:
                    seen.append(copy)
                yield name, copy


def _difference(path, first, second):
    """Describe the first field in which two unequal copies differ."""
    parts = []
    if type(first) is type(second) is dict and first.keys() == second.keys():
        parts = [(f"{path}.{name}", first[name], second[name]) for name in first]
    elif type(first) is type(second) is list and len(first) == len(second):
        for at, (one, other) in enumerate(zip(first, second, strict=True)):
            if isinstance(one, tuple) and one[0] == other[0]:
                parts.append((f"{path}[{one[0]!r}]", one[1], other[1]))
            else:
                parts.append((f"{path}[{at}]", one, other))
    for part in parts:
        if part[1] != part[2]:
            return _difference(*part)
    return f"{path} is {_short.repr(first)}, but {_short.repr(second)} after a reload"
