"""The names of tasks: where a task gets its name, a number for each, and counts by name.

A packed row has the number of its label: twice its name's, and one more for an App's call. A name
keeps its number while it has unfinished tasks, so for as long as any row has it.
"""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from msgspec import Struct, structs

from raftq.core.tasks.task import NO_LABEL, Label, Task
from raftq.protocol import limits
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.options import NewTask
from raftq.protocol.replies import NameStatus

_CALL_HEADS: Final = (b"\x95\x01", b"\x94\x01")
"""An App's payload is MessagePack: `[1, name, [arguments], …]`."""
_FIXSTR: Final = range(0xA0, 0xC0)
_STR8: Final = 0xD9
_ARRAYS: Final = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
_OTHER_SERIALIZER: Final = b"\xaaserializer"
_TAIL_BYTES: Final = 512
"""The end of a payload, where it says so if its values are not MessagePack."""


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
    """The names that are counted, `TASK_NAMES_MAX` at most."""

    def __init__(self) -> None:
        self.labels: dict[int, Label] = {0: NO_LABEL}
        self._counts: dict[str, NameCounts] = {}
        self._idle: set[str] = set()
        """Names without unfinished tasks."""
        self._free_from = 1
        """All numbers below are taken."""

    def count_new(self, tasks: Sequence[NewTask]) -> list[int]:
        """Count new tasks; return the numbers of their labels."""
        numbers: list[int] = []
        head, number, counts = b"", 0, None
        for new in tasks:
            payload = new.payload
            if counts and not new.options and payload.startswith(head):  # Like the one before.
                counts.enqueued += 1
                counts.unfinished += 1
                numbers.append(number + (payload.find(_OTHER_SERIALIZER, -_TAIL_BYTES) < 0))
            elif new.options or payload.startswith(_CALL_HEADS):
                numbers.append(self._count_new(new))
                if not new.options and (name := self.labels[numbers[-1]].name):
                    head = payload[: len(name.encode()) + (5 if payload[2] == _STR8 else 4)]
                    counts = self._counts[name]
                    number = 2 * counts.number
            else:
                numbers.append(0)
        return numbers

    def _count_new(self, new: NewTask) -> int:
        function = _function_of(new.payload)
        name = new.options.name or function if new.options else function
        if name is None or (counts := self._counts.get(name) or self._add(name)) is None:
            return 0
        if not counts.unfinished:
            self._idle.remove(name)
        counts.enqueued += 1
        counts.unfinished += 1
        is_call = function is not None and new.payload.find(_OTHER_SERIALIZER, -_TAIL_BYTES) < 0
        return 2 * counts.number + is_call

    def _add(self, name: str) -> NameCounts | None:
        """Give a name the lowest number that is free, if one is."""
        if len(self._counts) >= limits.TASK_NAMES_MAX:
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

    def count_run(self, task: Task, now_ms: int, *, has_failed: bool) -> None:
        """Count the run of a task that is leased until now."""
        if task.label.name is None:
            return
        assert task.lease is not None
        began_at_ms = task.lease.granted_at_ms
        since_ms = task.history[-1].ended_at_ms if task.history else task.enqueued_at_ms
        counts = self._counts[task.label.name]
        counts.runs += 1
        counts.failures += has_failed
        if task.not_before_at_ms > since_ms:  # Without `max`, which takes half of the time here.
            since_ms = task.not_before_at_ms
        if began_at_ms > since_ms:
            counts.wait_ms += began_at_ms - since_ms
        if now_ms > began_at_ms:
            counts.run_ms += now_ms - began_at_ms

    def count_dead(self, task: Task, change: int) -> None:
        """Count a task that is dead now (1), or not any more (-1)."""
        if task.label.name is not None:
            self._counts[task.label.name].dead += change

    def count_finished(self, tasks: Iterable[Task]) -> None:
        """Count tasks that are over for good."""
        for task in tasks:
            if (name := task.label.name) is not None:
                counts = self._counts[name]
                counts.unfinished -= 1
                if not counts.unfinished:
                    self._idle.add(name)

    def number_of(self, label: Label) -> int:
        """Return the number of an unfinished task's label."""
        return 0 if label.name is None else 2 * self._counts[label.name].number + label.is_call

    def label_of(self, name: str | None, is_call: bool) -> Label:
        """Return a label, the shared one if there is one."""
        label = Label(name, is_call)
        return self.labels[self.number_of(label)] if name is None or name in self._counts else label

    def rows(self) -> list[NameCounts]:
        """Return the counts in the order of their names."""
        return [self._counts[name] for name in sorted(self._counts)]

    def statuses(self) -> list[NameStatus]:
        """Return the same as readers are told it."""
        return [NameStatus(*structs.astuple(each)[1:]) for each in self.rows()]

    def restore(self, rows: Iterable[NameCounts]) -> None:
        """Enter names.

        Raises:
            ValueError: A name or a number is taken.
        """
        for row in rows:
            if row.name in self._counts or 2 * row.number in self.labels:
                raise ValueError(f"the name {row.name!r}, or its number, is there twice")
            self._counts[row.name] = row
            for is_call in (False, True):
                self.labels[2 * row.number + is_call] = Label(row.name, is_call)
            if not row.unfinished:
                self._idle.add(row.name)


def _function_of(payload: bytes) -> str | None:
    """Return the name in an App's payload; None of other bytes.

    No decoder reads it: all replicas must agree, whatever libraries they have, and however deep the
    arguments are nested.
    """
    if len(payload) < 4 or not payload.startswith(_CALL_HEADS):
        return None
    if payload[2] in _FIXSTR:
        begin, end = 3, 3 + payload[2] - _FIXSTR.start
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
