"""Checks that acknowledged tasks and their outcomes are never lost."""

from collections.abc import Iterator
from math import inf

from raftq.core.machine import Machine
from raftq.protocol.commands import AckItem
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import TaskStatus
from raftq.selftest.checks.timeline import (
    Kind,
    TaskView,
    Timeline,
    end_ms,
    linearizable_reads,
    reported_states,
)
from raftq.selftest.checks.violations import Violation
from raftq.selftest.history import RecordedCall

_WAITING = (TaskState.SCHEDULED, TaskState.BLOCKED, TaskState.READY, TaskState.LEASED)


def check_lost(
    timeline: Timeline, final: Machine | None, newest: str | None, *, is_drained: bool
) -> Iterator[Violation]:
    """An acknowledged task is in the final state unless it was done and then evicted.

    `newest` is the node that has applied the most. If `is_drained`, no task may still be waiting.
    """
    if final is None:
        return
    for task in timeline.tasks.values():
        created = task.acknowledged
        status = final.task(task.id)
        if status is None:
            is_known = timeline.may_have_evicted or final.was_forgotten(task.id)
            is_evicted = is_known and any(task.possible_acks())
            if created is not None and not is_evicted:
                text = f"{task.name} was acknowledged and is not on {newest}"
                yield Violation("lost", text, [created.operation])
        elif is_drained and status.state in _WAITING:
            operations = [each.operation for each in task.creations]
            text = f"{task.name} is still {status.state} after the drain"
            yield Violation("undrained", text, operations)


def check_done(timeline: Timeline) -> Iterator[Violation]:
    """After an accepted ack, a task is never leased again or acked with another token."""
    if timeline.may_have_evicted:
        return  # The task may have been evicted, enqueued again and leased again.
    for task in timeline.tasks.values():
        ack = task.accepted_ack()
        if ack is None:
            continue
        ended_at_ms = ack.operation.ended_at_ms or inf
        for grant in task.grants:
            if grant.granted_from_ms > ended_at_ms:
                text = f"{task.name} was leased after its ack was accepted"
                yield Violation("resurrected", text, [ack.operation, grant.operation])
            for each in grant.accepted(Kind.ACK):
                if each.token != ack.token:
                    text = f"{task.name} was acked with the tokens {ack.token} and {each.token}"
                    yield Violation("double-ack", text, [ack.operation, each.operation])


def check_outcomes(timeline: Timeline, final: Machine | None) -> Iterator[Violation]:
    """A done task has a matching ack, and shows that ack's result."""
    for task in timeline.tasks.values():
        for read, status in task.successful_reads():
            if status.state is TaskState.DONE:
                yield from _outcome(timeline, task, status, read)
        last = None if final is None else final.task(task.id)
        if last is not None and last.state is TaskState.DONE:
            yield from _outcome(timeline, task, last, None)


def _outcome(
    timeline: Timeline, task: TaskView, status: TaskStatus, read: RecordedCall | None
) -> Iterator[Violation]:
    token, result = status.token, status.result
    acks = [each for each in task.possible_acks() if each.token == token]
    acks += [each for each in timeline.blind.get(token or 0, []) if each.kind is Kind.ACK]
    where = [] if read is None else [read]
    before_ms = inf if read is None else end_ms(read)
    acks = [each for each in acks if each.operation.invoked_at_ms <= before_ms]
    if not acks:
        text = f"{task.name} is done by the token {token}, but no client acked it with that token"
        yield Violation("phantom-done", text, where)
        return
    results = [each.item.result for each in acks if isinstance(each.item, AckItem)]
    if result not in results:
        text = f"{task.name} shows the result {result!r:.60}, but the ack had {results[0]!r:.60}"
        yield Violation("wrong-result", text, [*where, *(each.operation for each in acks)])


def check_terminal(timeline: Timeline) -> Iterator[Violation]:
    """A task that was seen done or dead is never seen in another state later."""
    if timeline.may_have_evicted:
        return
    for task in timeline.tasks.values():
        observed = [(read, status.state) for read, status in linearizable_reads(task)]
        observed += reported_states(task)
        final = [
            (operation.ended_at_ms, operation, state)
            for operation, state in observed
            if state in FINISHED_STATES and operation.ended_at_ms is not None
        ]
        if not final:
            continue
        ended_at_ms, first, final_state = min(final, key=lambda each: each[0])
        for operation, state in observed:
            if operation.invoked_at_ms > ended_at_ms and state is not final_state:
                text = f"{task.name} was {final_state}, and then {state}"
                yield Violation("terminal-changed", text, [first, operation])
        for grant in task.grants:
            if grant.granted_from_ms > ended_at_ms and final_state is not TaskState.DONE:
                text = f"{task.name} was leased after it was {final_state}"
                yield Violation("resurrected", text, [first, grant.operation])
