"""Enqueues one task for each line of a file, for `raftq enqueue` and `raftq call`.

All lines are validated before the first is sent. They are then sent in order, in atomic batches,
so the enqueued lines are always the first ones. Each task's id is derived from one base id and the
line number, which makes it safe to send a line again.
"""

import hashlib
import sys
from collections.abc import Callable, Sequence
from typing import Annotated, Final, NamedTuple, TypeAlias
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.bulk.progress import ProgressBar
from raftq.cli.inputs.json_lines import Line, read_lines
from raftq.cli.inputs.options import option
from raftq.cli.output import usage
from raftq.client import AsyncClient, NewTask
from raftq.client.arguments.ids import task_uuid
from raftq.protocol import limits
from raftq.protocol.errors import (
    Forbidden,
    PayloadTooLarge,
    QueueFull,
    RaftqError,
    RateLimited,
    RequestError,
    UnavailableError,
)

_PANEL: Final = "Many tasks"
_BATCH_TASKS_MAX: Final = 1_000
_BATCH_BYTES_MAX: Final = limits.MIB
_REPORTED_LINES_MAX: Final = 20

JsonLines = Annotated[
    str | None,
    option(
        "FILE",
        "Enqueue one task for each line of this JSON Lines file; - reads stdin.",
        "--jsonl",
        rich_help_panel=_PANEL,
    ),
]
FirstLine = Annotated[
    int | None,
    option("N", "Start at this line of the file.", "--jsonl-from", ge=1, rich_help_panel=_PANEL),
]
MakeTask: TypeAlias = Callable[[Line, UUID], tuple[str, NewTask]]
"""Returns the queue and the task for a line and an id, or raises RaftqError."""


class _LineTask(NamedTuple):
    number: int
    queue: str
    task: NewTask


def lines_to_enqueue(source: str | None, first: int | None) -> list[Line] | None:
    """Return the lines that `--jsonl` and `--jsonl-from` select, or None without `--jsonl`."""
    if source is None:
        if first is not None:
            output.abort("--jsonl-from needs --jsonl")
        return None
    lines = [line for line in read_lines(source) if line.number >= (first or 1)]
    if first is not None and not lines:
        output.abort(f"--jsonl-from is {first}, but the input ends before that line")
    return lines


async def enqueue_lines(
    client: AsyncClient, lines: Sequence[Line], make: MakeTask, id: str | None, as_json: bool
) -> None:
    """Enqueue the lines and print their ids, or report how far it got and exit."""
    base_id = task_uuid(id) if id else UUID(bytes=client.new_id())
    tasks = _validated(lines, make, base_id)
    await _Upload(client, tasks, base_id, as_json).run()


def _validated(lines: Sequence[Line], make: MakeTask, base_id: UUID) -> list[_LineTask]:
    tasks: list[_LineTask] = []
    problems: list[str] = []
    bar = ProgressBar(len(lines), "checked")
    try:
        for index, line in enumerate(lines):
            if index % _BATCH_TASKS_MAX == 0:
                bar.show(index)
            try:
                queue, task = make(line, _line_id(base_id, line.number))
                if len(task.payload) > limits.PAYLOAD_BYTES_MAX:
                    raise PayloadTooLarge(f"the payload exceeds {limits.PAYLOAD_BYTES_MAX:,} bytes")
                tasks.append(_LineTask(line.number, queue, task))
            except RaftqError as error:
                if len(problems) < _REPORTED_LINES_MAX:
                    problems.append(f"line {line.number}: {usage.with_option_name(error.message)}")
    finally:
        bar.clear()
    if problems:
        for problem in problems:
            output.notify(f"raftq: {problem}")
        invalid = output.counted(len(lines) - len(tasks), "invalid line")
        is_array = lines[0].text == b"["
        advice = "`jq -c '.[]'` converts a JSON array to JSON Lines" if is_array else ""
        output.abort(f"nothing was enqueued, because the input has {invalid}", advice)
    return tasks


def _line_id(base_id: UUID, number: int) -> UUID:
    """Derive a task id that keeps the timestamp, version and variant of the base id."""
    digest = hashlib.sha256(base_id.bytes + number.to_bytes(8)).digest()
    return UUID(bytes=base_id.bytes[:8] + bytes([0x80 | digest[0] & 0x3F]) + digest[1:8])


class _Upload:
    """Sends tasks in order, and tracks which of them are enqueued."""

    def __init__(
        self, client: AsyncClient, tasks: Sequence[_LineTask], base_id: UUID, as_json: bool
    ) -> None:
        self._client = client
        self._tasks = tasks
        self._base_id = base_id
        self._as_json = as_json
        self._bar = ProgressBar(len(tasks), "enqueued")
        self._batch_tasks_max = _BATCH_TASKS_MAX
        self._confirmed = 0
        self._created = 0
        self._uncertain = 0
        """The number of tasks after the confirmed ones that were sent without a known outcome."""

    async def run(self) -> None:
        try:
            while self._confirmed < len(self._tasks):
                self._bar.show(self._confirmed)
                await self._send(self._next_batch())
        except RaftqError as error:
            self._bar.clear()
            number = self._tasks[self._confirmed].number
            output.notify(f"raftq: line {number}: {output.error_sentence(error)}")
            self._report_stop()
            raise typer.Exit(output.exit_code(error)) from None
        except BaseException:  # Ctrl-C, or a closed stdout.
            self._bar.clear()
            self._report_stop()
            raise
        existing = self._confirmed - self._created
        summary = f"{output.counted(self._created, 'task')} enqueued"
        if existing:
            output.notify(f"{summary}, {existing:,} already existed")
        elif sys.stderr.isatty() or not self._tasks:
            output.notify(summary)

    def _next_batch(self) -> Sequence[_LineTask]:
        batch = self._tasks[self._confirmed : self._confirmed + self._batch_tasks_max]
        size = 0
        for index, entry in enumerate(batch):
            size += len(entry.task.payload)
            if index and (size > _BATCH_BYTES_MAX or entry.queue != batch[0].queue):
                return batch[:index]
        return batch

    async def _send(self, batch: Sequence[_LineTask]) -> None:
        self._uncertain = len(batch)
        try:
            made = await self._client.enqueue_many(batch[0].queue, [entry.task for entry in batch])
        except (RequestError, UnavailableError) as error:
            self._uncertain = 0
            # Smaller batches isolate the line that is rejected, or fit into the quota.
            may_help = isinstance(error, RequestError | QueueFull | RateLimited)
            if len(batch) == 1 or not may_help or isinstance(error, Forbidden):
                raise
            self._batch_tasks_max = max(len(batch) // 10, 1)
            return
        self._confirmed, self._uncertain = self._confirmed + len(batch), 0
        self._created += sum(task.created for task in made)
        self._bar.clear()
        for sent, task in zip(batch, made, strict=True):
            if self._as_json:
                output.print_json({"line": sent.number, **output.json_of(task)})
            else:
                print(task.uuid)
        sys.stdout.flush()

    def _report_stop(self) -> None:
        unsent = self._confirmed + self._uncertain
        for label, tasks in (
            ("enqueued", self._tasks[: self._confirmed]),
            ("possibly enqueued", self._tasks[self._confirmed : unsent]),
            ("not enqueued", self._tasks[unsent:]),
        ):
            if tasks:
                first, last = tasks[0].number, tasks[-1].number
                span = f"line {first}" if first == last else f"lines {first} to {last}"
                output.notify(f"  {label}: {span} ({output.counted(len(tasks), 'task')})")
        if self._confirmed < len(self._tasks):
            number = self._tasks[self._confirmed].number
            again = usage.command_line({"--id": str(self._base_id), "--jsonl-from": str(number)})
            output.notify(
                f"  to continue without duplicates, run with the same input:\n    {again}"
            )
