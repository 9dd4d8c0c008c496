"""`raftq schedule`: manage periodic tasks."""

import warnings
from datetime import datetime
from typing import Annotated, Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import typer

from raftq.cli import output
from raftq.cli.inputs.options import Commands, CommonOptions, given_bytes
from raftq.cli.inputs.settings import task_keywords
from raftq.cli.output import times
from raftq.cli.output.task_text import (
    HISTORY_ADVICE,
    call_fields,
    call_json,
    error_line,
    options_fields,
    report_coverage,
    toned,
)
from raftq.client import AsyncClient, MissedRuns, OnConflict, Overlap, Schedule, ScheduleStatus
from raftq.client.arguments.error_messages import did_you_mean
from raftq.protocol import limits
from raftq.protocol.cron_syntax import portable_cron, step_warning
from raftq.protocol.errors import UnknownSchedule
from raftq.protocol.task_limits import without_opt_out

Name = Annotated[str, typer.Argument(description="The schedule.")]
Names = Annotated[list[str], typer.Argument(description="The schedules.")]
Cron = Annotated[
    str | None,
    typer.Option(
        description="A cron expression (minute, hour, day, month, weekday), such as '30 8 * * "
        "MON-FRI'."
    ),
]
Every = Annotated[str | None, typer.Option(description="The interval between ticks, such as 10m.")]
Zone = Annotated[
    str,
    typer.Option("--timezone", "-z", description="The time zone of --cron, such as Europe/Berlin."),
]
Count = Annotated[
    int, typer.Option("--count", "-n", ge=1, le=1_000, description="The number of ticks.")
]
_TICKS_SHOWN: Final = 5

app = Commands(help="Manage schedules, which enqueue a task periodically.")


@app.command("set")
def set_one(
    common: CommonOptions,
    name: Name,
    queue: Annotated[str, typer.Argument(description="The queue.")],
    payload: Annotated[
        str, typer.Argument(description="The payload as text; - reads stdin.")
    ] = "-",
    cron: Cron = None,
    every: Every = None,
    timezone: Zone = "UTC",
    missed: Annotated[
        MissedRuns, typer.Option(description="How many missed ticks to run after an outage.")
    ] = MissedRuns.ONE,
    overlap: Annotated[
        Overlap, typer.Option(description="What to do if the previous task has not finished.")
    ] = Overlap.ALLOW,
    jitter: Annotated[
        str, typer.Option(description="The maximum random delay of each task.")
    ] = "0",
    paused: Annotated[bool, typer.Option("--paused", description="Create it paused.")] = False,
    priority: Annotated[
        int, typer.Option(description="From 0 (highest) to 9 (lowest).")
    ] = limits.PRIORITY_DEFAULT,
    expires: Annotated[
        str | None, typer.Option(description="Expire a task unless it starts within this time.")
    ] = None,
    attempts_max: Annotated[
        int | None,
        typer.Option(
            "--max-attempts",
            description="Failed attempts before a task is dead. Defaults to the queue's setting.",
        ),
    ] = None,
    backoff: Annotated[
        str | None, typer.Option(description="The delay before a retry; see `raftq enqueue`.")
    ] = None,
    unique_key: Annotated[str | None, typer.Option(description="See `raftq enqueue`.")] = None,
    on_conflict: Annotated[
        OnConflict | None, typer.Option(description="See `raftq enqueue`.", show_default=False)
    ] = None,
    order_key: Annotated[str | None, typer.Option(description="See `raftq enqueue`.")] = None,
    limit_key: Annotated[str | None, typer.Option(description="See `raftq enqueue`.")] = None,
    fair_key: Annotated[str | None, typer.Option(description="See `raftq enqueue`.")] = None,
) -> None:
    """Create or replace a schedule. Setting an identical schedule again changes nothing."""
    options = task_keywords(locals(), except_for=("name",))
    options |= {"cron": cron, "every": every, "timezone": timezone}
    options |= {"missed": missed, "overlap": overlap, "jitter": jitter, "paused": paused}
    body = given_bytes(payload)

    async def change(client: AsyncClient) -> tuple[bool, ScheduleStatus]:
        is_changed = await client.set_schedule(name, queue, body, **options)
        return is_changed, await client.schedule(name)

    if warning := step_warning(cron):
        output.notify(f"warning: {warning}")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "cron ")  # The client would repeat it.
        is_changed, status = common.run(change)
    _print_changes([(is_changed, status)], "set", "unchanged", common.as_json)


def _print_changes(
    changed: list[tuple[bool, ScheduleStatus]], now: str, before: str, as_json: bool
) -> None:
    """Print whether each schedule changed, and its next tick."""
    if as_json:
        rows = [
            {"schedule": status.name, "is_changed": is_changed, "next_at_ms": status.next_at_ms}
            for is_changed, status in changed
        ]
        output.print_json({"schedules": rows})
        return
    for is_changed, status in changed:
        action = now if is_changed else before
        is_implied = status.schedule.paused and "paused" in action
        suffix = "" if is_implied else f", {_describe_next_tick(status)}"
        print(f"{status.name} {action}{suffix}")


def _describe_next_tick(status: ScheduleStatus) -> str:
    if status.schedule.paused:
        return "paused"
    if status.next_at_ms is None:
        return "has no further tick"
    return f"next {times.timestamp(status.next_at_ms, times.now_ms())}"


@app.command("list")
async def list_all(client: AsyncClient, common: CommonOptions) -> None:
    """List all schedules with their next tick."""
    statuses = await client.schedules()
    if common.as_json:
        output.print_json({"schedules": [_json(status) for status in statuses]})
    elif statuses:
        columns = ("schedule", "queue", "when", "next", "runs", "skipped", "last run")
        output.print_table(
            columns,
            [_row(status) for status in statuses],
            drop=("skipped", "last run", "runs", "queue"),
            shorten=("schedule", "queue", "when"),
        )
    else:
        output.notify("there is no schedule yet; `raftq schedule set` creates one")


@app.command()
async def runs(client: AsyncClient, common: CommonOptions, name: Name) -> None:
    """Show the last 20 runs of a schedule with their outcomes, newest first."""
    common.advice.update(HISTORY_ADVICE)
    history = await client.schedule_runs(name)
    if not history.runs:
        await _require_schedule(client, name)
    if common.as_json:
        output.print_json(output.json_of(history))
    elif history.runs:
        rows = [
            (
                times.short_timestamp(run.tick_at_ms),
                toned(run.shown_state or "unknown"),
                run.finished_at_ms and f"{times.span(run.finished_at_ms - run.tick_at_ms)} later",
                run.uuid,
                error_line(run.error),
            )
            for run in history.runs
        ]
        columns = ("tick", "state", "finished", "task", "error")
        output.print_table(columns, rows, drop=("finished", "task"), cut_last=True)
    else:
        output.notify(f"no run of {name} is recorded")
    report_coverage(history.coverage)


def _row(status: ScheduleStatus) -> tuple[object, ...]:
    now, tick = times.now_ms(), status.last_tick_at_ms
    following = "paused" if status.schedule.paused else "never"
    if status.next_at_ms is not None:
        late = status.next_at_ms <= now
        following = "due" if late else f"in {times.span(status.next_at_ms - now)}"
    last = "" if tick is None else f"{times.span(now - tick)} ago"
    ticks = when(status.schedule)
    return (status.name, status.schedule.queue, ticks, following, status.runs, status.skipped, last)


@app.command()
async def show(client: AsyncClient, common: CommonOptions, name: Name) -> None:
    """Show a schedule's task, timing and history."""
    status = await _require_schedule(client, name)
    output.print_result(_json(status), schedule_fields(status), common.as_json)


async def _require_schedule(client: AsyncClient, name: str) -> ScheduleStatus:
    """Return a schedule. If it does not exist, the error suggests a similar name."""
    try:
        return await client.schedule(name)
    except UnknownSchedule:
        names = [status.name for status in await client.schedules()]
        text = f"there is no schedule {name!r}{did_you_mean(name, names)}"
        raise UnknownSchedule(text, schedule=name) from None


@app.command("next")
def show_next(
    common: CommonOptions,
    name: Annotated[
        str | None, typer.Argument(description="The schedule. Omit it with --cron.")
    ] = None,
    cron: Cron = None,
    timezone: Zone = "UTC",
    count: Count = _TICKS_SHOWN,
) -> None:
    """Show the next ticks of a schedule or of a cron expression."""
    from raftq.server.schedules.ticks import first_tick, upcoming

    if (name is None) == (cron is None):
        raise typer.BadParameter("pass either a schedule's name or --cron with an expression")
    if name is not None:
        status = common.run(lambda client: _require_schedule(client, name))
        asked, following = status.schedule, status.next_at_ms or 0
    else:
        asked = Schedule(queue="q", payload=b"", cron=portable_cron(cron or ""), timezone=timezone)
        following = first_tick(asked, times.now_ms())
    if warning := step_warning(asked.cron):
        output.notify(f"warning: {warning}")
    ticks = upcoming(asked, following, count) if following else []
    if common.as_json:
        output.print_json({"timezone": asked.timezone, "next_at_ms": ticks})
    elif ticks:
        _print_ticks(ticks, asked.timezone)
    else:
        output.notify(f"{name} is paused" if asked.paused else f"{name} has no further tick")


def _print_ticks(ticks: list[int], timezone: str) -> None:
    now, zone = times.now_ms(), ZoneInfo(timezone)
    for tick in ticks:
        shown = datetime.fromtimestamp(tick / 1_000, zone).isoformat(" ", "seconds")
        print(f"{shown}  {'due' if tick <= now else f'in {times.span(tick - now)}'}")


@app.command()
async def pause(client: AsyncClient, common: CommonOptions, names: Names) -> None:
    """Pause schedules. Ticks that pass during the pause are skipped, not caught up."""
    for name in names:
        await _require_schedule(client, name)
    changed = [(await client.pause_schedule(name), await client.schedule(name)) for name in names]
    _print_changes(changed, "paused", "was already paused", common.as_json)


@app.command()
async def resume(client: AsyncClient, common: CommonOptions, names: Names) -> None:
    """Resume schedules, starting with the next future tick."""
    for name in names:
        await _require_schedule(client, name)
    changed = [(await client.resume_schedule(name), await client.schedule(name)) for name in names]
    _print_changes(changed, "resumed", "was not paused", common.as_json)


@app.command()
async def delete(client: AsyncClient, common: CommonOptions, names: Names) -> None:
    """Delete schedules. Tasks that they have already enqueued are kept."""
    for name in names:
        await _require_schedule(client, name)
    for name in names:
        await client.delete_schedule(name)
    lines = [f"{name} deleted" for name in names]
    output.print_result({"deleted": names}, "\n".join(lines), common.as_json)


def _json(stored: ScheduleStatus) -> dict[str, Any]:
    status = output.json_of(stored)
    del status["schedule"]
    fields = output.json_of(without_opt_out(stored.schedule)) | call_json(stored.schedule.payload)
    if fields["payload_base64"] is None:  # The payload contains secrets.
        fields["payload"] = None
    return {"schedule": status.pop("name"), **fields, **status}


def when(schedule: Schedule) -> str:
    if schedule.every_ms is not None:
        return f"every {times.duration(schedule.every_ms)}"
    return f"{schedule.cron} ({schedule.timezone})"


def schedule_fields(status: ScheduleStatus) -> dict[str, object]:
    """Return the fields that `raftq schedule show` prints."""
    schedule, now = without_opt_out(status.schedule), times.now_ms()
    fields: dict[str, object] = {
        "schedule": status.name,
        "queue": schedule.queue,
        **call_fields(schedule.payload),
        "when": when(schedule),
        "missed": schedule.missed,
        "overlap": schedule.overlap,
        **_task_option_fields(schedule),
        "next": "paused" if schedule.paused else "never",
        "runs": status.runs,
        "skipped": status.skipped,
    }
    if status.next_at_ms is not None:
        fields["next"] = times.timestamp(status.next_at_ms, now)
    if status.last_tick_at_ms is not None:
        fields["last tick"] = times.timestamp(status.last_tick_at_ms, now)
    if status.last_task is not None:
        fields["last task"] = str(UUID(bytes=status.last_task))
    return fields


def _task_option_fields(schedule: Schedule) -> dict[str, object]:
    """Return the task options that differ from the defaults."""
    fields: dict[str, object] = {}
    if schedule.jitter_ms:
        fields["jitter"] = times.duration(schedule.jitter_ms)
    if schedule.priority != limits.PRIORITY_DEFAULT:
        fields["priority"] = schedule.priority
    if schedule.attempts_max:
        fields["max attempts"] = schedule.attempts_max
    if schedule.options is not None:
        fields |= options_fields(schedule.options)
    return fields
