"""The audit trail of a node: every administrative change is logged, and some are kept to list."""

import asyncio
import logging
import re
from collections.abc import Callable
from typing import Final, NamedTuple
from uuid import UUID

import msgspec
from msgspec import structs

from raftq.protocol import limits
from raftq.protocol.auth.grants import is_release, is_repair
from raftq.protocol.calls import Call
from raftq.protocol.commands import (
    Cancel,
    DeleteQueue,
    SetQueue,
    SetSchedule,
    Signal,
    SignalWithStart,
    Sweep,
)
from raftq.protocol.errors import OutcomeUnknown
from raftq.protocol.fields import SweepAction
from raftq.protocol.history import HistoryCall, RetryTask
from raftq.protocol.operations import METHOD_OF, TASK_ID_FIELD
from raftq.protocol.options import QueueChanges
from raftq.protocol.replies import Change, ChangeList, Done, Reply, Swept
from raftq.protocol.task_limits import DeclareLimit, WithdrawLimit, without_opt_out
from raftq.protocol.topics import Bind, Unbind
from raftq.protocol.values import (
    BACKUP_DEADLINE_KEY,
    BACKUP_KEYS,
    AddToValue,
    DeleteValues,
    SetValue,
    Sum,
    backup_interval_ms,
)
from raftq.server.access.audit_entries import AuditEntries, AuditEntry
from raftq.server.history.local import History

_log = logging.getLogger(__name__)
_CHANGES_MAX: Final = 1_000
_SIGNALS_MAX: Final = 200
"""Signals are kept apart, so that a program with an operator's token displaces no other change."""
_STORED_PER_KEPT: Final = 2
"""The history misses evictions while it is down, and its own bound evicts the oldest entry."""
_CHARACTERS_MAX: Final = 500
_COPY_MS: Final = 600_000
_RENEWAL_MS: Final = limits.DAY_MS
"""How often the routine renewal of the backup deadline is listed."""
_RENEWAL_TOLERANCE: Final = 1.1
"""The interval that a backup stores varies with the time that the backup took."""
_TRANSIENT_QUEUE: Final = re.compile(
    r"\.pidbox(-[0-9a-f]{20})?$"  # A reply queue or mailbox of Celery's remote control.
    r"|\.subscriber-[0-9a-f]{16}$"  # One connection's subscription to a fanout exchange.
    r"|(^|\.)(celeryev|bcast)\.[0-9a-f-]{36}$"  # A receiver of events or broadcasts.
)
_RPC_QUEUE: Final = re.compile(r"(^|\.)[0-9a-f]{8}-[0-9a-f]{4}-[35][0-9a-f-]{21}$")
"""Celery derives the name of an `rpc://` result queue from the process, as a name-based UUID."""
_CELERY_PATTERN: Final = re.compile(r"kombu\.([^.]*:)?(pidbox(-[0-9a-f]{20})?|celeryev)\.")


class _Renewal(NamedTuple):
    """A write of the backup deadline that the audit log lists."""

    who: str
    interval_ms: int
    at_ms: int


class Audit:
    def __init__(self, wall_ms: Callable[[], int], history: History) -> None:
        self._wall_ms = wall_ms
        self._history = history
        self._changes = AuditEntries(_CHANGES_MAX)
        self._signals = AuditEntries(_SIGNALS_MAX, is_one_series=True)
        self._number = 0
        self._renewal: _Renewal | None = None

    async def restore(self) -> None:
        """Load the changes from before this start."""
        for topic, kept in (("audit", self._changes), ("signals", self._signals)):
            stored: list[AuditEntry] = await self._history.notes(topic, AuditEntry)
            kept.restore(stored)
            self._number = max([self._number, *(entry.number for entry in stored)])

    def after(self, number: int) -> ChangeList:
        changes = (*self._changes.changes(), *self._signals.changes())
        newer = [change for change in changes if change.number > number]
        return ChangeList(sorted(newer, key=lambda change: change.number))

    def record(self, who: str, host: str, operation: str, what: str, outcome: str = "ok") -> None:
        at_ms = self._wall_ms()
        # Deriving the number from the time keeps it increasing across restarts.
        self._number = max(self._number + 1, at_ms)
        change = Change(self._number, at_ms, who, host, operation, what[:_CHARACTERS_MAX], outcome)
        is_signal = "signal" in operation.split("_")  # It may have a key, or start its task.
        topic, kept = ("signals", self._signals) if is_signal else ("audit", self._changes)
        note = kept.add(change).stored_form()
        evicted = [entry.stored_form() for entry in kept.take_evicted()]
        self._history.add_note(topic, note, _STORED_PER_KEPT * kept.count_max, replaces=evicted)
        _log_change(who, host, operation, what, outcome)

    def on_answer(self, who: str, host: str, call: Call, answer: asyncio.Future[Reply]) -> None:
        """Record a call that changed something or may have, even if its client disconnected."""
        operation = _operation_of(call)
        if isinstance(call, HistoryCall):
            self._record_copy(who, host, operation)
        elif _is_housekeeping(call):
            details = {"who": who, "client": host, "operation": operation, "what": _describe(call)}
            _log.debug("transient_queue_request", extra=details)
        elif answer.cancelled() or isinstance(answer.exception(), OutcomeUnknown):
            self.record(who, host, operation, _describe(call), OutcomeUnknown.code)
        elif answer.exception() is None:
            match answer.result():
                case Done(is_changed=False) | Swept(tasks=0) | Sum(number=None):
                    pass
                case Swept(tasks=tasks):
                    self.record(who, host, operation, f"{_describe(call)} tasks={tasks}")
                case _ if self._repeats_renewal(who, call):
                    _log_change(who, host, operation, _describe(call), "ok")
                case _:
                    self.record(who, host, operation, _describe(call))

    def _repeats_renewal(self, who: str, call: Call) -> bool:
        """Return whether a call only repeats the latest listed write of the backup deadline.

        Every scheduled backup writes it. Another writer or a longer interval is always listed.
        """
        if BACKUP_DEADLINE_KEY not in _backup_keys_of(call):
            return False
        interval_ms = None
        if type(call) is SetValue and not call.ttl_ms:
            interval_ms = backup_interval_ms(call.value)
        listed, now_ms = self._renewal, self._wall_ms()
        if interval_ms is None:
            self._renewal = None
            return False
        if (
            listed is not None
            and listed.who == who
            and interval_ms <= listed.interval_ms * _RENEWAL_TOLERANCE
            and now_ms - listed.at_ms < _RENEWAL_MS
        ):
            return True
        self._renewal = _Renewal(who, interval_ms, now_ms)
        return False

    def _record_copy(self, who: str, host: str, operation: str) -> None:
        """Record a copy of the history once, instead of each of its pages."""
        last_at_ms = self._changes.newest_at_ms(who, operation)
        if last_at_ms is None or last_at_ms <= self._wall_ms() - _COPY_MS:
            self.record(who, host, operation, "")


def _log_change(who: str, host: str, operation: str, what: str, outcome: str) -> None:
    details = {"who": who, "client": host, "operation": operation, "what": what}
    _log.info("changed", extra={**details, "outcome": outcome})


def _operation_of(call: Call) -> str:
    if is_repair(call):
        return "repair"
    return "release" if is_release(call) else METHOD_OF[type(call)]


def _backup_keys_of(call: Call) -> list[str]:
    if isinstance(call, DeleteValues):
        return sorted(BACKUP_KEYS.intersection(call.keys))
    if isinstance(call, SetValue | AddToValue):
        return sorted(BACKUP_KEYS & {call.key})
    return []


def _is_housekeeping(call: Call) -> bool:
    """Return whether a call only sets up or removes one of Celery's transient queues.

    Every `celery inspect ping` does both, and a health check would soon bury all real changes.
    The rule depends on the queue's name, so it cannot be used to hide a change to another queue.
    """
    match call:
        case SetQueue(queue=queue, changes=changes):
            expiry = QueueChanges(result_ttl_ms=1_000, expires_unused_ms=changes.expires_unused_ms)
            return changes == expiry and bool(
                _TRANSIENT_QUEUE.search(queue) or _RPC_QUEUE.search(queue)
            )
        case Bind(queue=queue, pattern=pattern) | Unbind(queue=queue, pattern=pattern):
            return bool(_TRANSIENT_QUEUE.search(queue) and _CELERY_PATTERN.match(pattern))
        case DeleteQueue(queue=queue):
            return bool(_TRANSIENT_QUEUE.search(queue))
        case Sweep(action=SweepAction.CANCEL, filter=selection):
            return bool(_TRANSIENT_QUEUE.search(selection.queue or ""))
        case _:
            return False


def _describe(call: Call) -> str:
    """Format the arguments of a call, without its payload."""
    fields: dict[str, object] = structs.asdict(call)
    if isinstance(call, Cancel):
        fields["ids"] = [UUID(bytes=task_id) for task_id in call.ids]
    elif isinstance(call, RetryTask):
        is_edited = call.payload is not None
        fields = {"id": call.id, "is_edited": is_edited, "from_step": call.from_step}
    elif isinstance(call, Signal):
        fields = {"id": call.id, "name": call.name}
    elif isinstance(call, SignalWithStart):
        part = call.parts[0]
        fields = {"queue": part.queue, "id": UUID(bytes=part.tasks[0].id), "name": call.name}
    elif isinstance(call, SetValue):
        interval_ms = backup_interval_ms(call.value)
        fields = {"key": call.key, "value": interval_ms, "ttl_ms": call.ttl_ms or None}
    elif isinstance(call, AddToValue):
        fields = {"key": call.key, "amount": call.amount, "ttl_ms": call.ttl_ms or None}
    elif isinstance(call, DeleteValues):  # Other keys could push these out of the entry.
        fields = {"keys": _backup_keys_of(call)}
    elif isinstance(call, SetSchedule):
        schedule = structs.replace(without_opt_out(call.schedule), payload=b"")
        fields = {"name": call.name, "schedule": schedule}
    elif isinstance(call, Bind):
        fields = structs.asdict(without_opt_out(call))
    elif isinstance(call, DeclareLimit | WithdrawLimit):
        fields["tasks"] = [f"{task.name} in {task.queue}" for task in call.tasks]
    elif isinstance(call, Sweep):
        del fields["after"], fields["until"], fields["tasks_max"]
    if id_field := TASK_ID_FIELD.get(type(call)):
        fields[id_field] = UUID(bytes=getattr(call, id_field))
    given = {name: value for name, value in fields.items() if value is not None}
    return " ".join(
        f"{name}={msgspec.json.encode(value).decode()}" for name, value in given.items()
    )
