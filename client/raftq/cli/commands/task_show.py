"""`raftq task show`: a task's status from memory, combined with its record in the history."""

import time
from contextlib import suppress
from typing import Annotated, NamedTuple

import typer
from msgspec import structs

from raftq.cli import output
from raftq.cli.inputs.options import CommonOptions, option
from raftq.cli.inputs.suggestions import explain_unknown, read_id
from raftq.cli.output import task_text, timeline_text, times
from raftq.cli.output.terminal import Toned
from raftq.client import AsyncClient, Consistency, RaftqError, TaskStatus, UnknownTask
from raftq.client.arguments.ids import AnyId
from raftq.client.arguments.times import seconds
from raftq.presentation import timeline_periods
from raftq.presentation.task_code import code_of
from raftq.protocol import limits
from raftq.protocol.errors import RequestError
from raftq.protocol.fields import TaskState
from raftq.protocol.history import AttemptRecord, ShownState, TaskReport
from raftq.protocol.stacks import LiveStack
from raftq.protocol.steps import StepList, TaskCode

Id = Annotated[str, typer.Argument(metavar="TASK_ID", description="The task's id.")]
Freshness = Annotated[Consistency, typer.Option(description="With stale, one node answers alone.")]


class _Details(NamedTuple):
    """At least one of `status` and `report` is set."""

    status: TaskStatus | None
    payload: bytes | None
    report: TaskReport | None
    steps: StepList | None
    stack: LiveStack | None = None

    @property
    def code(self) -> TaskCode | None:
        if self.report is not None:
            return self.report.code
        steps = self.steps
        return None if steps is None else code_of(steps.steps, steps.failures, steps.open_waits)


async def show(
    client: AsyncClient,
    common: CommonOptions,
    task_id: Id,
    wait: Annotated[str, option("DURATION", "Wait up to this long for it to finish.")] = "0",
    no_arguments: Annotated[
        bool,
        typer.Option("--no-arguments", description="Show the name only, not the call or payload."),
    ] = False,
    all_logs: Annotated[
        bool,
        typer.Option("--all-logs", description="Show the log of every attempt, not only the last."),
    ] = False,
    all_steps: Annotated[
        bool, typer.Option("--all-steps", description="List every step and child, without folding.")
    ] = False,
    full_traceback: Annotated[
        bool, typer.Option("--full-traceback", description="Show the frames of libraries too.")
    ] = False,
    consistency: Freshness = Consistency.LINEARIZABLE,
) -> None:
    """Show a task's call, state, timeline, children, result, errors and logs.

    A task that has run for ten seconds also has its running step and its live stack.
    A finished task is shown for as long as the history keeps it. With --wait, a debounced call
    that is replaced is followed to the call that runs in its place.
    """

    async def read_history_and_steps(id: AnyId) -> tuple[TaskReport | None, StepList | None]:
        with suppress(RaftqError):  # The node may have no record, or be too old to keep a history.
            report = await client.record(id)
            return report, report.steps
        with suppress(RequestError):  # Older nodes have no steps.
            return None, await client.steps(id, consistency=consistency)
        return None, None

    async def read_details() -> _Details:
        """Read all that is known about the task. After an eviction, only the history has it."""
        id = await read_id(client, task_id)
        try:
            if seconds(wait):
                status = await final_status(client, id, seconds(wait), consistency)
                if status.uuid != id and not common.as_json:
                    output.notify(f"the call {id} was replaced by {status.uuid}")
                id = status.uuid
            else:
                status = await client.task(id, consistency=consistency)
        except UnknownTask as error:
            try:
                record = await client.record(id)
            except RequestError:  # Other errors propagate: an outage is not an unknown task.
                raise await explain_unknown(client, task_id, error) from None
            return _Details(status=None, payload=None, report=record, steps=record.steps)
        payload = None
        if not no_arguments:
            with suppress(RequestError):  # Older nodes do not return payloads.
                payload = await client.payload(id, consistency=consistency)
        report, steps = await read_history_and_steps(id)
        stack = None
        if status.state is TaskState.LEASED:
            with suppress(RaftqError):  # The task may have finished and left memory.
                stack = (await client.why(id, consistency=consistency)).stack
        return _Details(status, payload, report, steps, stack)

    details = await read_details()
    if no_arguments and details.report is not None:
        task = structs.replace(details.report.task, call="")
        parent = details.report.started_by
        report = structs.replace(
            details.report,
            task=task,
            started_by=parent and structs.replace(parent, call=""),
            children=[structs.replace(child, call="") for child in details.report.children],
        )
        details = details._replace(report=report)
    if common.as_json:
        output.print_json(_json(details))
    else:
        _print(details, all_logs=all_logs, all_steps=all_steps, full_traceback=full_traceback)


async def final_status(
    client: AsyncClient,
    id: AnyId,
    wait_seconds: float,
    consistency: Consistency = Consistency.LINEARIZABLE,
) -> TaskStatus:
    """Wait for a task or, once it has been replaced, for the call that replaced it."""
    deadline = time.monotonic() + wait_seconds
    status = await client.result(id, wait=wait_seconds, consistency=consistency)
    while status.replaced_by is not None:
        left = max(deadline - time.monotonic(), 0.0)
        status = await client.result(status.replaced_by, wait=left, consistency=consistency)
    return status


def _json(details: _Details) -> dict[str, object]:
    record = None if details.report is None else output.json_of(details.report)
    if details.status is not None:
        fields = output.json_of(details.status)
    else:
        assert record is not None
        fields = record["task"] | {x: record[x] for x in record if x.startswith("result")}
    if details.steps is not None and details.steps != StepList(details.steps.id):
        fields["steps"] = output.json_of(details.steps)
    if details.stack is not None:
        fields["stack"] = output.json_of(details.stack)
    if code := details.code:
        fields["code"] = output.json_of(code)
    return fields | task_text.call_json(details.payload) | {"record": record}


def _print(details: _Details, *, all_logs: bool, all_steps: bool, full_traceback: bool) -> None:
    status, payload, report, steps, stack = details
    called = task_text.call_fields(payload)
    if status is not None:
        fields = task_text.task_fields(status)
    else:
        assert report is not None
        fields = task_text.record_fields(report)
    newest = status.errors[-1] if status and status.errors else ""
    if report is not None:
        if not called and report.task.call.endswith(")"):  # Other payloads have only a size.
            called = {"call": output.safe(report.task.call)}
        if status and report.task.state in (ShownState.RETRYING, ShownState.FAILED):
            state = report.task.state
            fields["state"] = Toned(f"{status.state} ({state})", task_text.toned(state).tone)
        fields |= task_text.relation_fields(report)
        newest = newest or next((x.error for x in reversed(report.attempts) if x.error), "")
    if "call" in called:
        fields.pop("name", None)
    if steps is not None and steps.wait is not None:
        fields["state"] = "waiting"  # An older node's status does not show the wait.
        fields.pop("not before", None)
        fields |= task_text.wait_fields(steps, steps.wait)
    if steps is not None:
        is_finished = status is None or status.finished_at_ms is not None
        fields |= task_text.lifecycle_fields(steps, is_finished)
    if code := details.code:
        fields |= task_text.code_fields(code)
    if steps is not None and steps.divergence:
        fields["diverged"] = Toned(output.safe(steps.divergence), "warning")
    if report is not None:
        for number, notice in enumerate(report.lost_data or (), 1):
            label = "lost data" if number == 1 else f"lost data {number}"
            fields[label] = Toned(output.safe(notice), "warning")
        fields |= _family_fields(report)
        if (total := len(report.attempts)) > report.task.attempts and "attempts" in fields:
            counted = f"; since the last step or manual retry: {fields['attempts']}"
            fields["attempts"] = f"{total} in all" + ("" if report.task.finished_at_ms else counted)
    output.print_fields(
        {"id": fields.pop("id"), **called, **fields, **task_text.stack_fields(stack)}
    )
    if status is not None and status.state is TaskState.LEASED:
        _print_stack(status, stack, full_traceback)
    _print_timeline(details, all_steps, newest)
    if steps is not None:
        task_text.print_advice_and_signals(steps, None if status is None else status.state)
    if newest:
        _print_frames("the last error", newest, full_traceback)
    if report is not None:
        task_text.print_logs(report.attempts, all_logs=all_logs)
        task_text.report_coverage(report.coverage)


def _print_stack(status: TaskStatus, stack: LiveStack | None, is_unfolded: bool) -> None:
    """Print a running task's stack, or advice if its worker has reported none after a minute."""
    if stack is not None:
        _print_frames("the live stack (most recent call last)", stack.text, is_unfolded)
        if not stack.place:  # The stack is encrypted.
            print("read it with `job.why().stack.text`")
    elif status.leased_at_ms and times.now_ms() - status.leased_at_ms > limits.MINUTE_MS:
        output.notify(
            "the worker reports no stack: the task may be waiting for a thread or a child process; "
            "otherwise, run `py-spy dump` on the worker"
        )


def _print_frames(title: str, text: str, is_unfolded: bool) -> None:
    from raftq.presentation.tracebacks import fold_traceback  # Most tasks have no frames to show.

    shown = text if is_unfolded else fold_traceback(text)
    print(f"\n{title}", *task_text.error_lines(shown), sep="\n")
    if shown != text:
        print("\n--full-traceback shows all frames")


def _family_fields(report: TaskReport) -> dict[str, object]:
    fields: dict[str, object] = {}
    if (parent := report.started_by) is not None:
        name = output.safe(parent.name or "the task")
        fields["started by"] = f"{name} {parent.uuid} ({parent.state})"
    if report.child_counts:
        counts = report.child_counts.items()
        fields["children"] = ", ".join(f"{count:,} {state}" for state, count in counts)
    return fields


def _print_timeline(details: _Details, all_steps: bool, omitted_error: str) -> None:
    """Print the history's timeline of a task, or else build one from its attempts and steps."""
    status, report, steps = details.status, details.report, details.steps
    if report is not None:
        timeline, attempts = report.timeline, report.attempts
    else:
        assert status is not None  # A task without a history record is still in memory.
        timeline, attempts = None, [AttemptRecord(*structs.astuple(x)) for x in status.history]
        if status.worker and status.leased_at_ms and not status.finished_at_ms:
            lease = (status.worker, status.leased_at_ms)
            attempts.append(AttemptRecord(status.attempts, *lease, ended_at_ms=None, end="running"))
    if timeline is None:  # Older nodes return the records, but no timeline.
        status = status or _status_of(details)
        timeline = timeline_periods.build(status, attempts, steps, times.now_ms())
    children = report.children if report else []
    timeline_text.print_timeline(
        timeline, attempts, steps, children, is_unfolded=all_steps, omitted_error=omitted_error
    )


def _status_of(details: _Details) -> TaskStatus:
    """Return what a timeline needs of the status of a task that has left memory."""
    assert details.report is not None
    task = details.report.task
    state = TaskState.DONE if task.state is ShownState.FAILED else TaskState(task.state)
    counts = (0, 0, 0, task.attempts, 0)
    moments = (timeline_periods.UNKNOWN_TIME, task.enqueued_at_ms, task.finished_at_ms)
    return TaskStatus(task.id, task.queue, state, *counts, None, None, [], *moments)


def status(
    task_id: str,
    wait: str = "0",
    consistency: Consistency = Consistency.LINEARIZABLE,
    address: str = "",
    timeout: str = "10s",
    as_json: bool = False,
    **flags: bool,
) -> None:
    """Run `show` with the parameters that were released as `raftq.cli.control.status.status`."""
    common = CommonOptions(address, timeout, as_json)
    common.run(lambda client: show(client, common, task_id, wait, consistency=consistency, **flags))
