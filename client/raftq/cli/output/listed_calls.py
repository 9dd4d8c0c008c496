"""Look up the calls, such as `fulfil(order=17)`, that lists show in place of task names."""

import sys
from collections.abc import Sequence
from contextlib import suppress

from raftq.cli import output
from raftq.cli.output import terminal
from raftq.client import AsyncClient, RaftqError, TaskStatus
from raftq.protocol import limits
from raftq.protocol.history import WorkflowSummary, WorkflowTask
from raftq.protocol.replies import HeldTask


async def _search_calls(client: AsyncClient, ids: list[bytes]) -> dict[bytes, dict[int, str]]:
    """Return the calls of the tasks with these ids, by id and then by sequence number."""
    size = limits.TASKS_PER_SWEEP_MAX
    by_id: dict[bytes, dict[int, str]] = {}
    with suppress(RaftqError):  # A list is useful without calls, which older nodes do not return.
        for start in range(0, len(ids), size):
            before: int | None = 0  # The cursor is 0 at first, and None after the last page.
            while before is not None:
                page = await client.search(ids=ids[start : start + size], before=before, count=size)
                for match in page.tasks:
                    by_id.setdefault(match.id, {})[match.sequence] = match.call
                before = page.next_before
    return by_id


async def read_calls(
    client: AsyncClient, tasks: Sequence[TaskStatus | HeldTask | WorkflowTask | WorkflowSummary]
) -> list[str]:
    """Return one printable line for each task: its call, or its name if the call is unknown."""
    by_id = await _search_calls(client, [task.id for task in tasks if task.name])
    lines: list[str] = []
    for task in tasks:
        # Several tasks may have used this id. Match by sequence number, or else take the newest.
        by_sequence = by_id.get(task.id, {})
        newest_call = by_sequence[max(by_sequence)] if by_sequence else ""
        call = by_sequence.get(getattr(task, "sequence", 0), newest_call)
        # A call looks like `send(7)`. For any other payload, the search returns only its size.
        shown = call if call.endswith(")") else task.name or ""
        lines.append(terminal.cut(output.safe(shown), limits.LISTED_CALL_CHARACTERS_MAX))
    return lines


async def print_examples(client: AsyncClient, tasks: Sequence[TaskStatus], total: int) -> None:
    """Print the first of the `total` tasks that a bulk action would change, to stderr."""
    tasks, width = tasks[: limits.PREVIEWED_TASKS_MAX], terminal.width_of(sys.stderr)
    for task, call in zip(tasks, await read_calls(client, tasks), strict=True):
        output.notify(f"{task.uuid}  {terminal.cut(call, width and width - 2)}".rstrip())
    if total > len(tasks) > 0:
        output.notify(f"and {total - len(tasks):,} more")
