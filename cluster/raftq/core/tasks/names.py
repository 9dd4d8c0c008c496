"""Task names: how they are extracted, numbered and counted.

A packed row stores a label number instead of a name: twice the name's number, plus one if the
payload is an App's call. A name keeps its number while it has unfinished tasks, and therefore for
as long as any row refers to it.

A row has bits for a limited number of names. While all numbers are in use, a further name has the
number 0, and its tasks are stored as objects. Workers and Django find tasks by name, so a task must
never lose its name. Before entry version 6 it did.
"""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from msgspec import Struct, structs

from raftq.core.tasks.task import NO_LABEL, Label, TaskRecord
from raftq.protocol import limits
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.options import NewTask
from raftq.protocol.replies import NameStatus

_CALL_ARRAYS: Final = (0x95, 0x94)
_CALL_VERSION: Final = 1
"""An App's payload is MessagePack: `[1, name, [arguments], …]`."""
_FIXSTR: Final = 0xA0
_FIXSTR_END: Final = 0xC0
_STR8: Final = 0xD9
_ARRAYS: Final = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
_OTHER_SERIALIZER: Final = b"\xaaserializer"
_TAIL_BYTES: Final = 512
"""The size of the payload suffix that names a serializer other than MessagePack."""


class NameCounts(Struct, array_like=True, gc=False):
    """A name's number, and the fields of its `NameStatus`."""

    number: int
    name: str
    enqueued: int = 0
    unfinished: int = 0
    dead: int = 0
    runs: int = 0
    failures: int = 0
    wait_ms: int = 0
    run_ms: int = 0


class Names:
    """The names of unfinished tasks, and some recent ones; `TASK_NAMES_MAX` have a number."""

    def __init__(self) -> None:
        self.labels: dict[int, Label] = {0: NO_LABEL}
        self._counts: dict[str, NameCounts] = {}
        self._idle: set[str] = set()
        self._free_from = 1
        """All numbers below this one are in use."""

    def count_new(
        self, tasks: Sequence[NewTask], may_be_unnumbered: bool
    ) -> tuple[list[Label], list[int | None]]:
        """Count new tasks, and return their labels and label numbers.

        If no number is free, a task gets the number None if it `may_be_unnumbered`, or no name.
        """
        labels = [NO_LABEL] * len(tasks)
        numbers: list[int | None] = [0] * len(tasks)
        function, head = None, b""
        for position, new in enumerate(tasks):
            payload = new.payload
            is_same_function = function is not None and payload.startswith(head)
            if not is_same_function and (function := function_of(payload)):
                head = payload[: len(function.encode()) + (5 if payload[2] == _STR8 else 4)]
            name = new.options.name or function if new.options else function
            if name is None:
                continue
            counts = self._counts.get(name) or self._add(name)
            if counts is None:
                if not may_be_unnumbered:
                    continue
                counts = self._counts[name] = NameCounts(0, name)
            if not counts.unfinished:
                self._idle.discard(name)
            counts.enqueued += 1
            counts.unfinished += 1
            is_call = function is not None and payload.find(_OTHER_SERIALIZER, -_TAIL_BYTES) < 0
            if counts.number:
                numbers[position] = number = 2 * counts.number + is_call
                labels[position] = self.labels[number]
            else:
                numbers[position], labels[position] = None, self.label_of(name, is_call)
        return labels, numbers

    def _add(self, name: str) -> NameCounts | None:
        if len(self.labels) // 2 >= limits.TASK_NAMES_MAX:
            if not self._idle:
                return None
            for idle in sorted(self._idle):
                number = self._counts.pop(idle).number
                del self.labels[2 * number], self.labels[2 * number + 1]
                self._free_from = min(self._free_from, number)
            self._idle.clear()
        while 2 * self._free_from in self.labels:
            self._free_from += 1
        self.restore([NameCounts(self._free_from, name)])
        return self._counts[name]

    def count_attempt(self, task: TaskRecord, now_ms: int, *, has_failed: bool) -> None:
        """Count an attempt that ends now. The task must still have its lease."""
        if task.label.name is None:
            return
        assert task.lease is not None
        started_at_ms = task.lease.granted_at_ms
        since_ms = task.history[-1].ended_at_ms if task.history else task.enqueued_at_ms
        counts = self._counts[task.label.name]
        counts.runs += 1
        counts.failures += has_failed
        if task.not_before_at_ms > since_ms:  # `max` would take half of this method's time.
            since_ms = task.not_before_at_ms
        if started_at_ms > since_ms:
            counts.wait_ms += started_at_ms - since_ms
        if now_ms > started_at_ms:
            counts.run_ms += now_ms - started_at_ms

    def count_dead(self, task: TaskRecord, change: int) -> None:
        if task.label.name is not None:
            self._counts[task.label.name].dead += change

    def count_finished(self, tasks: Iterable[TaskRecord]) -> None:
        """Count tasks that are done, cancelled or expired."""
        for task in tasks:
            if (name := task.label.name) is not None:
                counts = self._counts[name]
                counts.unfinished -= 1
                if not counts.unfinished:
                    if counts.number:
                        self._idle.add(name)
                    else:
                        del self._counts[name]

    def number_of(self, label: Label) -> int:
        return 0 if label.name is None else 2 * self._counts[label.name].number + label.is_call

    def label_of(self, name: str | None, is_call: bool) -> Label:
        if name is None:
            return NO_LABEL
        counts = self._counts.get(name)
        if counts is not None and counts.number:
            return self.labels[2 * counts.number + is_call]
        return Label(name, is_call, has_number=counts is None)

    def rows(self) -> list[NameCounts]:
        return [self._counts[name] for name in sorted(self._counts)]

    def statuses(self) -> list[NameStatus]:
        names = sorted([each.name for each in self.labels.values() if each.name and each.is_call])
        return [NameStatus(*structs.astuple(self._counts[name])[1:]) for name in names]

    def restore(self, rows: Iterable[NameCounts]) -> None:
        for row in rows:
            if row.name in self._counts or (row.number and 2 * row.number in self.labels):
                raise ValueError(f"the snapshot contains task name {row.name!r} or its id twice")
            self._counts[row.name] = row
            if not row.number:
                continue
            for is_call in (False, True):
                self.labels[2 * row.number + is_call] = Label(row.name, is_call)
            if not row.unfinished:
                self._idle.add(row.name)


def function_of(payload: bytes) -> str | None:
    """Return the task name in an App's payload, or None for any other payload.

    The bytes are parsed by hand, because all replicas must agree regardless of their library
    versions and of how deeply the arguments are nested.
    """
    if len(payload) < 4 or payload[1] != _CALL_VERSION or payload[0] not in _CALL_ARRAYS:
        return None
    if _FIXSTR <= payload[2] < _FIXSTR_END:
        begin, end = 3, 3 + payload[2] - _FIXSTR
    elif payload[2] == _STR8:
        begin, end = 4, 4 + payload[3]
    else:
        return None
    return _name(payload[begin:end]) if end < len(payload) and payload[end] in _ARRAYS else None


@lru_cache(maxsize=1_024)
def _name(raw: bytes) -> str | None:
    try:
        name = raw.decode()
    except UnicodeDecodeError:
        return None
    return name if re.match(TASK_NAME_PATTERN, name) else None
