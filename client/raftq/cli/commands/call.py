"""`raftq call`: enqueue or schedule a call of an App's function."""

import os
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final
from uuid import UUID

import typer
from msgspec import structs

from raftq.cli import output
from raftq.cli.bulk.enqueue import FirstLine, JsonLines, enqueue_lines, lines_to_enqueue
from raftq.cli.commands.enqueue import NewId, retry_advice
from raftq.cli.commands.task_show import final_status
from raftq.cli.inputs import config_file
from raftq.cli.inputs.call_arguments import GivenArguments, as_annotated, split_words
from raftq.cli.inputs.json_lines import Line
from raftq.cli.inputs.options import CommonOptions, option
from raftq.cli.output import times
from raftq.cli.output.task_text import error_lines, value_text
from raftq.client import AsyncClient, EnqueuedTask, NewTask, Schedule, TaskStatus
from raftq.client.arguments.task_options import scheduled
from raftq.client.arguments.times import milliseconds, seconds
from raftq.protocol.cron_syntax import step_warning
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.placement import HOME
from raftq.protocol.wire.encoded import why_hidden
from raftq.protocol.wire.envelope import Envelope, call_of
from raftq.protocol.wire.scheduled_calls import marked

if TYPE_CHECKING:
    from raftq.app.tasks.task import Task

_periodic_option: Final = partial(option, rich_help_panel="Periodic calls")


def call(
    common: CommonOptions,
    name: Annotated[str, typer.Argument(description="The name of the task.")],
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ARGUMENTS",
            description="Strings or JSON values. Pass keyword arguments as --copies 2.",
        ),
    ] = None,
    target: Annotated[
        str | None,
        option(
            "MODULE:APP", "The App. Defaults to RAFTQ_APP, or `app` in raftq.toml.", "--app", "-A"
        ),
    ] = None,
    queue: Annotated[
        str | None, option("NAME", "The queue. Defaults to the task's queue.", "--queue", "-q")
    ] = None,
    id: NewId = None,
    priority: Annotated[int | None, option("N", "From 0 (highest) to 9 (lowest).")] = None,
    delay: Annotated[
        str | None, option("DURATION", "Start no earlier than this long from now.")
    ] = None,
    at: Annotated[
        str | None, option("TIMESTAMP", "Start no earlier than this, such as 2026-12-24T18:00.")
    ] = None,
    wait: Annotated[
        str | None, option("DURATION", "Wait up to this long and print the result.")
    ] = None,
    every: Annotated[str | None, _periodic_option("DURATION", "An interval, such as 10m.")] = None,
    cron: Annotated[
        str | None, _periodic_option("TIMES", "A cron expression, such as '30 8 * * *'.")
    ] = None,
    timezone: Annotated[str, _periodic_option("ZONE", "The time zone of --cron.")] = "UTC",
    schedule: Annotated[
        str | None, _periodic_option("NAME", "The schedule's name. Defaults to the task's name.")
    ] = None,
    jsonl: JsonLines = None,
    jsonl_from: FirstLine = None,
) -> None:
    """Enqueue a task call and print its id: `raftq call send a@example.org --copies 2`.

    With --app, the arguments are validated here, and the task gets its declared queue, keys and
    secrets. Otherwise the worker validates them. Everything after `--` is passed to the function.

    A number keeps all of its digits for a Decimal parameter, and 3.0 is accepted for an int.

    With --jsonl, each line is one call: an object of keyword arguments, an array of positional
    arguments, or a single value.
    """
    repeats = bool(every or cron or schedule)
    if repeats and (bool(every) == bool(cron) or id or delay or at or wait):
        output.abort(
            "a schedule needs either --every or --cron, and cannot have --id, --delay, --at "
            "or --wait"
        )
    if jsonl is not None and (repeats or wait):
        output.abort("--jsonl cannot be combined with --wait or a schedule")
    lines = lines_to_enqueue(jsonl, jsonl_from)
    arguments = split_words(words or [])
    given = {"id": id, "priority": priority, "delay": delay}
    options: dict[str, Any] = {key: value for key, value in given.items() if value is not None}
    if at:
        options["not_before"] = times.read_timestamp(at)
    wait_seconds = seconds(wait or 0)
    app_options = options if queue is None else {"queue": queue, **options}
    target = target or config_file.app_of(os.environ)
    declared = _declared(target, name) if target else None
    drafted = _by_app(declared, arguments, app_options) if declared and lines is None else None

    async def by_name(client: AsyncClient) -> tuple[str, NewTask]:
        chosen = queue or await _only_queue(client)
        return chosen, client.new_task(arguments.unvalidated_payload(name), **options)

    async def enqueue(client: AsyncClient) -> EnqueuedTask | TaskStatus:
        queue, task = drafted or await by_name(client)
        if not id:
            common.advice.update(retry_advice(UUID(bytes=task.id)))
        (made,) = await client.enqueue_many(queue, [task])
        if not made.created and not common.as_json:
            output.notify_unchanged(f"the task already exists and is {made.state}")
        if not wait:
            return made
        output.notify(f"waiting for {made.uuid}")
        return await final_status(client, made.id, wait_seconds)

    async def repeat(client: AsyncClient) -> None:
        every_ms = milliseconds(every) if every else None
        timing = Schedule(queue="", payload=b"", cron=cron, timezone=timezone, every_ms=every_ms)
        wanted = scheduled(timing, *(drafted or await by_name(client)))
        await _put_schedule(
            client, schedule or name, wanted, may_replace=bool(schedule), as_json=common.as_json
        )

    async def enqueue_each(client: AsyncClient, lines: list[Line]) -> None:
        client.new_task(b"", **options)  # Reports an invalid option only once.
        chosen = "" if declared else queue or await _only_queue(client)

        def make(line: Line, line_id: UUID) -> tuple[str, NewTask]:
            own = arguments.with_line(line.parse())
            if declared:
                return _by_app(declared, own, app_options | {"id": line_id})
            own_options: dict[str, Any] = options | {"id": line_id}
            return chosen, client.new_task(own.unvalidated_payload(name), **own_options)

        await enqueue_lines(client, lines, make, id, common.as_json)

    if lines is not None:
        common.run(lambda client: enqueue_each(client, lines))
    elif repeats:
        common.run(repeat)
    else:
        _print_outcome(common.run(enqueue), common.as_json)


def _declared(target: str, name: str) -> "Task[..., Any]":
    from raftq.app.application.loading import load_app

    app = load_app(target)
    task = app._named(name)
    if app._codecs.is_active:
        output.notify(
            "warning: the command line does not apply the App's codecs, so the arguments are "
            "stored in the cluster unencrypted; enqueue from Python to encrypt or offload them"
        )
    return task


def _by_app(
    task: "Task[..., Any]", arguments: GivenArguments, options: dict[str, Any]
) -> tuple[str, NewTask]:
    draft = task.options(**options)._make_draft(*as_annotated(task._arguments, *arguments))
    return draft.queue, draft._new_task


async def _only_queue(client: AsyncClient) -> str:
    workers = await client.group(HOME).workers()  # Every worker announces itself there.
    queues = {name for worker in workers if worker.about for name in worker.about.queues}
    if len(queues) != 1:
        why = f"workers serve {', '.join(sorted(queues))}" if queues else "no worker is running"
        raise InvalidRequest(
            f"cannot determine the task's queue because {why}; pass --app or --queue"
        )
    return queues.pop()


def _comparable_call(name: str, schedule: Schedule) -> Envelope | bytes:
    """Return a schedule's call in a form that is equal whichever version of raftq stored it."""
    payload = marked(name, schedule.payload)  # Adds the header with the schedule's name.
    if (call := call_of(payload)) is None:
        return payload
    # Older versions omit the names of the parameters.
    return structs.replace(call, extras=structs.replace(call.extras, names="", padding=b""))


async def _put_schedule(
    client: AsyncClient, name: str, wanted: Schedule, *, may_replace: bool, as_json: bool
) -> None:
    """Store a schedule. Unless `may_replace`, exit if its name is in use for a different call."""
    stored = {} if may_replace else {row.name: row.schedule for row in await client.schedules()}
    existing = stored.get(name, wanted)  # A new or replaceable schedule passes both checks.
    if _comparable_call(name, existing) != _comparable_call(name, wanted):
        output.abort(
            f"the schedule {name} already exists with a different call",
            f"--schedule NAME creates another schedule; --schedule {name} replaces it",
            output.EXIT_CONFLICT,
        )
    if warning := step_warning(wanted.cron):
        output.notify(f"warning: {warning}")
    is_changed = await client.put_schedule(name, wanted)
    if existing.queue != wanted.queue:
        output.notify(
            f"warning: the schedule {name} no longer runs on queue {existing.queue}; "
            "to have one on each queue, give them different names with --schedule"
        )
    at_ms = (await client.schedule(name)).next_at_ms
    if as_json:
        output.print_json({"schedule": name, "is_changed": is_changed, "next_at_ms": at_ms})
    else:
        print(f"{name} set, next {times.timestamp(at_ms, times.now_ms()) if at_ms else 'never'}")
        if not is_changed:
            output.notify_unchanged()


def _print_outcome(task: EnqueuedTask | TaskStatus, as_json: bool) -> None:
    if as_json:
        output.print_json(output.json_of(task))
    elif isinstance(task, EnqueuedTask):
        print(task.uuid)
    elif why := why_hidden(task.result):  # A script must not take the explanation for the result.
        output.notify(f"the result is {why}")
    elif task.result is not None:
        print(value_text(task, task.result))
    if isinstance(task, TaskStatus) and task.state != "done":
        if task.finished_at_ms is None:
            advice = f"`raftq task why {task.uuid}`"
            output.abort(f"the task is still {task.state}", advice, output.EXIT_TIMEOUT)
        lines = [f"    {line}" for error in task.errors[-1:] for line in error_lines(error)]
        output.abort("\n".join([f"the task is {task.state}", *lines]), code=output.EXIT_FAILED)
