"""`raftq task`: inspect and change tasks, selected by id or by filter."""

import warnings
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final, TypeVar
from uuid import UUID

import msgspec
import typer

from raftq.cli import output
from raftq.cli.bulk.actions import (
    BulkOptions,
    Descendants,
    Effect,
    Skipped,
    TaskByTask,
    Undecided,
    change_each,
    change_many,
    given_ids,
    matching,
    print_total,
)
from raftq.cli.commands.task_follow import follow
from raftq.cli.commands.task_list import list_names, list_tasks
from raftq.cli.commands.task_repair import repair
from raftq.cli.commands.task_show import Freshness, Id, show
from raftq.cli.inputs.filters import Filters
from raftq.cli.inputs.options import Commands, CommonOptions, given_bytes, option
from raftq.cli.inputs.suggestions import named_task
from raftq.cli.output import times
from raftq.cli.output.task_text import reason_text, signal_names, stack_fields, step_names
from raftq.client import (
    AsyncClient,
    Conflict,
    Consistency,
    FilterKeywords,
    InvalidRequest,
    RaftqError,
    RequestError,
    TaskState,
    TaskStatus,
    UnknownTask,
)
from raftq.client.arguments.filters import task_filter
from raftq.client.arguments.task_options import read_option
from raftq.client.arguments.times import milliseconds
from raftq.protocol import limits
from raftq.protocol.fields import FINISHED_STATES, SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.replies import Done
from raftq.protocol.restart_points import RESTART_EFFECT, restart_points
from raftq.protocol.steps import CLASS_PREFIX, RELEASE_SIGNAL, Wait
from raftq.protocol.waiting import CLASS_ADVICE
from raftq.protocol.wire.edited_calls import Replacement
from raftq.protocol.wire.envelope import json_argument
from raftq.protocol.wire.json_form import messagepack_of
from raftq.protocol.wire.json_numbers import parse_exact
from raftq.protocol.wire.marks import with_exact_text

T = TypeVar("T")
_TASK_IDS: Final = typer.Argument(
    metavar="TASK_ID", description="Task ids, or - to read them from stdin."
)
Ids = Annotated[list[str] | None, _TASK_IDS]

app = Commands(help="List, show, retry, repair, restart and cancel tasks.")


async def _named(texts: Sequence[str], client: AsyncClient) -> list[TaskStatus]:
    tasks: dict[UUID, TaskStatus] = {}
    for text in texts:
        async with named_task(client, text) as id:
            tasks[id] = await client.task(id)
    return list(tasks.values())


async def _try_read(read: Coroutine[Any, Any, T]) -> T | None:
    """Read what a change will affect. If that is rejected, the change reports its own error."""
    with suppress(RequestError):
        return await read
    return None


app.command()(show)
app.command()(follow)


@app.command()
async def why(
    client: AsyncClient,
    common: CommonOptions,
    task_id: Id,
    consistency: Freshness = Consistency.LINEARIZABLE,
) -> None:
    """Explain why a task is not running. The first reason must be resolved first."""
    async with named_task(client, task_id) as id:
        answer = await client.why(id, consistency=consistency)
    if common.as_json:
        output.print_json(output.json_of(answer))
        return
    print(answer.state)
    reasons: dict[str, str] = {}
    for reason in answer.reasons:  # A fair key may be at its declared limit and at its override.
        earlier = f"{reasons[reason.rule]}; " if reason.rule in reasons else ""
        reasons[reason.rule] = earlier + reason_text(reason)
    output.print_fields(reasons | stack_fields(answer.stack))


@app.command()
async def edit(
    client: AsyncClient,
    common: CommonOptions,
    task_id: Id,
    delay: Annotated[
        str | None,
        option("DURATION", "Start this long from now, such as 10m. 0 starts it immediately."),
    ] = None,
    at: Annotated[
        str | None, option("TIMESTAMP", "Start at this time, such as 2026-12-24T18:00.")
    ] = None,
    priority: Annotated[
        int | None, option("N", "From 0 (highest) to 9 (lowest).", ge=0, le=limits.PRIORITY_MAX)
    ] = None,
) -> None:
    """Change a queued task's start time or priority. Omitted options keep their values."""
    if (delay, at, priority) == (None, None, None):
        output.abort("nothing to change: pass --delay, --at or --priority")
    moment = None if at is None else times.read_timestamp(at)
    advice = "only a queued task can be changed; `raftq task show` shows its state"
    common.advice["conflict"] = advice
    async with named_task(client, task_id) as id:
        old = await _try_read(client.task(id))
        state = await client.edit(id, delay=delay, not_before=moment, priority=priority)
    keeps_start = old and delay is None and moment in (None, old.not_before)
    if old and keeps_start and priority in (None, old.priority):
        output.notify_unchanged("the task already has these values")
    output.print_state(state, common.as_json)


@app.command()
def confirm(
    common: CommonOptions,
    task_ids: Annotated[list[str], typer.Argument(metavar="TASK_ID", description="Task ids.")],
) -> None:
    """Unblock tasks that were enqueued with --confirm-within."""

    async def confirm_one(client: AsyncClient, id: UUID) -> TaskState:
        """Confirm a task, and notify the user if it was already confirmed."""
        old = await _try_read(client.result(id, wait=0))
        old_why = await _try_read(client.why(id))
        state = await client.confirm(id)
        # An unconfirmed task is either in its check queue or blocked by the rule "unconfirmed".
        was_in_check_queue = old and old.options and old.queue == old.options.check_queue
        if not old_why or was_in_check_queue:
            return state  # The earlier state is unknown, or the task was unconfirmed.
        if all(reason.rule != "unconfirmed" for reason in old_why.reasons):
            output.notify_unchanged(f"{id} was already confirmed")
        return state

    change_each(task_ids, confirm_one, common)


@app.command()
def signal(
    common: CommonOptions,
    task_id: Id,
    name: Annotated[str, typer.Argument(metavar="NAME", description="The signal's name.")],
    value: Annotated[
        str | None,
        typer.Argument(metavar="[VALUE]", description="A JSON value, or - to read it from stdin."),
    ] = None,
    idempotency_key: Annotated[
        str | None, option("KEY", "Send nothing if a signal of this name had this key.")
    ] = None,
) -> None:
    """Send a signal to a task: `raftq task signal TASK_ID approved '{"by": "Ada"}'`.

    A signal that the task does not wait for yet is kept until it does.
    """
    data = b"" if value is None else _encode_json_signal(value)

    async def send(client: AsyncClient) -> tuple[Wait | None, bool]:
        wait = None
        async with named_task(client, task_id) as id:
            with suppress(UnknownTask):  # A duplicate succeeds even after the task's eviction.
                wait = (await client.steps(id)).wait
            return wait, await client._signal(id, name, data, idempotency_key)

    common.advice |= {
        "unknown_method": "signals need newer nodes; upgrade them",
        "outcome_unknown": "it may have arrived; check `raftq task show` before you send it again",
    }
    wait, is_new = common.run(send)
    if not is_new:
        output.notify_unchanged("the signal is a duplicate of an earlier one with this key")
    is_awaited = wait is not None and name in wait.signals
    output.print_result({"signal": name, "was_awaited": is_awaited}, f"{name} sent", common.as_json)
    if is_new and not is_awaited and not common.as_json:
        other = f"; it waits for {signal_names(wait)}" if wait and wait.signals else ""
        output.notify(f"the signal is kept, because the task was not waiting for it{other}")


def _encode_json_signal(text: str) -> bytes:
    """Convert JSON to MessagePack, and attach its text if a float would lose digits, as in 0.50."""
    try:
        given = given_bytes(text)
        with_floats, with_all_digits = msgspec.json.decode(given), parse_exact(given)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        # Do not send it as a string: a mistyped object would end the wait, which cannot be undone.
        output.abort(
            f"invalid value: {error}", """write JSON, such as 42, '"text"' or '{"a": 1}'"""
        )
    rounded = messagepack_of(with_floats, "the value")
    _, exact_text = json_argument(with_all_digits)
    if exact_text is None:  # No number has lost a digit.
        return rounded
    exact = with_exact_text(rounded, exact_text)
    if len(rounded) <= limits.SIGNAL_BYTES_MAX < len(exact):  # It fits only without the text.
        output.notify("the value is large, so its numbers are floats; write a Decimal as a string")
        return rounded
    return exact


@app.command()
def cancel(
    where: Filters,
    options: BulkOptions,
    task_ids: Ids = None,
    grace: Annotated[
        str | None,
        option("DURATION", "Let a task that has started clean up for this long, such as 1h."),
    ] = None,
) -> None:
    """Cancel tasks by id, or all tasks that match the filter options.

    Queued tasks never run, and dead tasks are discarded. The worker of a running task is notified,
    and its result is rejected. Neither the tasks nor their descendants can resume afterwards.

    With --grace, a task receives CancelRequested at its current or next wait. It is cancelled when
    it has cleaned up, or at the end of the grace period. Filter options then skip dead tasks.
    """
    grace_ms = read_option("grace", grace or 0, milliseconds)

    async def cancel_one(client: AsyncClient, id: UUID) -> TaskState:
        """Cancel a task, and notify the user if that changes nothing or takes effect later."""
        old = await _try_read(client.task(id))
        records = await _try_read(client.steps(id)) if grace_ms else None
        old_deadline_ms = records.cancel_by_ms if records else None
        state = await client.cancel(id, grace=grace)
        # A resumable task was only cancelled by a dead ancestor, whose retry would resume it.
        if old and old.state is TaskState.CANCELLED and not old.is_resumable:
            output.notify_unchanged(f"{id} was already cancelled")
        elif old_deadline_ms and 0 < old_deadline_ms <= times.now_ms() + grace_ms:
            output.notify_unchanged(f"{id} already has a grace period that ends earlier")
        elif grace and state is not TaskState.CANCELLED and not options.as_json:
            output.notify(f"{id} was asked to clean up, and is cancelled within {grace}")
        return state

    async def cancel_unless_dead(client: AsyncClient, task: TaskStatus, dry_run: bool) -> None:
        if task.state is TaskState.DEAD:
            raise Skipped("a dead task cannot clean up; retry it, or cancel it without --grace")
        if not dry_run:
            await client.cancel(task.id, grace=grace)

    if _chosen_by_id(task_ids, where):
        if options.dry_run:
            output.abort("--dry-run works with filter options, not with ids")
        change_each(task_ids or [], cancel_one, options, Effect.LOSE)
    elif grace_ms:
        action = TaskByTask(
            f"cancelled with a grace period of {grace}", options, act=cancel_unless_dead
        )
        action.run(matching(where, SweepAction.CANCEL))
    else:
        change_many(SweepAction.CANCEL, options, where, Effect.LOSE)


@app.command()
def retry(
    where: Filters,
    options: BulkOptions,
    task_ids: Ids = None,
    edits: Annotated[
        list[str] | None,
        option(
            "KEY=VALUE",
            "Replace an argument of a dead task. KEY is a keyword, or a position from 0. VALUE is "
            "JSON, or else a string. Repeatable.",
            "--arg",
        ),
    ] = None,
    from_step: Annotated[
        str | None,
        option(
            "STEP",
            "Forget this step of a dead task and all later ones, and run them again with new "
            "idempotency keys. It may be a step that failed. --dry-run lists the successful ones.",
        ),
    ] = None,
) -> None:
    """Retry dead tasks by id, or all dead tasks that match the filter options.

    A task continues after its last recorded step, and the descendants that its death cancelled
    resume. It stays dead if another task has since taken its unique key. A scheduled task that is
    selected by id becomes ready immediately, unless it sleeps in a step or waits for signals or
    tasks. For a running task, use `raftq task restart`. If a durable task has continued after a
    failed step, use `raftq task repair`.
    """
    from raftq.cli.inputs.call_arguments import json_or_text  # Only this subcommand loads it.

    values: dict[str, object] = {}
    for assignment in edits or ():
        key, has_value, value = assignment.partition("=")
        if not (key and has_value):
            output.abort("--arg expects KEY=VALUE, such as 0=42 or address=ada@example.org")
        values[key] = Replacement(json_or_text(value))
    if values and not task_ids:
        output.abort("--arg works with task ids, not with filter options")
    is_by_filter = not _chosen_by_id(task_ids, where)
    if from_step is not None:
        output.notify(f"warning: --from-step {RESTART_EFFECT}")
    if is_by_filter and from_step is not None:
        action = TaskByTask("retried", options, act=partial(_retry_from, from_step))
        action.run(matching(where, SweepAction.REDRIVE), effect=Effect.RESUME)
    elif not task_ids:
        if_none = "no dead task matches; for running ones, use `raftq task restart`"
        if_none += ", which may repeat work"
        change_many(SweepAction.REDRIVE, options, where, Effect.RESUME, if_none)
    elif options.dry_run:
        options.run(partial(_count_retries, given_ids(task_ids), from_step, options))
    else:
        change_each(task_ids, partial(_retry, values, from_step), options, Effect.RESUME)


app.command()(repair)


async def _retry_from(step: str, client: AsyncClient, task: TaskStatus, dry_run: bool) -> None:
    """Retry a dead task from a step. A dry run only lists the steps that this would repeat."""
    if not dry_run:
        # `client.retry` reads the task afterwards, which can fail although it was restarted.
        await client._call(RetryTask(task.id, from_step=step), Done, timeout=None)
        return
    if not await _list_repeated_steps(client, task.uuid, step):
        raise Skipped(f"the task has no step {step!r}")


async def _list_repeated_steps(client: AsyncClient, id: UUID, step: str) -> bool:
    """Print what a retry from a step repeats to stderr. Return False if there is no such step."""
    points = restart_points(await client.steps(id))
    if step not in points.kept:
        return False
    output.notify(f"{id}: successful steps to run again: {step_names(points.repeated(step))}")
    return True


async def _count_retries(
    texts: Sequence[str], from_step: str | None, options: BulkOptions, client: AsyncClient
) -> None:
    """Print how many of some tasks are dead, and how many descendants their retry would resume."""
    dead = [task.uuid for task in await _named(texts, client) if task.state is TaskState.DEAD]
    for id in dead:
        if from_step is not None and not await _list_repeated_steps(client, id, from_step):
            output.notify(f"{id} has no step {from_step!r}, so its retry would be rejected")
    resumes = await Effect.RESUME.affected(client, dead)
    also = Descendants(Effect.RESUME, resumes) if resumes else None
    print_total(len(dead), "would be retried", options, also)


async def _retry(
    values: dict[str, object], from_step: str | None, client: AsyncClient, id: UUID
) -> TaskState:
    old = await _try_read(client.task(id))
    if from_step is not None and old and old.state is TaskState.DEAD:
        await _try_read(_list_repeated_steps(client, id, from_step))
    if not values:
        state = await client.retry(id, from_step=from_step)
        if old and old.state is TaskState.LEASED:
            advice = f"if it hangs, use `raftq task restart {id}`, which may repeat work"
            output.notify_unchanged(f"the task is running; {advice}")
        elif old and old.state is state and state is not TaskState.DEAD:
            output.notify_unchanged(f"the task is {old.shown_state}; see `raftq task why {id}`")
        elif state is TaskState.CANCELLED and (newer := (await client.task(id)).replaced_by):
            output.notify(
                f"{id} does not run again: the newer call {UUID(bytes=newer)} replaces it"
            )
        return state
    stored = await client.arguments(id)
    args, kwargs = stored.args, stored.kwargs
    # If the call is not editable, `retry` reports why.
    for key, value in values.items() if stored.is_editable else ():
        if not key.isdecimal():
            kwargs[key] = value
        elif int(key) < len(args):
            args[int(key)] = value
        else:
            count = output.counted(len(args), "positional argument")
            raise InvalidRequest(f"there is no argument {key}: the call has {count}, from 0")
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        state = await client.retry(id, args=args, kwargs=kwargs, from_step=from_step)
    for warning in caught:
        output.notify(f"warning: {warning.message}")
    return state


@app.command()
def restart(
    where: Filters,
    options: BulkOptions,
    task_ids: Ids = None,
    running_for: Annotated[
        str | None, option("DURATION", "Skip attempts that have run for less than this.")
    ] = None,
) -> None:
    """Restart running tasks by id, or all running tasks that match the filter options.

    A task returns to the front of its queue, keeps its recorded steps and uses up no attempt. The
    old attempt runs until its worker has stopped it, but its outcome is rejected.
    """
    run_ms_min = read_option("running_for", running_for or 0, milliseconds)
    rejection = Conflict if task_ids else Skipped

    async def restart_one(client: AsyncClient, task: TaskStatus, dry_run: bool) -> None:
        if task.state is not TaskState.LEASED or task.token is None:
            remedy = "retry" if task.state is TaskState.DEAD else "why"
            raise rejection(f"the task is {task.shown_state}; use `raftq task {remedy}`")
        if run_ms_min and times.now_ms() - (task.leased_at_ms or 0) < run_ms_min:
            raise Skipped(f"the attempt has run for less than {running_for}")
        if not dry_run and not await client.restart(task.id, task.token):
            raise rejection("the attempt has already ended")

    select = matching(where, SweepAction.CANCEL, only=TaskState.LEASED)
    if _chosen_by_id(task_ids, where):
        select = partial(_named, given_ids(task_ids or []))
        options.yes = True
    warning = (
        "an old attempt may still overlap the new one, so their effects may be repeated; if it "
        "stays blocked for a minute, its worker process restarts, with the other tasks in it"
    )
    advice = {"outcome_unknown": "repeat it with --running-for, which skips the restarted tasks"}
    TaskByTask("restarted", options, act=restart_one).run(select, warning, advice=advice)


@app.command()
def release(where: Filters, options: BulkOptions, task_ids: Ids = None) -> None:
    """Let older code continue tasks that wait for newer code, by id or by filter options.

    The older code runs its own steps that have no record, even if the newer code did the same work
    under another name and function. Deploying the newer code again is safer.
    """

    async def release_one(client: AsyncClient, task: TaskStatus, dry_run: bool) -> None:
        """Wake a task that waits for newer code. Raise an error for any other task."""
        # A wait for newer code is stored as a backoff, so other waits need no read of the steps.
        has_other_wait = task.wait is not None and not task.wait.is_backoff
        has_started = task.token  # A task has no fencing token before its first lease.
        if has_started and task.state not in FINISHED_STATES and not has_other_wait:
            records = await client.steps(task.id)
            if records.wait is None and records.divergence:  # Its next replay may diverge too.
                raise Undecided("the task is queued or running; try again if it waits afterwards")
            if records.wait is not None and (code := records.wait.needed_code):
                if code.startswith(CLASS_PREFIX):
                    text = f"older code cannot continue without the {code}: {CLASS_ADVICE}"
                    raise (Conflict if task_ids else Skipped)(text)
                if not dry_run:
                    await client.signal(task.id, RELEASE_SIGNAL)
                return
        # A task that was named by id is an error, but one that a filter matched is only skipped.
        raise (Conflict if task_ids else Skipped)("the task does not wait for newer code")

    is_by_id = _chosen_by_id(task_ids, where)
    # A task leaves its wait whenever a worker checks it, so the filter must not require the wait.
    if where.get("signal") == RELEASE_SIGNAL:
        del where["signal"]
    states = task_filter(where).states
    if {"waiting", "scheduled", "retrying"} & set(states):
        where["states"] = [*states, "blocked", "ready", "leased"]
    warning = (
        "older code runs its own steps that have no record, even if newer code did the "
        "same work under another name and function"
    )
    named = partial(_named, given_ids(task_ids or []))
    select = named if is_by_id else matching(where, SweepAction.CANCEL)
    TaskByTask("released", options, act=release_one).run(select, warning)


@app.command()
def erase(common: CommonOptions, task_ids: Annotated[list[str], _TASK_IDS]) -> None:
    """Permanently delete the call, result, errors and logs of finished tasks on every node.

    Cancel an unfinished or dead task first. Existing backups are not changed.
    """

    async def erase_one(client: AsyncClient, id: UUID) -> str:
        is_unknown = False
        try:
            await client.record(id)
        except RaftqError as error:  # An unavailable history must not prevent the erasure.
            is_unknown = isinstance(error, UnknownTask)
        await client.erase(id)
        if is_unknown:
            output.notify(f"no record of {id} was found, so probably nothing changed")
        return "erased"

    change_each(task_ids, erase_one, common)


def _chosen_by_id(ids: list[str] | None, where: FilterKeywords) -> bool:
    """Return whether tasks are selected by id. Exit unless either ids or a filter are given."""
    if bool(ids) == bool(where):
        both = "not both" if ids else "for example --queue mail"
        output.abort(f"select tasks by id or by filter options, {both}")
    return bool(ids)


app.command("list")(list_tasks)
app.command("names", hidden=True)(list_names)  # The help shows `raftq stats` instead.
