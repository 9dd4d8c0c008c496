"""Checks that deliveries are never early, are numbered correctly, and respect the limit."""

from collections.abc import Iterator
from itertools import pairwise

from raftq.protocol import limits
from raftq.protocol.commands import RequeueItem
from raftq.protocol.fields import TaskState
from raftq.selftest.checks.timeline import Kind, ObservedLease, TaskView, Timeline
from raftq.selftest.checks.violations import Violation
from raftq.selftest.history import RecordedCall


def check_delays(timeline: Timeline) -> Iterator[Violation]:
    """No lease is granted before the delay of the task's enqueue or requeue has passed.

    A delay starts at the wall time of the log entry, which is later than the call's invocation. The
    wall clocks of two leaders may differ by `Bounds.wall_error_ms`.
    """
    for task in timeline.tasks.values():
        due = _enqueue_due(task)
        for grant in task.grants:
            if due is not None:
                due_at_ms, cause = due
                if grant.known_by_ms < due_at_ms - timeline.bounds.wall_error_ms:
                    yield Violation(
                        "early",
                        f"{task.name} was leased by {grant.known_by_ms:g} ms; it was not due "
                        f"before {due_at_ms:g} ms",
                        [cause, grant.operation],
                    )
            requeue_due = _requeue_due(grant)
            if due is None or (requeue_due is not None and requeue_due[0] > due[0]):
                due = requeue_due


def _enqueue_due(task: TaskView) -> tuple[float, RecordedCall] | None:
    """Return the earliest due time of a task, over all enqueues that may have created it."""
    creations = task.possible_creations()
    if any(each.new.delay_ms == 0 for each in creations):
        return None
    dues = [
        (each.operation.invoked_at_ms + each.new.delay_ms, each.operation) for each in creations
    ]
    return min(dues, key=lambda each: each[0], default=None)


def _requeue_due(grant: ObservedLease) -> tuple[float, RecordedCall] | None:
    """Return the earliest due time after a requeue, if one certainly took effect."""
    if not any(grant.accepted(Kind.REQUEUE)):
        return None
    dues = [
        (each.operation.invoked_at_ms + each.item.delay_ms, each.operation)
        for each in grant.possible(Kind.REQUEUE)
        if isinstance(each.item, RequeueItem)
    ]
    return min(dues, key=lambda each: each[0])


def check_attempts(timeline: Timeline) -> Iterator[Violation]:
    """Attempt numbers increase, and a task is dead exactly when its attempts are used up."""
    if timeline.may_have_evicted:
        return  # A task that is enqueued again after eviction starts from attempt 1.
    for task in timeline.tasks.values():
        creations = task.possible_creations()
        if not creations:
            continue
        yield from _attempt_order(timeline, task)
        yield from _over_delivery(task, max(each.new.attempts_max for each in creations))
        yield from _dead_early(task, min(each.new.attempts_max for each in creations))


def _attempt_order(timeline: Timeline, task: TaskView) -> Iterator[Violation]:
    for earlier, later in pairwise(task.grants):
        step = later.attempt - earlier.attempt
        is_next = not timeline.tokens.may_hide_one(earlier.token, later.token)
        is_requeued = any(earlier.possible(Kind.REQUEUE))
        is_wrong = step < 0 or (is_next and (step > 1 or (step == 0 and not is_requeued)))
        if is_wrong:
            yield Violation(
                "attempt-order",
                f"{task.name} was delivered as attempt {earlier.attempt} (token {earlier.token}) "
                f"and then as attempt {later.attempt} (token {later.token})",
                [earlier.operation, later.operation],
            )


def _over_delivery(task: TaskView, attempts_max: int) -> Iterator[Violation]:
    failed: list[ObservedLease] = []
    for grant in task.grants:
        last = attempts_max + limits.CRASHES_MAX - 1
        if len(failed) >= attempts_max or grant.attempt > last:
            yield Violation(
                "over-delivery",
                f"{task.name} was delivered as attempt {grant.attempt} after {len(failed)} "
                f"failures of at most {attempts_max}",
                [*(each.operation for each in failed), grant.operation],
            )
            return
        if any(grant.accepted(Kind.FAIL)):
            failed.append(grant)


def _dead_early(task: TaskView, attempts_max: int) -> Iterator[Violation]:
    failures = 0
    for grant in task.grants:
        failures += any(grant.possible(Kind.FAIL))
        for each in grant.accepted(Kind.FAIL):
            is_dead = each.outcome is not None and each.outcome.state is TaskState.DEAD
            if is_dead and failures < attempts_max:
                text = f"{task.name} is dead after {failures} of {attempts_max} failures"
                yield Violation("dead-early", text, [each.operation])
    for read, status in task.successful_reads():
        if status.state is not TaskState.DEAD:
            continue
        if status.failures < status.attempts_max and status.crashes < limits.CRASHES_MAX:
            text = f"{task.name} is dead after {status.failures} failures, {status.crashes} crashes"
            yield Violation("dead-early", text, [read])
