"""Finds the schedules that skip one tick after another.

A schedule stores only the total of its skipped ticks. The current streak is derived from its last
task: every tick that was processed since that task was enqueued has been skipped.
"""

import shlex
from collections.abc import Iterator, Mapping
from typing import Final
from uuid import UUID

from raftq.consensus.background.pausable import pause
from raftq.core.machine import Machine
from raftq.core.state.schedules import ScheduleRow
from raftq.core.tasks.task import TaskRecord
from raftq.presentation.timeline_layout import paced
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import Overlap
from raftq.protocol.history import ScheduleRun, TaskFinding
from raftq.protocol.options import TaskOptions
from raftq.server.schedules.ticks import ticks_of

SKIPPING_SCHEDULE: Final = "skipping_schedule"
_TICKS_MIN: Final = 3
_STREAK_MS_MIN: Final = 30 * limits.SECOND_MS
"""A schedule that ticks every second skips three ticks during any slow run."""


def skipping_schedules(
    machine: Machine, latest: Mapping[str, list[ScheduleRun]]
) -> Iterator[TaskFinding]:
    """Yield a note for each schedule that has skipped its last three ticks, over 30 s or more.

    `latest` has the schedules to check, each with its recorded runs, newest first.
    """
    for name, runs in paced(latest.items(), pause, step=50):
        row = machine.schedules.get(name)
        if row is None or not row.next_at_ms:
            continue
        last = machine.record_of(row.last_task) if row.last_task else None
        if last is not None and not last.finished_at_ms and _waits_for_last_task(row):
            # A tick that finds its unique key taken may count as a run instead of a skip.
            is_counted = row.skipped >= _TICKS_MIN or _options(row).unique_key is not None
            if is_counted and _is_streak(row, last.enqueued_at_ms):
                yield _blocked_note(row, last.id)
        elif _is_rejected(row, last, runs):
            yield _rejected_note(row)


def _options(row: ScheduleRow) -> TaskOptions:
    return row.schedule.options or TaskOptions()


def _waits_for_last_task(row: ScheduleRow) -> bool:
    return row.schedule.overlap is Overlap.SKIP or _options(row).unique_key is not None


def _is_rejected(row: ScheduleRow, last: TaskRecord | None, runs: list[ScheduleRun]) -> bool:
    """Return whether the latest ticks enqueued nothing, although no earlier task prevented it."""
    if row.skipped < _TICKS_MIN or _options(row).unique_ms:  # Such a key is meant to drop ticks.
        return False
    if row.last_task is None:
        return row.skipped * (row.schedule.every_ms or limits.MINUTE_MS) >= _STREAK_MS_MIN
    if last is not None:
        return _is_streak(row, last.finished_at_ms or last.enqueued_at_ms)
    finished_at_ms = next((x.finished_at_ms for x in runs if x.task_id == row.last_task), None)
    return finished_at_ms is not None and _is_streak(row, finished_at_ms)


def _is_streak(row: ScheduleRow, since_ms: int) -> bool:
    """Return whether enough ticks, over enough time, have been processed after `since_ms`."""
    until_ms = row.last_tick_at_ms
    if until_ms - since_ms < _STREAK_MS_MIN:
        return False
    try:
        return ticks_of(row.schedule, until_ms).count(since_ms, until_ms, _TICKS_MIN) >= _TICKS_MIN
    except InvalidRequest:  # This node lacks the time zone, which it logs when a tick is due.
        return False


def _blocked_note(row: ScheduleRow, task_id: bytes) -> TaskFinding:
    text = f"the schedule {row.name} keeps skipping ticks, because its last task has not finished"
    advice = (
        f"see what holds that task with `raftq task why {UUID(bytes=task_id)}`; tick less often "
        "if it always takes this long"
    )
    return TaskFinding(SKIPPING_SCHEDULE, row.name, row.schedule.queue, text, advice, task_id)


def _rejected_note(row: ScheduleRow) -> TaskFinding:
    text = f"the schedule {row.name} keeps skipping ticks, because it cannot enqueue its task"
    advice = (
        f"see its options with `raftq schedule show {shlex.quote(row.name)}`; check whether "
        "another task holds its unique key, the cluster is full, or it is a renamed copy of "
        "another schedule"
    )
    return TaskFinding(SKIPPING_SCHEDULE, row.name, row.schedule.queue, text, advice)
