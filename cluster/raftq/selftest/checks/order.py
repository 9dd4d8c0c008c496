"""Checks the order within a queue, for first deliveries of tasks without a delay.

A task is certainly waiting if it was certainly enqueued and cannot have been leased. That includes
leases that no client saw: such a lease would leave a gap in the observed tokens, between those
known before the enqueue and the token under test.
"""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Final

from raftq.protocol.calls import LeaseCall
from raftq.protocol.replies import Leased
from raftq.selftest.checks.timeline import TaskView, Timeline, end_ms
from raftq.selftest.checks.tokens import TokenLine
from raftq.selftest.checks.violations import Violation
from raftq.selftest.history import Outcome, RecordedCall

_COMPARED_MAX: Final = 4
"""How many waiting tasks are compared with each delivered task, newest first."""


@dataclass(slots=True, eq=False)
class _Waiting:
    """A task whose enqueue was invoked at `invoked_at_ms` and confirmed by `operation`."""

    task: TaskView
    queue: str
    priority: int
    operation: RecordedCall
    invoked_at_ms: float


def _waiting_tasks(timeline: Timeline) -> list[_Waiting]:
    """Return the acknowledged tasks that have no delay and an unambiguous priority."""
    found: list[_Waiting] = []
    for task in timeline.tasks.values():
        created = task.acknowledged
        if created is None:
            continue
        creations = task.possible_creations()
        kinds = {(each.queue, each.new.priority, each.new.delay_ms) for each in creations}
        if kinds != {(created.queue, created.new.priority, 0)}:
            continue
        invoked_at_ms = min(each.operation.invoked_at_ms for each in creations)
        call = created.operation
        found.append(_Waiting(task, created.queue, created.new.priority, call, invoked_at_ms))
    return found


class _Line:
    """The tasks of one queue and priority, sorted by the time of their confirmation.

    Delivered tasks are skipped with a union-find structure. Each position points to itself while
    its task waits and to an earlier position afterwards. With path halving, finding the newest
    waiting task before any time takes nearly constant time.
    """

    def __init__(self, tasks: list[_Waiting]) -> None:
        self.tasks = sorted(tasks, key=lambda each: end_ms(each.operation))
        self._confirmed_at_ms = [end_ms(each.operation) for each in self.tasks]
        self._positions = {each.task.id: position for position, each in enumerate(self.tasks, 1)}
        self._previous = list(range(len(self.tasks) + 1))

    def deliver(self, task_id: bytes) -> None:
        position = self._positions.get(task_id)
        if position is not None:
            self._previous[position] = position - 1

    def newest_first(self, before_ms: float) -> Iterator[_Waiting]:
        """Yield the undelivered tasks that were confirmed before `before_ms`, newest first."""
        position = self._find(bisect_left(self._confirmed_at_ms, before_ms))
        while position:
            yield self.tasks[position - 1]
            position = self._find(position - 1)

    def certainly_waiting(
        self, tokens: TokenLine, since_ms: float, token: float
    ) -> _Waiting | None:
        """Find a task that was confirmed before `since_ms` and has no lease below `token`."""
        for waiting in islice(self.newest_first(since_ms), _COMPARED_MAX):
            token_before_enqueue = tokens.floor(waiting.invoked_at_ms)
            if not tokens.may_hide_one(token_before_enqueue, token):  # Clients saw all in between.
                return waiting
        return None

    def _find(self, position: int) -> int:
        previous = self._previous
        while previous[position] != position:
            previous[position] = previous[previous[position]]
            position = previous[position]
        return position


def check_order(timeline: Timeline) -> Iterator[Violation]:
    """Higher priorities are delivered first, and each priority is FIFO."""
    tasks = _waiting_tasks(timeline)
    lines: dict[str, dict[int, list[_Waiting]]] = {}
    for each in tasks:
        lines.setdefault(each.queue, {}).setdefault(each.priority, []).append(each)
    sorted_lines = {
        queue: {priority: _Line(some) for priority, some in sorted(by_priority.items())}
        for queue, by_priority in lines.items()
    }
    delivered = [(each.task.grants[0], each) for each in tasks if each.task.grants]
    for grant, each in sorted(delivered, key=lambda pair: pair[0].token):
        by_priority = sorted_lines[each.queue]
        by_priority[each.priority].deliver(each.task.id)
        if grant.attempt != 1:
            # An unobserved earlier lease failed or expired, so the order no longer applies.
            continue
        for priority, line in by_priority.items():
            if priority > each.priority:
                break
            if ahead := line.certainly_waiting(timeline.tokens, each.invoked_at_ms, grant.token):
                rule = "fifo" if ahead.priority == each.priority else "priority"
                text = f"{each.task.name} overtook {ahead.task.name} in {each.queue}"
                yield Violation(rule, text, [ahead.operation, each.operation, grant.operation])


def check_empty_answers(timeline: Timeline) -> Iterator[Violation]:
    """A non-blocking lease call never returns empty while a task is waiting.

    Only calls that overlap no other lease call are checked, because the other call may have
    reserved the task. Blocking calls are skipped, because their empty response is not confirmed.
    """
    tasks: dict[str, list[_Waiting]] = {}
    for each in _waiting_tasks(timeline):
        tasks.setdefault(each.queue, []).append(each)
    by_queue = {queue: _Line(some) for queue, some in tasks.items()}
    grants = sorted(timeline.grants.values(), key=lambda grant: grant.granted_from_ms)
    position = 0
    for operation in _alone(timeline):
        assert isinstance(operation.call, LeaseCall)
        ended_at_ms = operation.ended_at_ms or inf
        while position < len(grants) and grants[position].granted_from_ms <= ended_at_ms:
            line = by_queue.get(grants[position].queue)
            if line is not None:
                line.deliver(grants[position].task_id)
            position += 1
        ceiling = timeline.tokens.ceiling(ended_at_ms)
        for queue in operation.call.queues:
            line = by_queue.get(queue, _Line([]))
            if waiting := line.certainly_waiting(timeline.tokens, operation.invoked_at_ms, ceiling):
                text = f"no task was leased, but {waiting.task.name} was waiting in {queue}"
                yield Violation("false-empty", text, [waiting.operation, operation])


def _alone(timeline: Timeline) -> Iterator[RecordedCall]:
    """Yield the empty responses during which no other lease call can have been in flight.

    A call that was slow or has an unknown outcome may have been sent twice, and its first attempt
    may have reserved tasks that its client never sees.
    """
    bounds = timeline.bounds
    busy_until_ms = -inf
    calls = timeline.lease_calls
    for number, operation in enumerate(calls):
        assert isinstance(operation.call, LeaseCall)
        following_ms = calls[number + 1].invoked_at_ms if number + 1 < len(calls) else inf
        started_at_ms, ended_at_ms = operation.invoked_at_ms, end_ms(operation)
        is_quick = operation.outcome is Outcome.OK and ended_at_ms - started_at_ms < bounds.quick_ms
        is_alone = busy_until_ms < started_at_ms and ended_at_ms and ended_at_ms < following_ms
        reply = operation.reply
        is_empty = isinstance(reply, Leased) and not reply.leases and not reply.is_repeat
        if is_quick and is_alone and is_empty and operation.call.wait_ms == 0:
            yield operation
        ends_ms = ended_at_ms if is_quick and ended_at_ms else started_at_ms + bounds.call_life_ms
        busy_until_ms = max(busy_until_ms, ends_ms)
