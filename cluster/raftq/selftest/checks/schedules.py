"""Checks that every tick of a schedule fired exactly once."""

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.fields import MissedRuns, Overlap
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import ScheduleStatus
from raftq.selftest.checks.violations import Violation

OVERDUE_MS: Final = 1_000
"""A healthy cluster has fired every tick that was due this long before its newest entry."""


def check_ticks(final: Machine | None) -> Iterator[Violation]:
    """No tick fired twice, is missing, or is overdue at the end.

    This covers interval schedules that catch up on missed ticks and have a queue to themselves, in
    which their tasks remain. A task's id encodes its tick.
    """
    if final is None:
        return
    for status in final.schedules.statuses():
        schedule = status.schedule
        is_checked = schedule.missed is MissedRuns.ALL and schedule.overlap is Overlap.ALLOW
        if is_checked and schedule.every_ms is not None:
            ticks = _ticks(final, schedule.queue)
            yield from _check_schedule(status, schedule.every_ms, ticks, final.wall_now_ms)


def runs_in(machine: Machine, queue: str) -> int:
    """Return how many tasks of a queue were enqueued by schedules."""
    found = machine.schedules.statuses()
    return sum(status.runs for status in found if status.schedule.queue == queue)


def _ticks(machine: Machine, queue: str) -> list[int]:
    """Return the sorted ticks that are encoded in the ids of a queue's tasks."""
    ticks: list[int] = []
    after: int | None = 0
    while after is not None:
        page = machine.tasks_page(TaskFilter(queue=queue), after, limits.TASKS_PER_SWEEP_MAX)
        ticks += [int.from_bytes(task.id[:6]) for task in page.tasks]
        after = page.next_after
    return sorted(ticks)


def _check_schedule(
    status: ScheduleStatus, every_ms: int, ticks: list[int], now_ms: int
) -> Iterator[Violation]:
    name, next_at_ms = status.name, status.next_at_ms
    for earlier, later in pairwise(ticks):
        if earlier == later:
            yield Violation("tick-twice", f"the tick {earlier} of {name} fired twice")
        elif later - earlier != every_ms:
            yield Violation("tick-lost", f"after {earlier}, {name} fired at {later} only")
    if (status.runs, status.skipped) != (len(ticks), 0):
        text = f"{name} counts {status.runs} runs and {status.skipped} left out"
        yield Violation("tick-counts", f"{text}; {len(ticks)} tasks are there")
    if next_at_ms is None or (ticks and next_at_ms != ticks[-1] + every_ms):
        yield Violation("tick-lost", f"{name} waits for {next_at_ms}; the last was {ticks[-1:]}")
    elif now_ms - next_at_ms > OVERDUE_MS:
        yield Violation("tick-overdue", f"{name} waits for {next_at_ms} at {now_ms} still")
