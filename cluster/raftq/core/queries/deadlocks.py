"""Detects a wait for tasks that cannot finish until the waiting task has finished.

A task needs the holder of its order key, its unfinished parents, and the tasks that it joins
without a timeout. A wait is a deadlock if that relation leads back to the waiting task.
"""

from collections.abc import Iterator, Sequence
from typing import Final
from uuid import UUID

from raftq.core.state.table import Table
from raftq.core.tasks.task import TaskRecord
from raftq.protocol.commands import WAITING, OpenWait

_LINKS_MAX: Final = 50_000
"""The links that one search follows. Beyond them, the wait is accepted."""


def deadlock_of(table: Table, task: TaskRecord, waits: Sequence[OpenWait]) -> str:
    """Return why nothing but a timeout could end any of some new waits, or an empty string."""
    if any([wait.signals or not wait.tasks for wait in waits]):
        return ""
    search = _Search(table, task)
    reasons = [_reason(search, task, wait) for wait in waits]
    return reasons[0] if all(reasons) else ""


def _reason(search: _Search, task: TaskRecord, wait: OpenWait) -> str:
    """Return why the tasks of one wait cannot end it, or an empty string."""
    first_reason = ""
    for task_id in wait.tasks:
        arrival = None if task.durable is None else task.durable.arrival(task_id)
        is_fixed = arrival is not None and bool(arrival.read_by)
        reason = "" if is_fixed else search.reason(task_id)
        if wait.is_first and not reason:
            return ""  # A race needs only one of its tasks.
        if not wait.is_first and reason:
            return reason  # A join needs all of them.
        first_reason = first_reason or reason
    return first_reason


class _Search:
    """A bounded search for a chain of dependencies that leads back to the waiting task."""

    def __init__(self, table: Table, waiting: TaskRecord) -> None:
        self._table: Final = table
        self._waiting: Final = waiting
        self._links_left = _LINKS_MAX
        self._seen: set[int] = set()

    def reason(self, task_id: bytes) -> str:
        """Return why a task cannot finish before the waiting task, or an empty string."""
        pending = [(sequence, "") for sequence in self._sequences([task_id])]
        while pending and self._links_left > 0:
            sequence, key_problem = pending.pop()
            if sequence == self._waiting.sequence:
                self._seen.clear()  # They may lead to the waiting task too.
                return key_problem or (
                    f"task {UUID(bytes=task_id)} cannot finish before this task, because it waits "
                    "for it; remove one of the two waits"
                )
            if sequence not in self._seen:
                self._seen.add(sequence)
                needed = list(self._needs(sequence))
                self._links_left -= len(needed)
                self._table.work += 1 + len(needed)
                pending += [(each, key_problem or problem) for each, problem in needed]
        return ""

    def _needs(self, sequence: int) -> Iterator[tuple[int, str]]:
        """Yield (sequence, problem) for the tasks that must finish before the given one can."""
        no_key_problem = ""  # Only a dependency on an order key has its own error message.
        task = self._table.tasks.objects.get(sequence)  # A packed row has no options and no wait.
        if task is None or task.state not in WAITING:
            return
        for joined in self._joined_by(task):
            yield joined, no_key_problem
        if task.extras is None:
            return
        for parent in sorted(task.extras.waits_for):
            yield parent, no_key_problem
        if (key := task.extras.options.order_key) is not None:
            holder = self._table.order_keys.holder(key)
            if holder and holder != sequence:
                yield holder, self._key_problem(task, key, holder)

    def _joined_by(self, task: TaskRecord) -> list[int]:
        """Return the unfinished tasks of a task's wait, unless something else can wake the task."""
        durable = task.durable
        if durable is None or (wait := durable.wait) is None:
            return []
        is_race = wait.is_first and len(wait.tasks) + len(wait.signals) > 1
        if wait.has_timeout or is_race or len(durable.awaited()) > 1:
            return []
        outcomes = durable.children or {}
        return self._sequences([task_id for task_id in wait.tasks if outcomes[task_id] is None])

    def _sequences(self, ids: Sequence[bytes]) -> list[int]:
        return [sequence for each in ids if (sequence := self._table.tasks.find(each))]

    def _key_problem(self, task: TaskRecord, key: str, holder: int) -> str:
        who = "this task keeps while it waits"
        if holder != self._waiting.sequence:
            holder_id = UUID(bytes=self._table.tasks.get(holder).id)
            who = f"task {holder_id} keeps while it waits for this task"
        return (
            f"task {UUID(bytes=task.id)} can never start, because it needs the order key {key!r}, "
            f"which {who}; give it another order key, or do not wait for it"
        )
