"""Checks that a retry with the same ids changes nothing and gets the same response."""

from collections import Counter
from collections.abc import Iterator
from math import inf

from raftq.protocol import limits
from raftq.protocol.calls import LeaseCall
from raftq.protocol.commands import Enqueue
from raftq.protocol.errors import Conflict
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Leased
from raftq.selftest.checks.timeline import Creation, Kind, TaskView, Timeline, end_ms
from raftq.selftest.checks.violations import Violation
from raftq.selftest.history import RecordedCall


def check_enqueues(timeline: Timeline) -> Iterator[Violation]:
    """An id is created once, and conflicts exactly when a different task has that id."""
    for task in timeline.tasks.values():
        if not timeline.may_have_evicted:
            yield from _created_once(task)
        for each in task.creations:
            if each.reply is not None and each.reply.created:
                expected = TaskState.SCHEDULED if each.new.delay_ms else TaskState.READY
                if each.reply.state is not expected and not _may_have_run(timeline, each):
                    text = f"{task.name} was created {each.reply.state} instead of {expected}"
                    yield Violation("wrong-state", text, [each.operation])
    yield from _spurious_conflicts(timeline)


def _may_have_run(timeline: Timeline, creation: Creation) -> bool:
    """Return whether a task may have been leased before the reply to its enqueue was built.

    The reply may then show a later state: a retry returns the current one if the task has options.
    """
    enqueue = creation.operation
    return creation.new.options is not None and any(
        isinstance(other.call, LeaseCall)
        and creation.queue in other.call.queues
        and not enqueue.ended_before(other)
        and enqueue.invoked_at_ms <= _served_until_ms(other, other.call)
        for other in timeline.lease_calls
    )


def _served_until_ms(operation: RecordedCall, poll: LeaseCall) -> float:
    """A node keeps a long poll open even if its client has stopped waiting for the response."""
    is_abandoned = operation.reply is None and operation.may_have_happened
    return end_ms(operation) + (poll.wait_ms if is_abandoned else 0)


def _created_once(task: TaskView) -> Iterator[Violation]:
    acknowledged = [each for each in task.creations if each.reply is not None]
    created = [each for each in acknowledged if each.reply is not None and each.reply.created]
    if len(created) > 1:
        text = f"{task.name} was created {len(created)} times"
        yield Violation("duplicate-task", text, [each.operation for each in created])
    if len({_content(each) for each in acknowledged}) > 1:
        text = f"{task.name} was enqueued with two contents or in two queues"
        yield Violation("conflict-missed", text, [each.operation for each in acknowledged])


def _content(creation: Creation) -> tuple[str, bytes]:
    return creation.queue, creation.new.payload


def _spurious_conflicts(timeline: Timeline) -> Iterator[Violation]:
    for operation in timeline.operations:
        call = operation.call
        if isinstance(call, Enqueue) and operation.error_code == Conflict.code:
            others = [
                each
                for new in call.tasks
                for each in timeline.task(new.id).possible_creations(operation.ended_at_ms or inf)
                if _content(each) != (call.queue, new.payload)
            ]
            if not others:
                text = "a conflict, though nothing else was enqueued under these ids"
                yield Violation("unjust-conflict", text, [operation])


def check_requests(timeline: Timeline) -> Iterator[Violation]:
    """A retried lease request gets the leases of the original request, and no others."""
    requests = timeline.calls_by_request
    if not _all_are_remembered(timeline, len(requests)):
        return
    asked = Counter(worker for worker, _ in requests)
    for (worker, request_id), operations in requests.items():
        if len(operations) > 1 and asked[worker] <= limits.LEASE_REQUESTS_KEPT_PER_WORKER:
            yield from _same_response(f"{worker} {request_id}", operations)


def check_acks(timeline: Timeline) -> Iterator[Violation]:
    """A retry of an accepted ack is accepted too."""
    if timeline.may_have_evicted:
        return
    for grant in timeline.grants.values():
        accepted = min(
            grant.accepted(Kind.ACK), key=lambda ack: end_ms(ack.operation), default=None
        )
        if accepted is None:
            continue
        for each in grant.settlements:
            is_repeated = accepted.operation.ended_before(each.operation)
            if each.kind is Kind.ACK and each.is_rejected and is_repeated:
                text = f"an ack with the token {grant.token} was accepted, and then rejected"
                yield Violation("ack-forgotten", text, [accepted.operation, each.operation])


def _all_are_remembered(timeline: Timeline, requests: int) -> bool:
    """Return whether the cluster has certainly not evicted any of the lease requests."""
    tokens = max(timeline.grants, default=0)
    return requests < limits.LEASE_REQUESTS_KEPT_MAX and tokens < limits.LEASE_TOKENS_KEPT_MAX


def _same_response(name: str, operations: list[RecordedCall]) -> Iterator[Violation]:
    started_ms = operations[0].invoked_at_ms
    if operations[-1].invoked_at_ms - started_ms >= limits.WORKER_FORGOTTEN_AFTER_MS / 2:
        return
    answers = [
        (operation, operation.reply)
        for operation in operations
        if isinstance(operation.reply, Leased) and operation.reply.leases
    ]
    firsts = [(operation, reply) for operation, reply in answers if not reply.is_repeat]
    if len(firsts) > 1:
        text = f"the request {name} was granted {len(firsts)} times"
        yield Violation("retry-mismatch", text, [operation for operation, _ in firsts])
    for first, reply in firsts:
        granted = {lease.token for lease in reply.leases}
        for operation, other in answers:
            if other.is_repeat and not {lease.token for lease in other.leases} <= granted:
                text = f"the request {name} was retried and got other leases"
                yield Violation("retry-mismatch", text, [first, operation])
