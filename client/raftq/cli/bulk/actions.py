"""Options, confirmation and output for commands that change many tasks.

With a filter, the command counts the matching tasks and asks for confirmation first. With ids, each
task succeeds or fails independently.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Annotated, Any, Final, NamedTuple, TypeAlias
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.bulk.progress import progress
from raftq.cli.inputs.options import CommonOptions, Yes, given_bytes
from raftq.cli.inputs.suggestions import explain_unknown, read_id, require_queue
from raftq.cli.output.listed_calls import print_examples
from raftq.client import (
    AsyncClient,
    FilterKeywords,
    RaftqError,
    RequestError,
    TaskStatus,
    UnavailableError,
    UnknownTask,
)
from raftq.client.arguments.filters import task_filter
from raftq.client.arguments.times import seconds
from raftq.client.methods.control import bulk_filter
from raftq.common.text_files import NotUtf8, content_lines, decode_text
from raftq.protocol import limits
from raftq.protocol.commands import swept_states
from raftq.protocol.errors import UnknownMethod
from raftq.protocol.fields import SweepAction, TaskState
from raftq.protocol.placement import HOME, spread_group
from raftq.protocol.task_ids import uuid_in

_DONE: Final = {
    SweepAction.CANCEL: "cancelled",
    SweepAction.REDRIVE: "retried",
    SweepAction.DISCARD: "discarded",
    SweepAction.MOVE: "moved",
}
_ADVICE: Final[output.Advice] = {
    "outcome_unknown": "some tasks may have been changed: repeat the command to change the rest"
}


class Effect(StrEnum):
    """What happens to the descendants. The value is the key of their number in JSON."""

    RESUME = "resumes"
    LOSE = "cannot_resume"

    async def affected(self, client: AsyncClient, tasks: Sequence[UUID] | FilterKeywords) -> int:
        """Count the descendants of the dead ones among some tasks."""
        try:
            if isinstance(tasks, Sequence):
                size = limits.RESUMES_IDS_MAX
                replies = [
                    await client.resumes(tasks[x : x + size]) for x in range(0, len(tasks), size)
                ]
            else:
                replies = [await client.resumes(**tasks)]
        except UnknownMethod:  # Older nodes do not resume tasks.
            return 0
        return sum(x.descendants if self is Effect.RESUME else x.resumable for x in replies)


class Descendants(NamedTuple):
    effect: Effect
    number: int

    def text(self, modal: str = "will") -> str:
        what = "resume" if self.effect is Effect.RESUME else "no longer be able to resume"
        return f"{output.counted(self.number, 'cancelled descendant')} {modal} {what}"


@dataclass
class BulkOptions(CommonOptions):
    dry_run: Annotated[bool, typer.Option("--dry-run", description="Only count the tasks.")] = False
    yes: Yes = False

    @property
    def shows_examples(self) -> bool:
        return not self.as_json and (self.dry_run or not self.yes)


def change_many(
    action: SweepAction,
    options: BulkOptions,
    where: FilterKeywords,
    effect: Effect | None = None,
    if_none: str = "",
    to_queue: str | None = None,
    may_create: bool = False,
) -> None:
    """Count the matching tasks, ask for confirmation and run the bulk action.

    The queue of `where` must exist, and so must `to_queue` without `may_create`. `effect` is what
    the action does to the descendants of dead tasks. `if_none` is the advice if no task matches.
    """
    done = _DONE[action]

    async def check_destination(client: AsyncClient) -> None:
        if to_queue is not None and not may_create:
            await require_queue(client, to_queue, advice="--create creates it")

    async def count(client: AsyncClient) -> tuple[int, int]:
        await check_destination(client)
        examples = limits.PREVIEWED_TASKS_MAX if options.shows_examples else 0
        preview = await client._preview(action, bulk_filter(action, where), examples, None)
        matched = preview.matched
        await print_examples(client, preview.tasks, matched)
        if not matched and (queue := where.get("queue")) is not None:
            await require_queue(client, queue)
        return matched, await effect.affected(client, where) if effect and matched else 0

    total, affected = options.run(count)
    also = Descendants(effect, affected) if effect and affected else None
    if options.dry_run:
        print_total(total, f"would be {done}", options, also)
        return
    _announce(total, done, options, also)

    async def change(client: AsyncClient) -> int:
        await check_destination(client)
        with progress(total, done) as update:
            client._on_swept = update
            return await client._bulk_action(action, where, False, None, to_queue)

    options.advice.update(_ADVICE)
    tasks = options.run(change) if total else 0
    print_total(tasks, done, options, also)
    if not total and if_none and not options.as_json:
        output.notify_unchanged(if_none)
    if tasks != total:
        output.notify(
            f"note: the count was {total:,}; tasks have changed since then, or some could not be "
            f"{done}. `raftq task list` with the same filters shows what is left"
        )


def print_total(
    tasks: int, what: str, options: BulkOptions, also: Descendants | None, **more: object
) -> None:
    if options.as_json:
        if also:
            more[also.effect.value] = also.number
        output.print_json({"tasks": tasks, "dry_run": options.dry_run, **more})
    elif also and options.dry_run:
        print(f"{output.counted(tasks, 'task')} {what}, and {also.text('would')}")
    else:
        print(f"{output.counted(tasks, 'task')} {what}")


def _announce(tasks: int, done: str, options: BulkOptions, also: Descendants | None) -> None:
    if tasks and not options.yes:
        _confirm(tasks, f"{done}, and {also.text()}" if also else done)
    elif also and not options.as_json:
        output.notify(also.text())


def _confirm(tasks: int, done: str) -> None:
    """Ask for confirmation. Exit if the answer is no or stdin is not a terminal."""
    question = f"{output.counted(tasks, 'task')} will be {done}"
    if not sys.stdin.isatty():
        output.abort(f"{question}: pass --yes to confirm, or --dry-run to only count them")
    typer.confirm(f"{question}. Continue?", abort=True, err=True)


TaskAction: TypeAlias = Callable[[AsyncClient, UUID], Coroutine[Any, Any, str]]
Outcome: TypeAlias = tuple[UUID, str | RaftqError]


def change_each(
    texts: Sequence[str], act: TaskAction, options: CommonOptions, effect: Effect | None = None
) -> None:
    """Apply an action to each task, and print its new state or the error.

    All ids are parsed first, so a malformed id changes no task. The exit status is that of the
    first error. With `effect`, the descendants that it applies to are counted first.
    """
    words = given_ids(texts)
    more: dict[str, int] = {}
    outages: dict[int, RaftqError] = {}

    async def count_affected(client: AsyncClient, effect: Effect, ids: list[UUID]) -> int:
        """Count the tasks that the change would affect, except in Raft groups that are down."""
        affected = 0
        for group in sorted(set(map(_group_of, ids))):
            with _noting_outage(outages, group):
                affected += await effect.affected(client, [x for x in ids if _group_of(x) == group])
        return affected

    async def body(client: AsyncClient) -> list[Outcome]:
        ids = [await read_id(client, text) for text in words]
        if effect and (affected := await count_affected(client, effect, ids)):
            more[effect.value] = affected
            if not options.as_json:
                output.notify(Descendants(effect, affected).text())
        return [
            (id, await _try_action(client, id, text, act, outages))
            for id, text in zip(ids, words, strict=True)
        ]

    outcomes = options.run(body)
    errors = [outcome for _, outcome in outcomes if isinstance(outcome, RaftqError)]
    if options.as_json:
        output.print_json({"tasks": [_outcome_json(*pair) for pair in outcomes], **more})
    else:
        for id, outcome in outcomes:
            _print_outcome(id, outcome, alone=len(outcomes) == 1)
    if errors:
        raise typer.Exit(output.exit_code(errors[0]))


def given_ids(texts: Sequence[str]) -> Sequence[str]:
    """Return the ids of the command line or, for `-`, those of stdin."""
    if list(texts) != ["-"]:
        return texts
    try:
        text = decode_text(given_bytes("-"))
    except NotUtf8 as error:
        output.abort(f"the list of tasks cannot be read: {error}")
    whole_lines, ids = text.split("\n"), content_lines(text)
    for number, id in ids:
        if id != (line := whole_lines[number - 1].strip()) and uuid_in(id) is None:
            output.abort(
                f"line {number}, {line!r}, is either a string id or an id with a comment; "
                "remove the comment, or pass the id as an argument"
            )
    return [id for _, id in ids]


async def _try_action(
    client: AsyncClient, id: UUID, text: str, act: TaskAction, outages: dict[int, RaftqError]
) -> str | RaftqError:
    group = _group_of(id)
    if group not in outages:
        try:
            with _noting_outage(outages, group):
                return await act(client, id)
        except UnknownTask as error:
            return await explain_unknown(client, text, error)
        except RequestError as error:
            return error
    return outages[group]


def _group_of(id: UUID) -> int:
    return spread_group(id.bytes) or HOME


@contextmanager
def _noting_outage(outages: dict[int, RaftqError], group: int) -> Generator[None]:
    """Record the error if one of several groups is down, so that the others' tasks are changed."""
    try:
        yield
    except UnavailableError as error:
        if "group" not in error.facts:  # An error names its group only if there are several.
            raise
        outages[group] = error


def _outcome_json(id: UUID, outcome: str | RaftqError) -> dict[str, object]:
    if isinstance(outcome, RaftqError):
        return {"id": str(id), "state": outcome.facts.get("state"), "error": outcome.code}
    return {"id": str(id), "state": outcome, "error": None}


def _print_outcome(id: UUID, outcome: str | RaftqError, *, alone: bool) -> None:
    name = "" if alone else f"{id} "
    if isinstance(outcome, RaftqError):
        name = "" if str(id) in outcome.message else name
        output.notify(f"raftq: {name}{output.error_sentence(outcome)}")
    else:
        print(f"{name}{outcome}")


Action: TypeAlias = Callable[[AsyncClient, TaskStatus, bool], Awaitable[None]]
Selection: TypeAlias = Callable[[AsyncClient], Awaitable[list[TaskStatus]]]
_POLL_SECONDS: Final = 0.2
_ONE_BY_ONE_ADVICE: Final[output.Advice] = {
    "outcome_unknown": "some tasks may have been changed: repeat the command with --until and the "
    "time at which it began, which excludes the tasks that have died again"
}


class Skipped(Exception):
    """The action does not apply to a task. The message is the reason."""


class Undecided(Skipped):
    """The action may apply to a task in a moment."""


def matching(where: FilterKeywords, like: SweepAction, only: TaskState | None = None) -> Selection:
    """Select the tasks that one of the cluster's own bulk actions would change, or `only` some."""

    async def select(client: AsyncClient) -> list[TaskStatus]:
        states = [x for x in swept_states(like, task_filter(where)) if only in (None, x)]
        narrowed: FilterKeywords = {**where, "states": states}
        tasks = [task async for task in client.tasks(**narrowed)] if states else []
        if not tasks and "queue" in where:
            await require_queue(client, where["queue"])
        return tasks

    return select


class TaskByTask:
    """One run of a bulk action that the cluster lacks, and that takes a request for each task.

    The tasks are listed once, before any of them changes, so one that matches the filter again is
    not changed twice. The client's idempotency keys cover a request that is retried on a new
    leader.

    `act` changes a task, or only checks it if passed True.
    """

    def __init__(self, done: str, options: BulkOptions, *, act: Action) -> None:
        self.done, self.act, self.options = done, act, options
        self._left: dict[UUID, Skipped | RequestError] = {}

    def run(
        self,
        select: Selection,
        warning: str = "",
        effect: Effect | None = None,
        advice: output.Advice = _ONE_BY_ONE_ADVICE,
    ) -> None:
        """Check the tasks, ask for confirmation, change them and print the totals."""
        options = self.options

        async def check(client: AsyncClient) -> tuple[list[TaskStatus], int]:
            tasks = await self._apply(client, await select(client), dry_run=True)
            if options.shows_examples:
                await print_examples(client, tasks, len(tasks))
            return tasks, await effect.affected(client, [x.uuid for x in tasks]) if effect else 0

        tasks, affected = options.run(check)
        also = Descendants(effect, affected) if effect and affected else None
        if tasks and warning:
            output.notify(f"warning: {warning}")
        if tasks and not options.dry_run:
            _announce(len(tasks), self.done, options, also)
            options.advice.update(advice)
            tasks = options.run(partial(self._apply, tasks=tasks, dry_run=False))
        self._report(len(tasks), also)

    async def _apply(
        self, client: AsyncClient, tasks: list[TaskStatus], dry_run: bool
    ) -> list[TaskStatus]:
        """Return the tasks for which `act` succeeds. Undecided ones are tried until the timeout."""
        passed: list[TaskStatus] = []
        deadline = None
        with progress(len(tasks), "checked" if dry_run else self.done) as update:
            while True:
                for task in tasks:
                    try:
                        await self.act(client, task, dry_run)
                    except (Skipped, RequestError) as error:
                        self._left[task.uuid] = error
                    else:
                        self._left.pop(task.uuid, None)
                        passed.append(task)
                        update(len(passed))
                tasks = [x for x in tasks if isinstance(self._left.get(x.uuid), Undecided)]
                deadline = deadline or time.monotonic() + seconds(self.options.timeout)
                if not tasks or time.monotonic() > deadline:
                    return passed
                await asyncio.sleep(_POLL_SECONDS)

    def _report(self, changed: int, also: Descendants | None) -> None:
        by_reason: dict[str, list[str]] = {}
        status = 0
        for id, error in self._left.items():
            by_reason.setdefault(str(error), []).append(str(id))
            if isinstance(error, RequestError):
                status = status or output.exit_code(error)
            elif isinstance(error, Undecided):
                status = status or output.EXIT_CONFLICT
        what = f"would be {self.done}" if self.options.dry_run else self.done
        print_total(changed, what, self.options, also, skipped=by_reason)
        for reason, ids in () if self.options.as_json else by_reason.items():
            which = ids[0] if len(ids) == 1 else f"such as {ids[0]}"
            print(f"{output.counted(len(ids), 'task')} skipped ({which}): {output.safe(reason)}")
        raise typer.Exit(status)
