"""Finds the gates of a task from its limit key and its name."""

from typing import Final

from msgspec import Struct

from raftq.core.limiting.gates import GateId
from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.task import TaskRecord
from raftq.protocol.task_limits import UNLIMITED_KEY

_NO_GATES: Final[tuple[GateId, ...]] = ()


class Declaration(Struct, array_like=True, frozen=True, gc=False):
    """The limit key of the calls that have none, and whose sequence number is in a range."""

    key: str
    is_default_queue: bool
    after: int
    until: int = SEQUENCE_MAX

    @property
    def is_withdrawn(self) -> bool:
        return self.until != SEQUENCE_MAX


class TaskNames:
    """The task names that have a declaration or an override. No inner dictionary is empty."""

    def __init__(self) -> None:
        self.declared: dict[str, dict[str, Declaration]] = {}
        """By queue and name."""
        self.by_key: dict[str, dict[tuple[str, str], None]] = {}
        """The queues and names that are declared with each limit key."""
        self.declared_count = 0
        self.overridden: dict[str, dict[str, GateId]] = {}
        """By queue and name."""
        self.exempt_schedules: set[str] = set()
        """The schedules that no declaration covers; see `core.commands.older_schedules`."""

    def gates_of(self, task: TaskRecord) -> tuple[GateId, ...]:
        """Return the ids of a task's limit key and override. Its check queue has no limits."""
        key = None
        if (extras := task.extras) is not None:
            if extras.home.queue is not None:
                return _NO_GATES
            key = extras.options.limit_key
        name = task.label.name or ""
        if key is None and (declaration := self.declaration(task.queue, name)):
            is_covered = declaration.after < task.sequence <= declaration.until
            key = declaration.key if is_covered else None
        gate_ids = _NO_GATES if key is None or key == UNLIMITED_KEY else (GateId("", key),)
        if self.overridden and name in self.overridden.get(task.queue, ()):
            return (*gate_ids, self.overridden[task.queue][name])
        return gate_ids

    def declaration(self, queue: str, name: str) -> Declaration | None:
        declared = self.declared.get(queue)
        return None if declared is None else declared.get(name)

    def declare(self, queue: str, name: str, declaration: Declaration) -> None:
        if self.declaration(queue, name) is not None:
            self._undeclare(queue, name)
        self.declared.setdefault(queue, {})[name] = declaration
        self.by_key.setdefault(declaration.key, {})[queue, name] = None
        self.declared_count += 1

    def _undeclare(self, queue: str, name: str) -> None:
        key = self.declared[queue].pop(name).key
        del self.by_key[key][queue, name]
        self.declared_count -= 1
        if not self.declared[queue]:
            del self.declared[queue]
        if not self.by_key[key]:
            del self.by_key[key]

    def add_override(self, gate_id: GateId) -> None:
        self.overridden.setdefault(gate_id.queue, {})[gate_id.name] = gate_id

    def leading_to(self, gate_id: GateId) -> list[tuple[str, str]]:
        """Return the queues and names whose calls have a gate because of their name."""
        if not gate_id.queue:
            return sorted(self.by_key.get(gate_id.name, ()))
        is_overridden = gate_id.name in self.overridden.get(gate_id.queue, ())
        return [(gate_id.queue, gate_id.name)] if is_overridden else []

    def remove(self, gate_id: GateId) -> None:
        """Stop leading calls to a gate by their name."""
        for queue, name in self.leading_to(gate_id):
            if not gate_id.queue:
                self._undeclare(queue, name)
                continue
            del self.overridden[queue][name]
            if not self.overridden[queue]:
                del self.overridden[queue]
