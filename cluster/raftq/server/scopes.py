"""Enforces tokens that are scoped to some queues. To them, other queues' tasks do not exist.

A queue that the call names is checked directly. A task, lease or schedule of another queue is
replaced by one that cannot exist, so the response is the same as for any unknown one. Replies
are filtered too. See docs/decisions/security.md.
"""

import re
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias
from uuid import UUID

from msgspec import structs

from raftq.core.machine import Machine
from raftq.protocol import calls, commands, history, limits, replies
from raftq.protocol.auth.grants import Grant
from raftq.protocol.calls import Call
from raftq.protocol.errors import Forbidden, KeyTaken, RequestError, UnknownTask
from raftq.protocol.feeds import Emit, FeedCursor, FeedHead, FeedPart, FeedParts, FeedsCall
from raftq.protocol.fields import Consistency
from raftq.protocol.groups import AssignGroups, GroupsCall, GroupTable, SpreadQueue
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.operations import OPERATIONS, TASK_ID_FIELD, Scoping
from raftq.protocol.options import KeyLimit, TaskOptions
from raftq.protocol.replies import LimitStatus, Reason, Reply, TaskStatus, WorkerStatus
from raftq.protocol.stacks import ReportStacks
from raftq.protocol.steps import StepList
from raftq.protocol.task_limits import (
    NO_LIMIT,
    DeclareLimit,
    QueueLimitsCall,
    SetOverride,
    WithdrawLimit,
)
from raftq.server.history.lookups import NO_SUCH_TASK
from raftq.server.service import Service

_NEVER_GRANTED: Final = 2**53 - 1
_WITH_SCOPE: Final = history.HistoryRead | history.FindingsCall
_LeaseBatch: TypeAlias = commands.Settlement | Emit
_WITH_FOLLOW_UPS: Final = (commands.AckItem, commands.AgainItem, commands.Checkpoint)
_CHECKED_ID: Final = {
    row.call: TASK_ID_FIELD[row.call] for row in OPERATIONS if row.scoping is Scoping.TASK
}
_PAGED: Final = (calls.QueuesCall, calls.SettingsCall, calls.SchedulesCall, calls.WorkersCall)


async def execute_as(
    grant: Grant,
    service: Service,
    call: Call,
    deadline: float,
    idempotency_key: IdempotencyKey | None = None,
) -> Reply:
    """Run `Service.execute` for a token whose role allows the call.

    Raises:
        Forbidden: The call names a queue outside the token's scope.
    """
    if not grant.queues:
        return await service.execute(call, deadline, idempotency_key)
    check = _ScopeCheck(grant, service.machine)
    scoped = check.call(call)
    if check.may_be_outdated and getattr(call, "consistency", None) is not Consistency.STALE:
        await service.catch_up(deadline)
        check = _ScopeCheck(grant, service.machine)
        scoped = check.call(call)
    evicted: dict[bytes, str] = {}
    if check.unknown and not isinstance(call, calls.TaskCall | calls.ResultCall):
        # The grace period covers a leader whose clock has not reached the end of a TTL yet.
        async for outcomes in service.queries.lookups.outcomes(check.unknown, limits.MINUTE_MS):
            evicted.update({task.id: task.queue for task in outcomes})
        evicted.update(check.queues)  # These may have left memory in the meantime.
        check = _ScopeCheck(grant, service.machine, evicted)
        scoped = check.call(call)
    if check.rejection is not None:
        raise check.rejection
    try:
        if isinstance(scoped, _PAGED):
            return await _visible_page(grant, scoped, lambda page: service.execute(page, deadline))
        reply = await service.execute(scoped, deadline, idempotency_key)
    except RequestError as error:
        text = error.message
        for stand_in, named in check.stand_ins.items():
            text = text.replace(stand_in, named)
        raise type(error)(text, **error.facts) from None
    return _visible_reply(grant, service.machine, reply, check.queues)


class _ScopeCheck:
    def __init__(
        self, grant: Grant, machine: Machine, evicted: Mapping[bytes, str] | None = None
    ) -> None:
        self._grant = grant
        self._machine = machine
        self._evicted = evicted or {}
        self.queues: dict[bytes, str] = {}
        """The queues of the known tasks that the call names."""
        self.unknown: dict[bytes, None] = {}
        """An ordered set of the other tasks that it names, which may be in the history."""
        self._new_ids: set[bytes] = set()
        self.may_be_outdated = False
        """Whether the result depends on entries that this node may lack."""
        self.rejection: RequestError | None = None
        self.stand_ins: dict[str, str] = {}

    def call(self, call: Call) -> Call:
        """Return the call with all out-of-scope references replaced."""
        if field := _CHECKED_ID.get(type(call)):
            return structs.replace(call, **{field: self._task(getattr(call, field))})
        match call:
            case commands.Enqueue():
                return structs.replace(call, tasks=self._part(call).tasks)
            case commands.EnqueueParts():
                return structs.replace(call, parts=[self._part(part) for part in call.parts])
            case _ if isinstance(call, _LeaseBatch):
                batch: Call = structs.replace(call, items=[self._item(item) for item in call.items])
                return batch
            case commands.Cancel() | commands.Confirm():
                return structs.replace(call, ids=[self._task(id) for id in call.ids])
            case _ if isinstance(call, commands.StepCommand | history.MarkSecrets):
                scoped: Call = self._item(call)
                return scoped
            case FeedsCall():
                return structs.replace(call, cursors=[self._cursor(x) for x in call.cursors])
            case calls.ResumesCall(task_ids=[_, *_]):
                return structs.replace(call, task_ids=[self._task(x) for x in call.task_ids])
            case commands.DeleteSchedule() | calls.SchedulesCall():
                return structs.replace(call, name=call.name and self._schedule(call.name))
            case commands.SetSchedule():
                return self._set_schedule(call)
            case _ if isinstance(call, _WITH_SCOPE):
                narrowed: Call = structs.replace(call, scope=list(self._grant.queues))
                return narrowed
            case commands.SetLimit():
                self._set_limit(call.key, call.limit, NO_LIMIT if call.limit == NO_LIMIT else None)
            case DeclareLimit() | WithdrawLimit():
                return self._declaration(call)
            case _:
                for queue in _queues_of(call):
                    self._grant.require_queue(queue)
        return call

    def _is_foreign(self, queue: str | None) -> bool:
        return queue is not None and not self._grant.covers(queue)

    def _task(self, id: bytes) -> bytes:
        self.may_be_outdated = True  # Tasks can be moved.
        queue = self._machine.queue_of_task(id) or self._evicted.get(id)
        if queue is not None:
            self.queues[id] = queue
        elif id not in self._new_ids:
            self.unknown[id] = None
        if not self._is_foreign(queue):
            return id
        stand_in = secrets.token_bytes(16)
        self.stand_ins[str(UUID(bytes=stand_in))] = str(UUID(bytes=id))
        return stand_in

    def _cursor(self, cursor: FeedCursor) -> FeedCursor:
        """Check a cursor without a read barrier. The reply is checked for tasks that have moved."""
        queue = self._machine.queue_of_task(cursor.task_id)
        is_visible = queue is not None and self._grant.covers(queue)
        return cursor if is_visible else structs.replace(cursor, sequence=0)

    def _item(self, item: Any) -> Any:
        machine = self._machine
        self._new_ids.clear()  # An earlier item may be rejected, and then creates nothing.
        # Fencing tokens can be guessed, including those that are about to be granted.
        if item.token > machine.last_token or self._is_foreign(machine.queue_of_lease(item.token)):
            self.may_be_outdated = True
            item = structs.replace(item, token=_NEVER_GRANTED)
        if isinstance(item, _WITH_FOLLOW_UPS) and item.follow_ups:
            return structs.replace(item, follow_ups=[self._part(part) for part in item.follow_ups])
        if isinstance(item, commands.AnyWaitItem):
            waits = [structs.replace(x, tasks=[*map(self._task, x.tasks)]) for x in item.waits]
            return structs.replace(item, waits=waits)
        if isinstance(item, commands.SuspendItem) and item.tasks:
            return structs.replace(item, tasks=[self._task(id) for id in item.tasks])
        return item

    def _part(self, part: commands.Enqueue | commands.EnqueuePart) -> commands.EnqueuePart:
        self._grant.require_queue(part.queue)
        self._new_ids.update([task.id for task in part.tasks])
        tasks = [structs.replace(task, options=self._options(task.options)) for task in part.tasks]
        return commands.EnqueuePart(part.queue, tasks)

    def _options(self, options: TaskOptions | None) -> TaskOptions | None:
        if options is None:
            return None
        if options.check_queue is not None:
            self._grant.require_queue(options.check_queue)
        if options.unique_key is not None:
            self.may_be_outdated = True
            if self._is_foreign(self._machine.queue_of_unique_key(options.unique_key)):
                self.rejection = KeyTaken(f"the unique key {options.unique_key!r} is taken")
        if options.debounce_key is not None:
            self.may_be_outdated = True
            if any(map(self._is_foreign, self._machine.debounced_queues(options.debounce_key))):
                self.rejection = KeyTaken(f"the debounce key {options.debounce_key!r} is taken")
        return structs.replace(options, depends_on=[self._task(x) for x in options.depends_on])

    def _schedule(self, name: str) -> str:
        self.may_be_outdated = True
        schedules = self._machine.schedules.statuses(name)
        if not any(self._is_foreign(status.schedule.queue) for status in schedules):
            return name
        stand_in = secrets.token_hex(16)
        self.stand_ins[stand_in] = name
        return stand_in

    def _set_schedule(self, call: commands.SetSchedule) -> Call:
        self._grant.require_queue(call.schedule.queue)
        options = self._options(call.schedule.options)
        if self._schedule(call.name) != call.name:
            self.rejection = Forbidden(f"this token may not use the schedule name {call.name}")
        if options and options.unique_key and options.on_conflict == "replace":
            self.rejection = Forbidden(
                "a schedule that replaces tasks needs a token for all queues"
            )
        return structs.replace(call, schedule=structs.replace(call.schedule, options=options))

    def _declaration(self, call: DeclareLimit | WithdrawLimit) -> Call:
        """Omit the tasks of other queues, because one App may have workers with several tokens."""
        if isinstance(call, DeclareLimit):
            self._set_limit(call.key, call.limit, call.per_fair_key)
        return structs.replace(call, tasks=[x for x in call.tasks if self._grant.covers(x.queue)])

    def _set_limit(self, key: str, limit: KeyLimit, per_fair_key: KeyLimit | None) -> None:
        """Reject a change of a key outside the scope. None keeps the limit per fair key."""
        self.may_be_outdated = True
        if self._grant.covers(key):
            return
        stored = next((row for row in self._machine.settings().limits if row.key == key), None)
        if stored and stored.limit == limit and per_fair_key in (None, stored.per_fair_key):
            return
        advice = "have an operator set this limit with `raftq limit`"
        if per_fair_key not in (None, stored.per_fair_key if stored else NO_LIMIT):
            advice = "use a token for all queues to change its limit per fair key"
        self.rejection = Forbidden(
            f"the limit key {key!r} may affect other queues: name it after "
            f"{self._grant.queues[0]}, or {advice}"
        )


def _queues_of(call: Call) -> Iterable[str | None]:
    """Return the queues that a call accesses, where None means all queues."""
    match call:
        case calls.LeaseCall():
            return call.queues
        case calls.AnnounceWorker():
            return call.about.queues
        case ReportStacks():
            return {attempt.queue for stack in call.stacks for attempt in stack.attempts}
        case history.ReportAttempts():  # The history ignores a report about another queue's task.
            return [item.queue for item in call.items]
        case calls.QueueCall() | commands.SetQueue() | commands.DeleteQueue():
            return [call.queue]
        case QueueLimitsCall() | SetOverride():
            return [call.queue]
        case calls.TasksCall() | calls.NewestTasksCall() | calls.ResumesCall():
            return [call.filter.queue]
        case commands.Sweep():
            return [call.filter.queue, call.to_queue or call.filter.queue]
        case SpreadQueue():
            return [call.spread.queue]
        case GroupsCall() | AssignGroups():
            return []
        case calls.QueuesCall():
            return [call.after] if call.after else []
        case calls.ClusterCall() | calls.MemberCall() | calls.SettingsCall() | calls.WorkersCall():
            return []
        case _:
            return [None]


_ROWS: Final[dict[type, tuple[str, str]]] = {
    replies.QueueList: ("queues", "queue"),
    replies.Settings: ("limits", "key"),
    replies.ScheduleList: ("schedules", "name"),
    replies.WorkerList: ("workers", "worker"),
}
"""For each type of page: the field with its rows, and the row field that serves as the cursor."""
_ABOUT_OWN_STEPS: Final = frozenset(
    {"sleep", "backoff", "needs_code", "signal", "diverged", "cancel_requested"}
)
"""The reasons that quote only what the task itself has recorded, where any UUID may occur."""
_ABOUT_OWN_LIMITS: Final = frozenset({"limit_key", "fair_key_limit", "override"})
"""The reasons that quote only the task's own name and keys, which may be UUIDs too."""


async def _visible_page(grant: Grant, call: Call, ask: Callable[[Call], Awaitable[Reply]]) -> Reply:
    """Return the next page with rows that a token may see. Its cursor reveals no hidden row."""
    while True:  # Skip the pages whose rows are all hidden.
        page: Any = await ask(call)
        rows_field, cursor_field = next(
            field_names for page_type, field_names in _ROWS.items() if isinstance(page, page_type)
        )
        redacted = [_visible_row(grant, row, cursor_field) for row in getattr(page, rows_field)]
        visible_rows = [row for row in redacted if row]
        is_last_page = page.next_after is None
        if visible_rows or is_last_page:
            break
        call = structs.replace(call, after=page.next_after)

    cursor = page.next_after
    if cursor:  # It may name a hidden row, so the last visible row takes its place.
        cursor = getattr(visible_rows[-1], cursor_field)
    visible_page: Reply = structs.replace(page, next_after=cursor, **{rows_field: visible_rows})
    return visible_page


def _visible_row(grant: Grant, row: object, name: str) -> object | None:
    if isinstance(row, WorkerStatus):
        tasks = [task for task in row.tasks if grant.covers(task.queue)]
        queues = list(filter(grant.covers, row.about.queues if row.about else ()))
        about = row.about and structs.replace(row.about, queues=queues)
        if not tasks and not queues:
            return None
        return structs.replace(row, about=about, tasks=tasks, leased=len(tasks))
    if isinstance(row, LimitStatus):
        declared = [task for task in row.tasks if grant.covers(task.queue)]
        return structs.replace(row, tasks=declared) if declared or grant.covers(row.key) else None
    queue = row.schedule.queue if isinstance(row, replies.ScheduleStatus) else getattr(row, name)
    return row if grant.covers(queue) else None


def _visible_reply(
    grant: Grant, machine: Machine, reply: Reply, evicted: Mapping[bytes, str]
) -> Reply:
    """Return the part of a reply that a token may see. `evicted` has the queues of evicted tasks.

    Raises:
        UnknownTask: The task was moved to another queue while the call was waiting.
    """
    if isinstance(reply, TaskStatus | replies.Why | replies.TaskPayload | StepList):
        queue = reply.queue if isinstance(reply, TaskStatus) else machine.queue_of_task(reply.id)
        queue = queue or evicted.get(reply.id)
        if queue is None or not grant.covers(queue):
            raise UnknownTask(NO_SUCH_TASK)
    match reply:
        case FeedPart() | FeedHead() if not grant.covers(reply.queue):
            raise UnknownTask(NO_SUCH_TASK)
        case FeedParts(parts=parts):  # None makes the client read that feed separately.
            return FeedParts([(at, x if x and grant.covers(x.queue) else None) for at, x in parts])
        case TaskStatus(cause=cause) if cause and not grant.covers(cause.queue):
            return structs.replace(reply, cause=None)
        case replies.Leased():  # A reused request id may have been another worker's.
            return structs.replace(reply, leases=[x for x in reply.leases if grant.covers(x.queue)])
        case replies.ClusterStatus(tokens=replies.NodeTokens()):
            return structs.replace(reply, tokens=replies.NodeTokens(is_hidden=True))
        case GroupTable():
            return structs.replace(reply, queues=[x for x in reply.queues if grant.covers(x.queue)])
        case replies.Why():
            redacted = [_reason(grant, machine, reason) for reason in reply.reasons]
            return structs.replace(reply, reasons=redacted)
        case _:
            return reply


def _reason(grant: Grant, machine: Machine, reason: Reason) -> Reason:
    if reason.rule in _ABOUT_OWN_STEPS or reason.rule in _ABOUT_OWN_LIMITS:
        return reason
    named = re.findall(r"\b[0-9a-f]{32}\b", f"{reason.text} {reason.facts}".replace("-", ""))
    if all(grant.covers(machine.queue_of_task(bytes.fromhex(text)) or "") for text in named):
        return reason
    return Reason(reason.rule, "it waits for a task that this token may not see", {})
