"""What the command line prints, and with which code it ends."""

import json
import sys
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias, TypeVar, cast

import typer

from raftq.cli import terminal, usage

if TYPE_CHECKING:
    from msgspec import Struct

    from raftq.protocol.errors import RaftqError

T = TypeVar("T")

EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_NOT_FOUND: Final = 3
EXIT_UNAVAILABLE: Final = 4
EXIT_NOT_ALLOWED: Final = 5
EXIT_CONFLICT: Final = 6
EXIT_TIMEOUT: Final = 124
EXIT_INTERRUPTED: Final = 130
_CODES: Final = {
    "unknown_task": EXIT_NOT_FOUND,
    "forgotten_task": EXIT_NOT_FOUND,
    "unknown_schedule": EXIT_NOT_FOUND,
    "events_lost": EXIT_NOT_FOUND,
    "lease_lost": EXIT_CONFLICT,
    "cancelled": EXIT_CONFLICT,
    "conflict": EXIT_CONFLICT,
    "key_taken": EXIT_CONFLICT,
    "forbidden": EXIT_NOT_ALLOWED,
    "invalid_request": EXIT_USAGE,
    "payload_too_large": EXIT_USAGE,
}
"""Exit codes of request errors; those of the other groups go by the group."""
_UNAVAILABLE_ADVICE: Final = (
    "is the cluster running? `raftq dev` starts a local one; "
    "--address, RAFTQ_ADDRESSES or raftq.toml say where it is"
)
_ADVICE: Final = {
    "queue_full": "lease and finish tasks, or try again later; `raftq queue show NAME` and "
    "`raftq quota show` tell the quotas",
    "rate_limited": "try again later; `raftq queue show NAME` and `raftq quota show` tell the "
    "rates",
    "forbidden": "RAFTQ_TOKEN, or a file that RAFTQ_TOKEN_FILE or raftq.toml names, says who you "
    "are; `raftq config show` tells what counts",
    "disk_full": "free space on the leader's disk",
    "lease_lost": "lease it again; `raftq task list` shows what became of the task",
    "unknown_task": "check the id; finished tasks are forgotten after a while",
    "forgotten_task": "a longer result_ttl of its queue keeps outcomes longer",
    "unknown_schedule": "`raftq schedule list` shows all",
    "cancelled": "stop the run, and give the lease back with `raftq requeue`",
    "key_taken": "wait until that task is over, or say --on-conflict existing or replace",
}
Advice: TypeAlias = Mapping[str, str]
"""Code of an error → what to do; `outcome_unknown` stands for all that leave a doubt."""
NO_ADVICE: Final[Advice] = {}


def say(text: str) -> None:
    """Print words for a person, to stderr; on a terminal they are folded to its width.

    Lines that begin with four spaces, as commands to copy and code do, stay whole.
    """
    width = terminal.width_of(sys.stderr)
    lines: list[str] = []
    for line in text.split("\n"):
        lines += [line] if line.startswith("    ") else terminal.fold(line, width, "  ")
    if lines[0].startswith("raftq:"):
        lines[0] = terminal.paint("raftq:", "bad", sys.stderr) + lines[0].removeprefix("raftq:")
    print("\n".join(lines), file=sys.stderr)


def refuse(sentence: str, advice: str = "", code: int = EXIT_USAGE) -> NoReturn:
    """Say what is wrong and, below it, what to do; end the command with a code."""
    say(f"raftq: {sentence}" + (f"\n  {advice}" if advice else ""))
    raise typer.Exit(code)


def counted(count: int, noun: str) -> str:
    """Return a number with its noun: `1 task`, `1,200 tasks`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def exit_code(error: "RaftqError") -> int:
    """Return the exit code for an error."""
    from raftq.protocol.errors import OutcomeUnknown, UnavailableError

    if isinstance(error, UnavailableError):
        return EXIT_UNAVAILABLE
    if isinstance(error, OutcomeUnknown):
        return EXIT_TIMEOUT
    return _CODES.get(error.code, EXIT_FAILED)


def fail(error: "RaftqError", advice: Advice = NO_ADVICE) -> NoReturn:
    """Say what went wrong and what to do, and end with the code for it.

    Args:
        error: What went wrong.
        advice: What to do about some errors of this command, before what is usual.
    """
    code = exit_code(error)
    if code == EXIT_TIMEOUT:
        words = advice.get("outcome_unknown") or (
            f"it may have happened; look whether it did, or repeat it:\n    {usage.command_line()}"
        )
    else:
        usual = _UNAVAILABLE_ADVICE if code == EXIT_UNAVAILABLE else ""
        words = advice.get(error.code) or _ADVICE.get(error.code, usual)
    refuse(error_sentence(error), words, code)


def error_sentence(error: "RaftqError") -> str:
    """Return what went wrong, and behind it the code by which the reference lists it."""
    # A node gives this advice to programs, which have the ids of their calls.
    message = error.message.replace("; repeat with the same ids", "")
    return f"{usage.with_option_name(message)} [{error.code}]"


def print_json(value: object) -> None:
    """Print a value as one line of JSON."""
    print(json.dumps(value, ensure_ascii=False), flush=True)


def json_of(value: "Struct") -> dict[str, Any]:
    """Return the JSON form of a reply as the command line prints it.

    It is that of HTTP, `raftq.protocol.json_form`, but for what programs of a shell rely on:
    settings show what nobody set as well; bytes that are no UTF-8 have a text, too; and `…_base64`,
    `cause` and `last_task` stand behind the other fields.
    """
    from base64 import b64encode

    from raftq.protocol.json_form import to_json

    form = to_json(value)
    fields = {name: _whole(getattr(form, name)) for name in form.__struct_fields__}
    for name in [each for each in fields if f"{each}_base64" in fields]:
        data: bytes | None = getattr(value, name)
        fields[name] = None if data is None else data.decode(errors="replace")
        del fields[f"{name}_base64"]
        fields[f"{name}_base64"] = None if data is None else b64encode(data).decode()
    if "last_task" in fields:
        fields["last_task"] = fields.pop("last_task")
    only_if_set = {name: fields.pop(name, None) for name in ("cause", "expires_unused_ms")}
    return fields | {name: each for name, each in only_if_set.items() if each is not None}


def _whole(value: Any) -> Any:
    """Return a value of a JSON form with all its fields, but of a task's options those it has."""
    from msgspec import Struct, to_builtins

    if isinstance(value, list):
        items = cast("list[object]", value)
        return [_whole(each) for each in items]
    if not isinstance(value, Struct):
        return to_builtins(value)
    given = to_builtins(value)
    is_options = "depends_on" in value.__struct_fields__
    names = given if is_options else value.__struct_fields__
    return {name: _whole(getattr(value, name)) for name in names}


def print_table(
    columns: Sequence[str],
    rows: Sequence[Sequence[object]],
    *,
    drop: Sequence[str] = (),
    shorten: Sequence[str] = (),
    cut_last: bool = False,
) -> None:
    """Print rows under their columns' names, numbers to the right; a pipe gets all of them whole.

    Args:
        columns: Their names.
        rows: A value for each column; `terminal.Toned` gives one a colour.
        drop: Columns that a narrow terminal does without, in this order, and any if they are empty.
        shorten: Columns of names, which may be cut.
        cut_last: The last column is free text: it is cut to what fits, and stands below its row
            where that would be too little.
    """
    lines = terminal.table_lines(
        columns, rows, sys.stdout, drop=drop, shorten=shorten, cut_last=cut_last
    )
    print("\n".join(lines))


def printable(data: bytes) -> str:
    """Return bytes as one line of text that cannot trouble a terminal, cut to 80 characters."""
    return terminal.cut(safe(data.decode(errors="backslashreplace")), 80)


def safe(text: str) -> str:
    """Return text as one line that cannot trouble a terminal: control characters are escaped."""
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def print_facts(facts: Mapping[str, object]) -> None:
    """Print names and values, one pair a line; on a terminal long values are folded."""
    indent = max(len(name) for name in facts) + len(terminal.GAP)
    width = terminal.width_of(sys.stdout)
    for name, value in facts.items():
        text, tone = terminal.text_and_tone(value)
        lines = terminal.fold(text, None if width is None else width - indent)
        shown = f"\n{' ' * indent}".join(terminal.paint(each, tone, sys.stdout) for each in lines)
        label = terminal.paint(name, "dim", sys.stdout) + " " * (indent - len(name))
        print((label + shown).rstrip())


@contextmanager
def errors_in_words() -> Generator[None]:
    """Turn an error of a block into words and an exit code."""
    from raftq.protocol.errors import RaftqError

    try:
        yield
    except RaftqError as error:
        fail(error)


def run(main: Callable[[], Coroutine[Any, Any, T]], advice: Advice = NO_ADVICE) -> T:
    """Run a command's coroutine; errors become words and an exit code. See `fail`."""
    import asyncio

    from raftq.protocol.errors import RaftqError

    try:
        return asyncio.run(main())
    except RaftqError as error:
        fail(error, advice)
    except KeyboardInterrupt:
        doubt = advice.get("outcome_unknown")
        say("interrupted" + (f"\n  {doubt}" if doubt else ""))
        raise typer.Exit(EXIT_INTERRUPTED) from None
