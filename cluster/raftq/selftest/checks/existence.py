"""Checks that every task was enqueued, and is unchanged."""

from collections.abc import Iterator
from math import inf

from raftq.core.machine import Machine
from raftq.protocol.calls import LeaseCall
from raftq.protocol.commands import Enqueue
from raftq.protocol.replies import TaskStatus
from raftq.selftest.checks.timeline import Creation, ObservedLease, TaskView, Timeline
from raftq.selftest.checks.violations import Violation
from raftq.selftest.history import RecordedCall


def check_existence(timeline: Timeline) -> Iterator[Violation]:
    """A delivered or read task was enqueued earlier, with the same queue, payload and options."""
    for task in timeline.tasks.values():
        for grant in task.grants:
            creations = task.possible_creations(grant.known_by_ms)
            if not creations:
                yield _phantom(task, "delivered", grant.operation)
                continue
            yield from _content(task, grant, creations)
        for read, status in task.successful_reads():
            creations = task.possible_creations(read.ended_at_ms or inf)
            if not creations:
                yield _phantom(task, "read", read)
            elif not any(_has_settings_of(status, each) for each in creations):
                text = f"{task.name} was read with other settings than it was enqueued with"
                yield Violation("wrong-settings", text, [creations[0].operation, read])


def _phantom(task: TaskView, how: str, operation: RecordedCall) -> Violation:
    if not task.creations:
        return Violation("phantom", f"{task.name} was {how} and never enqueued", [operation])
    first = task.creations[0].operation
    rule = "phantom" if task.possible_creations() else "failed-enqueue-visible"
    why = "before it was enqueued" if task.possible_creations() else "though its enqueue failed"
    return Violation(rule, f"{task.name} was {how} {why}", [first, operation])


def _content(
    task: TaskView, grant: ObservedLease, creations: list[Creation]
) -> Iterator[Violation]:
    for operation, leased in grant.replies:
        assert isinstance(operation.call, LeaseCall)
        if all(each.new.payload != leased.payload for each in creations):
            text = f"{task.name} was delivered with another payload than it was enqueued with"
            yield Violation("wrong-payload", text, [creations[0].operation, operation])
        is_asked = leased.queue in operation.call.queues
        if not is_asked or all(each.queue != leased.queue for each in creations):
            text = f"{task.name} was delivered from the queue {leased.queue}"
            yield Violation("wrong-queue", text, [creations[0].operation, operation])


def _has_settings_of(status: TaskStatus, creation: Creation) -> bool:
    new = creation.new
    requested = creation.queue, new.priority, new.attempts_max
    return (status.queue, status.priority, status.attempts_max) == requested


def check_batches(
    timeline: Timeline, final: Machine | None, newest: str | None
) -> Iterator[Violation]:
    """An enqueue is atomic: either all of its tasks exist at the end, or none do."""
    if final is None or timeline.may_have_evicted:
        return
    for operation in timeline.operations:
        call = operation.call
        if not isinstance(call, Enqueue) or len(call.tasks) == 1:
            continue
        alone = [new.id for new in call.tasks if len(timeline.task(new.id).creations) == 1]
        found = [
            final.task(task_id) is not None or final.was_forgotten(task_id) for task_id in alone
        ]
        if any(found) and not all(found):
            text = f"{sum(found)} of {len(found)} tasks of one enqueue exist on {newest}"
            yield Violation("torn-batch", text, [operation])
