"""`raftq enqueue`: enqueue tasks with raw payloads."""

from typing import Annotated, Final, cast
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.bulk.enqueue import (
    FirstLine,
    JsonLines,
    enqueue_lines,
    lines_to_enqueue,
)
from raftq.cli.inputs.json_lines import Line, looks_like_json_lines
from raftq.cli.inputs.options import CommonOptions, given_bytes, option
from raftq.cli.inputs.settings import task_keywords
from raftq.cli.output import times, usage
from raftq.client import (
    AsyncClient,
    EnqueuedTask,
    NewTask,
    OnConflict,
    OnParentFailure,
    TaskKeywords,
)
from raftq.protocol import limits

NewId = Annotated[
    str | None, option("ID", "A UUID or a string. Retrying with the same id is idempotent.")
]
_ADVICE: Final[output.Advice] = {
    "conflict": "use a different id, or the same payload, queue and options",
    "unknown_task": "a task can only depend on existing tasks; check --depends-on",
}


def enqueue(
    common: CommonOptions,
    queue: Annotated[str, typer.Argument(description="The queue.")],
    payload: Annotated[
        str, typer.Argument(description="The payload as text; - reads stdin.")
    ] = "-",
    id: NewId = None,
    name: Annotated[
        str | None,
        typer.Option(description="The name shown in lists and metrics, such as invoice."),
    ] = None,
    priority: Annotated[
        int, option("N", "From 0 (highest) to 9 (lowest).")
    ] = limits.PRIORITY_DEFAULT,
    delay: Annotated[
        str, option("DURATION", "Start no earlier than this long from now, such as 30s.")
    ] = "0",
    at: Annotated[
        str | None,
        option(
            "TIMESTAMP",
            "Start no earlier than this, such as 2026-12-24T18:00. With --delay, the "
            "later time applies.",
        ),
    ] = None,
    expires: Annotated[
        str | None, option("DURATION", "Expire the task unless it starts within this time.")
    ] = None,
    expires_at: Annotated[
        str | None, option("TIMESTAMP", "Like --expires, as a timestamp. The earlier one applies.")
    ] = None,
    attempts_max: Annotated[
        int | None,
        option(
            "N",
            "Failed attempts before the task is dead. Defaults to the queue's setting (5).",
            "--max-attempts",
        ),
    ] = None,
    crashes_max: Annotated[
        int | None,
        option(
            "N",
            "Worker crashes before the task is dead. Defaults to the queue's setting (10).",
            "--max-crashes",
        ),
    ] = None,
    backoff: Annotated[
        str | None,
        option(
            "BACKOFF",
            "The delay before a retry, such as 5s (doubling) or '1s linear max 10m "
            "jitter 20'. Defaults to the queue's setting.",
        ),
    ] = None,
    unique_key: Annotated[
        str | None, option("KEY", "Allow only one unfinished task with this key.")
    ] = None,
    on_conflict: Annotated[
        OnConflict | None,
        option(
            "POLICY",
            "If the unique key is taken: reject (the default), existing (print the "
            "existing task's id) or replace.",
        ),
    ] = None,
    unique_for: Annotated[
        str | None,
        option("DURATION", "How long the unique key is held. Defaults to until the task finishes."),
    ] = None,
    order_key: Annotated[
        str | None, option("KEY", "Run tasks with this key one at a time, in order.")
    ] = None,
    limit_key: Annotated[
        str | None, option("KEY", "Apply the limits of this key; see `raftq limit`.")
    ] = None,
    fair_key: Annotated[
        str | None, option("KEY", "Share the queue between keys by their weights.")
    ] = None,
    debounce: Annotated[
        str | None,
        option("DURATION", "Wait this long, during which a newer task can replace this one."),
    ] = None,
    debounce_key: Annotated[
        str | None, option("KEY", "Replace the waiting tasks with this key. Needs --debounce.")
    ] = None,
    debounce_max: Annotated[
        str | None,
        option("DURATION", "The longest total wait of a key. Defaults to ten times --debounce."),
    ] = None,
    depends_on: Annotated[
        list[str] | None, option("TASK_ID", "Wait until this task has finished. Repeatable.")
    ] = None,
    on_parent_failure: Annotated[
        OnParentFailure | None,
        option("POLICY", "If a parent does not succeed: cancel (the default), run or wait."),
    ] = None,
    result_ttl: Annotated[
        str | None,
        option("DURATION", "How long the outcome is kept. Defaults to the queue's setting."),
    ] = None,
    confirm_within: Annotated[
        str | None,
        option("DURATION", "Block the task for up to this long, until `raftq task confirm`."),
    ] = None,
    check_queue: Annotated[
        str | None,
        option(
            "NAME", "The queue for a task that is not confirmed in time. By default it expires."
        ),
    ] = None,
    jsonl: JsonLines = None,
    jsonl_from: FirstLine = None,
) -> None:
    """Add a task to a queue and print its id.

    With --jsonl, each line is the payload of one task, and the options apply to all of them.
    """
    options = task_keywords(locals(), except_for=("at", "depends_on"))
    if jsonl is not None and payload != "-":
        output.abort("pass either a payload or --jsonl, not both")
    options["delay"] = None if delay == "0" else delay
    if depends_on:
        options["depends_on"] = depends_on
    if at is not None:
        options["not_before"] = times.read_timestamp(at)
    if expires_at is not None:
        options["expires_at"] = times.read_timestamp(expires_at)
    keywords = cast(TaskKeywords, options)
    lines = lines_to_enqueue(jsonl, jsonl_from)

    async def add_lines(client: AsyncClient, lines: list[Line]) -> None:
        client.new_task(b"", **keywords)  # An invalid option is reported once, not for every line.

        def make(line: Line, line_id: UUID) -> tuple[str, NewTask]:
            line.parse()  # This only validates the JSON. The payload is the original text.
            own: TaskKeywords = {**keywords, "id": line_id}
            return queue, client.new_task(line.text, **own)

        await enqueue_lines(client, lines, make, id, common.as_json)

    async def add(client: AsyncClient) -> EnqueuedTask:
        if "id" not in keywords:
            keywords["id"] = new = UUID(bytes=client.new_id())
            common.advice.update(retry_advice(new))
        return await client.enqueue(queue, data, **keywords)

    if lines is not None:
        common.run(lambda client: add_lines(client, lines))
        return
    data = given_bytes(payload)
    common.advice.update(_ADVICE)
    task = common.run(add)
    output.print_result(output.json_of(task), str(task.uuid), common.as_json)
    if not task.created and not common.as_json:
        output.notify(f"the task already exists and is {task.state}")
    if payload == "-" and looks_like_json_lines(data):
        output.notify("the whole input became one task; `--jsonl -` enqueues one task per line")


def retry_advice(id: UUID) -> output.Advice:
    """Return the advice for an enqueue with a generated id whose outcome is unknown."""
    again = usage.command_line({"--id": str(id)})
    return {"outcome_unknown": f"it may have been enqueued; this retry is safe:\n    {again}"}
