"""Checks that a task has one valid lease, tokens increase, and stale tokens have no effect."""

from collections.abc import Iterator
from math import inf

from raftq.protocol.calls import LeaseCall
from raftq.protocol.errors import LeaseLost
from raftq.protocol.replies import Leased
from raftq.selftest.checks.timeline import Kind, ObservedLease, SettlementItem, TaskView, Timeline
from raftq.selftest.checks.violations import Violation
from raftq.selftest.observations import ClusterObservations, LeaseExpired


def check_exclusion(timeline: Timeline) -> Iterator[Violation]:
    """No lease is granted while another lease of the task is certainly valid."""
    for task in timeline.tasks.values():
        longest: tuple[float, ObservedLease] | None = None
        for grant in task.grants:
            if longest is not None:
                until_ms, earlier = longest
                if grant.known_by_ms < until_ms and not earlier.may_be_released(grant.known_by_ms):
                    yield Violation(
                        "overlap",
                        f"{task.name} was leased again (token {grant.token}, by "
                        f"{grant.known_by_ms:g} ms) while the lease {earlier.token} ran "
                        f"until {until_ms:g} ms at least",
                        [earlier.operation, grant.operation],
                    )
            until_ms = grant.valid_until_ms(timeline.bounds)
            if longest is None or until_ms > longest[0] or longest[1].may_be_released(until_ms):
                longest = until_ms, grant


def check_lengths(timeline: Timeline) -> Iterator[Violation]:
    """A new lease has the requested duration. A retry reports the remaining time instead."""
    for grant in timeline.grants.values():
        for operation, leased in grant.replies:
            assert isinstance(operation.call, LeaseCall) and isinstance(operation.reply, Leased)
            asked_ms = operation.call.lease_ms
            if leased.lease_ms != asked_ms and not operation.reply.is_repeat:
                text = f"the lease {grant.token} runs {leased.lease_ms} ms, {asked_ms} were asked"
                yield Violation("wrong-length", text, [operation])


def check_rejections(timeline: Timeline) -> Iterator[Violation]:
    """A worker that certainly holds its lease never gets `LeaseLost`."""
    for task in timeline.tasks.values():
        for grant in task.grants:
            for each in grant.settlements:
                if each.is_rejected and _is_wrongly_rejected(timeline, task, grant, each):
                    until_ms = grant.valid_until_ms(timeline.bounds)
                    yield Violation(
                        "unjust-reject",
                        f"the lease {grant.token} of {task.name} ran until {until_ms:g} ms at "
                        f"least, and its {each.kind} was rejected before that",
                        [grant.operation, each.operation],
                    )


def _is_wrongly_rejected(
    timeline: Timeline, task: TaskView, grant: ObservedLease, rejected: SettlementItem
) -> bool:
    outcome, ended_at_ms = rejected.outcome, rejected.operation.ended_at_ms
    if outcome is None or ended_at_ms is None or outcome.error_code != LeaseLost.code:
        return False
    until_ms = grant.valid_until_ms(timeline.bounds)
    if ended_at_ms >= until_ms or grant.may_be_released(ended_at_ms, besides=rejected):
        return False
    match rejected.kind:
        case Kind.EXTEND:
            return True
        case Kind.ACK:
            return not timeline.may_have_evicted
        case Kind.FAIL | Kind.REQUEUE:
            # An earlier attempt of the same call may have released the lease. The retry is rejected
            # only if the task has been leased again since then.
            later = (each for each in task.grants if each.token > grant.token)
            if any(each.granted_from_ms <= ended_at_ms for each in later):
                return False
            ceiling = timeline.tokens.ceiling(ended_at_ms)
            return not timeline.tokens.may_hide_one(grant.token, ceiling)


def check_expirations(timeline: Timeline, observations: ClusterObservations) -> Iterator[Violation]:
    """No lease expires early, whatever leaders and clocks do, and no expired lease is settled."""
    for event in observations.events_of(LeaseExpired):
        grant = timeline.grants.get(event.token)
        if grant is None:
            continue
        until_ms = grant.valid_until_ms(timeline.bounds)
        if event.at_ms < until_ms:
            yield Violation(
                "robbed",
                f"{event.node} let the lease {event.token} expire at {event.at_ms:g} ms; it was "
                f"valid until {until_ms:g} ms at least",
                [grant.operation],
            )
        for each in grant.settlements:
            if each.is_accepted and each.operation.invoked_at_ms > event.at_ms:
                yield Violation(
                    "stale-accepted",
                    f"the lease {event.token} had expired at {event.at_ms:g} ms on {event.node}",
                    [grant.operation, each.operation],
                )


def check_tokens(timeline: Timeline) -> Iterator[Violation]:
    """Tokens are unique, and a later lease has a greater token."""
    for grant, operation, leased in timeline.clashes:
        yield Violation(
            "token-reuse",
            f"the token {grant.token} names lease {grant.attempt} of {grant.task_id.hex()} and "
            f"lease {leased.attempt} of {leased.task_id.hex()}, or two requests",
            [grant.operation, operation],
        )
    for grant in sorted(timeline.grants.values(), key=lambda grant: grant.granted_from_ms):
        greatest = timeline.grants.get(timeline.tokens.floor(grant.granted_from_ms))
        if greatest is not None and grant.token < greatest.token:
            yield Violation(
                "token-order",
                f"the token {grant.token} was granted after {greatest.token}",
                [greatest.operation, grant.operation],
            )


def check_stale(timeline: Timeline) -> Iterator[Violation]:
    """A settlement is accepted only while its lease is the newest and has not been released."""
    for task in timeline.tasks.values():
        newer: ObservedLease | None = None
        for grant in reversed(task.grants):
            if newer is not None:
                yield from _superseded(timeline, task, grant, newer)
            yield from _released(grant)
            if newer is None or grant.known_by_ms < newer.known_by_ms:
                newer = grant
    yield from _before_grant(timeline)


def _superseded(
    timeline: Timeline, task: TaskView, grant: ObservedLease, newer: ObservedLease
) -> Iterator[Violation]:
    for each in grant.settlements:
        # An accepted ack finishes the task, so there can never be a newer lease, unless the task
        # was evicted and enqueued again.
        is_final = each.kind is Kind.ACK and not timeline.may_have_evicted
        is_late = each.operation.invoked_at_ms > newer.known_by_ms
        is_stale = is_final or (is_late and not _is_retry(grant, each, newer.known_by_ms))
        if each.is_accepted and is_stale:
            yield Violation(
                "stale-accepted",
                f"{each.kind} with the token {grant.token} of {task.name} was accepted, though "
                f"the task was leased with {newer.token}",
                [newer.operation, each.operation],
            )


def _is_retry(grant: ObservedLease, settlement: SettlementItem, before_ms: float) -> bool:
    """Return whether this may be a retry of an earlier settlement, which gets the same result."""
    return any(
        each is not settlement for each in grant.possible(settlement.kind, before_ms=before_ms)
    )


def _released(grant: ObservedLease) -> Iterator[Violation]:
    ends = list(grant.accepted(Kind.ACK, Kind.FAIL, Kind.REQUEUE))
    if len({each.kind for each in ends}) > 1:
        text = f"the lease {grant.token} was ended in several ways"
        yield Violation("released-accepted", text, [each.operation for each in ends])
    ended_by_ms = min((each.operation.ended_at_ms or inf for each in ends), default=inf)
    for each in grant.accepted(Kind.EXTEND):
        if each.operation.invoked_at_ms > ended_by_ms:
            text = f"the lease {grant.token} was extended after its end"
            yield Violation("released-accepted", text, [ends[0].operation, each.operation])


def _before_grant(timeline: Timeline) -> Iterator[Violation]:
    for grant in timeline.grants.values():
        for each in grant.settlements:
            ended_at_ms = each.operation.ended_at_ms
            if each.is_accepted and ended_at_ms is not None and ended_at_ms < grant.granted_from_ms:
                text = f"{each.kind} with the token {grant.token} was accepted before its grant"
                yield Violation("forged-accepted", text, [each.operation, grant.operation])
