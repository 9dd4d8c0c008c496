"""Checks that linearizable reads reflect everything acknowledged before they started.

Tasks are independent, and a task's token, failures and crashes only increase. So there is no need
to search for a linearization. It is enough to check that each read lies between what had certainly
happened before it started and what may have happened before it returned.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from math import inf

from raftq.protocol.calls import QueueCall, TaskCall
from raftq.protocol.errors import ForgottenTask, UnknownTask
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.replies import QueueStatus, TaskStatus
from raftq.selftest.checks.timeline import (
    Kind,
    ObservedLease,
    TaskView,
    Timeline,
    end_ms,
    linearizable_reads,
)
from raftq.selftest.checks.violations import Violation
from raftq.selftest.history import RecordedCall


def check_reads(timeline: Timeline) -> Iterator[Violation]:
    """No linearizable read of a task is stale or shows something that has not happened yet."""
    for task in timeline.tasks.values():
        yield from _missed(timeline, task)
        if timeline.may_have_evicted:
            continue  # An evicted task may have been enqueued again.
        reads = list(linearizable_reads(task))
        for read, status in reads:
            for text, cause in _contradictions(timeline, task, read, status):
                yield Violation("stale-read", f"{task.name} {text}", [*cause, read])
        yield from _went_back(task, reads)


def _missed(timeline: Timeline, task: TaskView) -> Iterator[Violation]:
    created = task.acknowledged
    if created is None:
        return
    for read in task.reads:
        assert isinstance(read.call, TaskCall)
        is_outcome_evicted = read.error_code == ForgottenTask.code and timeline.may_be_unreadable
        is_missed = (
            read.error_code in (UnknownTask.code, ForgottenTask.code)
            and read.call.consistency is Consistency.LINEARIZABLE
            and created.operation.ended_before(read)
        )
        is_evicted = (timeline.may_have_evicted or is_outcome_evicted) and any(task.possible_acks())
        if is_missed and not is_evicted:
            text = f"{task.name} was acknowledged, and then {read.error_code}"
            yield Violation("stale-read", text, [created.operation, read])


def _contradictions(
    timeline: Timeline, task: TaskView, read: RecordedCall, status: TaskStatus
) -> Iterator[tuple[str, list[RecordedCall]]]:
    started_ms, ended_ms = read.invoked_at_ms, read.ended_at_ms or inf
    token = status.token or 0
    for grant in task.grants:
        if grant.known_by_ms < started_ms and grant.token > token:
            yield f"had been leased with {grant.token}, and shows {status.token}", [grant.operation]
        if grant.granted_from_ms > ended_ms and grant.token <= token:
            yield f"shows {token} before that was granted", [grant.operation]
        if grant.token == token:
            yield from _of_lease(timeline, grant, read, status)
    failed = [
        grant
        for grant in task.grants
        if any(fail.operation.ended_before(read) for fail in grant.accepted(Kind.FAIL))
    ]
    if status.failures < len(failed):
        text = f"had failed {len(failed)} times, and shows {status.failures}"
        yield text, [grant.operation for grant in failed]
    possible = sum(any(g.possible(Kind.FAIL, before_ms=ended_ms)) for g in task.grants)
    if status.failures > possible and not timeline.blind:
        yield f"shows {status.failures} failures of {possible} that were reported", []


def _of_lease(
    timeline: Timeline, grant: ObservedLease, read: RecordedCall, status: TaskStatus
) -> Iterator[tuple[str, list[RecordedCall]]]:
    """Compare a read with the history of the lease that it shows as the newest."""
    ended_ms = read.ended_at_ms or inf
    for each in grant.accepted(Kind.ACK, Kind.FAIL, Kind.REQUEUE):
        if not each.operation.ended_before(read):
            continue
        if status.state is TaskState.LEASED:
            yield f"shows a lease that had ended by {each.kind}", [each.operation]
        if each.kind is Kind.ACK and status.state is not TaskState.DONE:
            yield f"is {status.state} after its ack", [each.operation]
    is_released = grant.may_be_released(ended_ms)
    is_running = ended_ms < grant.valid_until_ms(timeline.bounds) and not is_released
    if is_running and status.state is not TaskState.LEASED:
        yield f"is {status.state} while its newest lease runs", [grant.operation]
    may_be_requeued = any(grant.possible(Kind.REQUEUE, before_ms=ended_ms))
    if status.state is TaskState.SCHEDULED and not may_be_requeued:
        yield "is scheduled, and was not requeued", [grant.operation]


def _went_back(task: TaskView, reads: list[tuple[RecordedCall, TaskStatus]]) -> Iterator[Violation]:
    """Reads are monotonic: a later read never shows less than an earlier one."""
    ended = sorted(reads, key=lambda each: each[0].ended_at_ms or inf)
    position = 0
    greatest: dict[str, tuple[int, RecordedCall]] = {}
    for read, status in reads:  # These are in order of invocation.
        while position < len(ended) and ended[position][0].ended_before(read):
            for what, number in _growing(ended[position][1]):
                if number > greatest.get(what, (-1, read))[0]:
                    greatest[what] = number, ended[position][0]
            position += 1
        for what, number in _growing(status):
            known, earlier = greatest.get(what, (-1, read))
            if number < known:
                text = f"the {what} of {task.name} went from {known} back to {number}"
                yield Violation("stale-read", text, [earlier, read])


def _growing(status: TaskStatus) -> list[tuple[str, int]]:
    return [
        ("token", status.token or 0),
        ("failures", status.failures),
        ("crashes", status.crashes),
        ("finish time", status.finished_at_ms or 0),
    ]


class CountRange:
    """Lower and upper bounds for how often something has happened at the time of a read."""

    def __init__(self) -> None:
        self._certain: list[float] = []
        self._possible: list[float] = []

    def add(self, certain_by_ms: float, possible_from_ms: float) -> None:
        insort(self._certain, certain_by_ms)
        insort(self._possible, possible_from_ms)

    def during(self, from_ms: float, until_ms: float) -> tuple[int, int]:
        return bisect_left(self._certain, from_ms), bisect_right(self._possible, until_ms)


def check_queue_reads(timeline: Timeline) -> Iterator[Violation]:
    """The counts of a queue are consistent with the calls before and during the read."""
    enqueued, done = count_ranges(timeline)
    nothing = CountRange()
    for read in timeline.queue_reads:
        status = read.reply
        assert isinstance(read.call, QueueCall)
        if not isinstance(status, QueueStatus):
            continue
        if status.enqueued != sum(status.counts.values()):
            text = f"{status.queue} counts {status.enqueued} tasks and states of another number"
            yield Violation("conservation", text, [read])
        if read.call.consistency is not Consistency.LINEARIZABLE:
            continue
        for what, count, ranges in (
            ("enqueued", status.enqueued, enqueued),
            ("done", status.counts.get(TaskState.DONE, 0), done),
        ):
            low, high = ranges.get(status.queue, nothing).during(read.invoked_at_ms, end_ms(read))
            if count < low or (count > high and not timeline.may_have_evicted):
                text = f"{status.queue} shows {count} {what}, expected {low} to {high}"
                yield Violation("stale-count", text, [read])


def count_ranges(timeline: Timeline) -> tuple[dict[str, CountRange], dict[str, CountRange]]:
    """Return the bounds for each queue's enqueued and done counts.

    A call may count from its start, and must count from its acknowledgement, or `inf` without one.
    """
    return _enqueued_ranges(timeline), _done_ranges(timeline)


def _enqueued_ranges(timeline: Timeline) -> dict[str, CountRange]:
    """Return bounds on each queue's enqueued count. An unconfirmed call raises only the upper."""
    ranges: dict[str, CountRange] = {}
    for task in timeline.tasks.values():
        confirmed_creation = task.acknowledged
        first_call_ms_by_queue: dict[str, float] = {}
        for creation in task.possible_creations():
            first_call_ms_by_queue.setdefault(creation.queue, creation.operation.invoked_at_ms)
        for queue, possible_from_ms in first_call_ms_by_queue.items():
            certain_by_ms = inf  # Without a confirmation it never becomes certain.
            if confirmed_creation and confirmed_creation.queue == queue:
                certain_by_ms = end_ms(confirmed_creation.operation)
            ranges.setdefault(queue, CountRange()).add(certain_by_ms, possible_from_ms)
    return ranges


def _done_ranges(timeline: Timeline) -> dict[str, CountRange]:
    """Return bounds on each queue's done count. An unconfirmed ack raises only the upper bound."""
    ranges: dict[str, CountRange] = {}
    # A blind ack has a token that no client received, so it may have finished any task.
    blind_starts_ms = [ack.operation.invoked_at_ms for ack in timeline.blind_of(Kind.ACK)]
    first_blind_ms = min(blind_starts_ms, default=inf)
    for task in timeline.tasks.values():
        confirmed_creation, accepted_ack = task.acknowledged, task.accepted_ack()
        ack_starts_ms = [ack.operation.invoked_at_ms for ack in task.possible_acks()]
        if not ack_starts_ms and not blind_starts_ms:
            continue
        possible_from_ms = min([*ack_starts_ms, first_blind_ms])
        for queue in dict.fromkeys(creation.queue for creation in task.possible_creations()):
            is_queue_certain = confirmed_creation is not None and confirmed_creation.queue == queue
            certain_by_ms = inf  # Without a confirmation it never becomes certain.
            if accepted_ack and is_queue_certain:
                certain_by_ms = end_ms(accepted_ack.operation)
            ranges.setdefault(queue, CountRange()).add(certain_by_ms, possible_from_ms)
    return ranges
