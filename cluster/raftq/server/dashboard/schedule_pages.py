"""Filters and pages the schedules for the dashboard. This runs as a `LongReads` job."""

from typing import Annotated, Final
from uuid import UUID

from msgspec import Meta, Struct

from raftq.consensus.background.pausable import pause
from raftq.core.machine import Machine
from raftq.presentation.summaries import summary_of
from raftq.presentation.timeline_layout import paced
from raftq.protocol.auth.grants import Grant
from raftq.protocol.history import SearchText
from raftq.protocol.options import Schedule
from raftq.protocol.replies import ScheduleStatus

_ROWS: Final = 100
"""The same as `PAGE_ROWS` in the dashboard's paging.js."""
_SCHEDULES_PER_STEP: Final = 20


class ScheduleSearch(Struct, frozen=True):
    text: SearchText = ""
    """Words that must each occur in a schedule's name, queue or call, in any case."""
    name: str | None = None
    page: Annotated[int, Meta(ge=0)] = 0


class ShownSchedule(Struct, frozen=True):
    """A schedule with the description of its call in place of its payload."""

    name: str
    call: str
    queue: str
    cron: str | None
    timezone: str
    every_ms: int | None
    paused: bool
    next_at_ms: int | None
    last_tick_at_ms: int | None
    last_task: UUID | None
    runs: int
    skipped: int
    is_unlimited: bool
    """Whether its calls opt out of their task's limit, which HTTP does not show otherwise."""


class SchedulePage(Struct, frozen=True):
    schedules: list[ShownSchedule]
    page: int
    """The requested page, or the last one if there are fewer."""
    matches: int
    total: int


def schedule_page(machine: Machine, grant: Grant, wanted: ScheduleSearch) -> SchedulePage:
    statuses = paced(machine.schedules.statuses(wanted.name), pause)
    visible = [status for status in statuses if grant.covers(status.schedule.queue)]
    matches = visible
    if words := wanted.text.lower().split():
        matches = [x for x in paced(visible, pause, _SCHEDULES_PER_STEP) if _has_words(x, words)]
    page = min(wanted.page, max(len(matches) - 1, 0) // _ROWS)
    shown = paced(matches[page * _ROWS : (page + 1) * _ROWS], pause, _SCHEDULES_PER_STEP)
    return SchedulePage([_shown(machine, x) for x in shown], page, len(matches), len(visible))


def _has_words(status: ScheduleStatus, words: list[str]) -> bool:
    text = f"{status.name} {status.schedule.queue} {_call(status.schedule)}".lower()
    return all(word in text for word in words)


def _call(schedule: Schedule) -> str:
    """Describe a call as a list of tasks does, without secret or encoded arguments."""
    call, _, _ = summary_of(schedule.payload)
    name = schedule.options.name if schedule.options else None
    return f"{name} {call}" if name and call.startswith("<") else call


def _shown(machine: Machine, status: ScheduleStatus) -> ShownSchedule:
    schedule = status.schedule
    return ShownSchedule(
        name=status.name,
        call=_call(schedule),
        queue=schedule.queue,
        cron=schedule.cron,
        timezone=schedule.timezone,
        every_ms=schedule.every_ms,
        paused=schedule.paused,
        next_at_ms=status.next_at_ms,
        last_tick_at_ms=status.last_tick_at_ms,
        last_task=UUID(bytes=status.last_task) if status.last_task else None,
        runs=status.runs,
        skipped=status.skipped,
        is_unlimited=machine.is_unlimited(status),
    )
