"""Options, confirmation and output for commands that change many tasks.

With a filter, the command counts the matching tasks and asks for confirmation first. With ids, each
task succeeds or fails independently.
"""

import sys
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeAlias
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.bulk_progress import progress
from raftq.cli.descendants import Effect
from raftq.cli.listed_calls import print_examples
from raftq.cli.options import (
    Addresses,
    AsJson,
    Timeout,
    connected,
    given_bytes,
    with_options,
)
from raftq.cli.suggestions import explain_unknown, read_id, require_queue
from raftq.client import (
    AsyncClient,
    FilterKeywords,
    RaftqError,
    RequestError,
    UnavailableError,
    UnknownTask,
)
from raftq.common.text_files import NotUtf8, content_lines, decode_text
from raftq.protocol.placement import HOME, spread_group
from raftq.protocol.task_ids import uuid_in

BulkAction: TypeAlias = Callable[[AsyncClient, bool], Coroutine[Any, Any, int]]
"""Changes the tasks, or only counts them if passed True. Returns their number."""
_ADVICE: Final[output.Advice] = {
    "outcome_unknown": "some tasks may have been changed: repeat the command to change the rest"
}


@dataclass(frozen=True, slots=True)
class BulkOptions:
    address: str
    timeout: str
    dry_run: bool
    yes: bool
    as_json: bool

    @property
    def shows_examples(self) -> bool:
        return not self.as_json and (self.dry_run or not self.yes)


_BULK_OPTIONS: Final[dict[str, tuple[Any, object]]] = {
    "dry_run": (Annotated[bool, typer.Option("--dry-run", help="Only count the tasks.")], False),
    "yes": (
        Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")],
        False,
    ),
    "address": (Addresses, ""),
    "timeout": (Timeout, "10s"),
    "as_json": (AsJson, False),
}


def with_bulk_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the common bulk options to a command, which receives them as `options`."""
    return with_options(command, "options", _BULK_OPTIONS, lambda values: BulkOptions(**values))


def change_many(
    done: str,
    act: BulkAction,
    options: BulkOptions,
    where: FilterKeywords,
    effect: Effect | None = None,
    if_none: str = "",
) -> None:
    """Count the matching tasks, ask for confirmation and run the bulk action.

    `done` is the past participle to display, such as "cancelled". `where` is the action's filter,
    whose queue must exist. `effect` is what the action does to the descendants of dead tasks.
    `if_none` is the advice if no task matches.
    """

    async def count(client: AsyncClient) -> tuple[int, int]:
        client._previewed = [] if options.shows_examples else None
        matched = await act(client, True)
        await print_examples(client, client._previewed or [], matched)
        if not matched and (queue := where.get("queue")) is not None:
            await require_queue(client, queue)
        return matched, await effect.affected(client, where) if effect and matched else 0

    total, affected = connected(options.address, options.timeout, count)
    also = (effect, affected) if effect and affected else None
    if options.dry_run:
        print_total(total, f"would be {done}", options, also)
        return
    announce(total, done, options, also)

    async def change(client: AsyncClient) -> int:
        with progress(total, done) as client._on_swept:
            return await act(client, False)

    tasks = connected(options.address, options.timeout, change, advice=_ADVICE) if total else 0
    print_total(tasks, done, options, also)
    if not total and if_none and not options.as_json:
        output.notify_unchanged(if_none)
    if tasks != total:
        output.notify(
            f"note: the count was {total:,}; tasks have changed since then, or some could not be "
            f"{done}. `raftq task list` with the same filters shows what is left"
        )


def print_total(
    tasks: int, what: str, options: BulkOptions, also: tuple[Effect, int] | None, **more: object
) -> None:
    if options.as_json:
        more |= {also[0].value: also[1]} if also else {}
        output.print_json({"tasks": tasks, "dry_run": options.dry_run, **more})
    elif also and options.dry_run:
        print(f"{output.counted(tasks, 'task')} {what}, and {also[0].text(also[1], 'would')}")
    else:
        print(f"{output.counted(tasks, 'task')} {what}")


def announce(tasks: int, done: str, options: BulkOptions, also: tuple[Effect, int] | None) -> None:
    if tasks and not options.yes:
        _confirm(tasks, f"{done}, and {also[0].text(also[1])}" if also else done)
    elif also and not options.as_json:
        output.notify(also[0].text(also[1]))


def _confirm(tasks: int, done: str) -> None:
    """Ask for confirmation. Exit if the answer is no or stdin is not a terminal."""
    question = f"{output.counted(tasks, 'task')} will be {done}"
    if not sys.stdin.isatty():
        output.abort(f"{question}: pass --yes to confirm, or --dry-run to only count them")
    if not typer.confirm(f"{question}. Continue?", err=True):
        output.notify("nothing was done")
        raise typer.Exit(output.EXIT_FAILED)


TaskAction: TypeAlias = Callable[[AsyncClient, UUID], Coroutine[Any, Any, str]]
Outcome: TypeAlias = tuple[UUID, str | RaftqError]


def change_each(
    texts: Sequence[str],
    act: TaskAction,
    address: str,
    timeout: str,
    as_json: bool,
    effect: Effect | None = None,
) -> None:
    """Apply an action to each task, and print its new state or the error.

    All ids are parsed first, so a malformed id changes no task. The exit status is that of the
    first error. With `effect`, the descendants that it applies to are counted first.
    """
    words = given_ids(texts)
    more: dict[str, int] = {}
    outages: dict[int, RaftqError] = {}

    async def count_affected(client: AsyncClient, effect: Effect, ids: list[UUID]) -> int:
        affected = 0
        for group in sorted(set(map(_group_of, ids))):
            with _noting_outage(outages, group):
                affected += await effect.affected(client, [x for x in ids if _group_of(x) == group])
        return affected

    async def body(client: AsyncClient) -> list[Outcome]:
        ids = [await read_id(client, text) for text in words]
        if effect and (affected := await count_affected(client, effect, ids)):
            more[effect.value] = affected
            if not as_json:
                output.notify(effect.text(affected))
        return [
            (id, await _try_action(client, id, text, act, outages))
            for id, text in zip(ids, words, strict=True)
        ]

    outcomes = connected(address, timeout, body)
    errors = [outcome for _, outcome in outcomes if isinstance(outcome, RaftqError)]
    if as_json:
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
        if "group" not in error.facts:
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
