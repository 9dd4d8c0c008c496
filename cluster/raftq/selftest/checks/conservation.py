"""Checks the counts in the final state machines: no task appears or vanishes."""

from collections.abc import Iterator, Mapping
from math import inf

from raftq.core.machine import Machine
from raftq.protocol.fields import TaskState
from raftq.selftest.checks.reads import CountRange, count_ranges
from raftq.selftest.checks.schedules import runs_in
from raftq.selftest.checks.timeline import Timeline
from raftq.selftest.checks.violations import Violation


def check_machines(machines: Mapping[str, Machine]) -> Iterator[Violation]:
    """Every task ever enqueued is in exactly one state, on every node."""
    for node, machine in machines.items():
        try:
            machine.check_invariants()
        except AssertionError as error:
            yield Violation("conservation", f"on {node}: {error}")


def check_totals(
    timeline: Timeline, final: Machine | None, newest: str | None
) -> Iterator[Violation]:
    """The final counts lie between what was acknowledged and what may have happened."""
    if final is None:
        return
    enqueued, done = count_ranges(timeline)
    for queue in dict.fromkeys([*final.queues(), *enqueued]):
        if queue in timeline.bounds.other_queues:
            continue
        status = final.queue(queue)
        for what, count, ranges in (
            ("enqueued", status.enqueued, enqueued),
            ("done", status.counts[TaskState.DONE], done),
        ):
            low, high = ranges.get(queue, CountRange()).during(inf, inf)
            fired = runs_in(final, queue)
            high += fired
            if ranges is enqueued:  # A schedule's task certainly exists, but may not be done.
                low += fired
            # An evicted task may have been enqueued and completed again under the same id.
            if count < low or (count > high and not timeline.may_have_evicted):
                text = f"{newest} counts {count} {what} in {queue}, expected {low} to {high}"
                yield Violation("totals", text)
