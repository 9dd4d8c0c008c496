"""Print results and error messages, and exit with the status that belongs to an error."""

import json
import re
import sys
from collections.abc import Callable, Coroutine, Generator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias, TypeVar, cast

import typer

from raftq.cli.output import terminal, usage
from raftq.common.addresses import mask_url_tokens
from raftq.protocol.error_texts import for_people
from raftq.protocol.errors import OutcomeUnknown, RaftqError, UnavailableError

if TYPE_CHECKING:
    from msgspec import Struct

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
"""The exit status for each request error. Other errors are mapped by their base class."""
_UNAVAILABLE_ADVICE: Final = (
    "is the cluster running? `raftq dev` starts a local one; "
    "--address, RAFTQ_ADDRESSES or raftq.toml set its address"
)
_ADVICE: Final = {
    "queue_full": "process some tasks or try again later; `raftq queue show NAME` and `raftq quota "
    "show` list the quotas",
    "rate_limited": "try again later; `raftq queue show NAME` and `raftq quota show` list rates",
    "forbidden": "set an API token in RAFTQ_TOKEN, or in a file named by RAFTQ_TOKEN_FILE or "
    "raftq.toml; `raftq config show` shows which one is used",
    "disk_full": "free space on the leader's disk",
    "lease_lost": "lease it again, which may repeat work; `raftq task list` shows its state",
    "unknown_task": "check the id; finished tasks are evicted after a while",
    "forgotten_task": "raise the queue's result_ttl to keep outcomes longer",
    "unknown_schedule": "`raftq schedule list` shows all",
    "cancelled": "stop the attempt and release the lease with `raftq requeue`",
    "key_taken": "wait until that task has finished, or pass --on-conflict existing, which drops "
    "the new task, or replace, which cancels the old one",
}
_CONTROLS: Final = re.compile(r"[\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""The control and bidirectional characters that `json.dumps` does not escape."""
Advice: TypeAlias = Mapping[str, str]
"""Error code → advice. The key `outcome_unknown` covers every `OutcomeUnknown` error."""
NO_ADVICE: Final[Advice] = {}


def notify(text: str) -> None:
    """Print a message to stderr, wrapped to the width of the terminal.

    Lines indented by four spaces, such as commands to copy, are not wrapped.
    """
    width = terminal.width_of(sys.stderr)
    lines: list[str] = []
    for line in mask_url_tokens(text).split("\n"):
        lines += [line] if line.startswith("    ") else terminal.fold(line, width, "  ")
    if lines[0].startswith("raftq:"):
        lines[0] = terminal.paint("raftq:", "bad", sys.stderr) + lines[0].removeprefix("raftq:")
    print("\n".join(lines), file=sys.stderr)


def notify_unchanged(reason: str = "") -> None:
    """Report that a command has succeeded without an effect."""
    notify(f"nothing changed: {reason}" if reason else "nothing changed")


def abort(sentence: str, advice: str = "", code: int = EXIT_USAGE) -> NoReturn:
    """Print an error with optional advice below it, and exit with `code`."""
    notify(f"raftq: {sentence}" + (f"\n  {advice}" if advice else ""))
    raise typer.Exit(code)


def counted(count: int, noun: str) -> str:
    """Return a number with its noun: `1 task`, `1,200 tasks`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def exit_code(error: RaftqError) -> int:
    if isinstance(error, UnavailableError):
        return EXIT_UNAVAILABLE
    if isinstance(error, OutcomeUnknown):
        return EXIT_TIMEOUT
    return _CODES.get(error.code, EXIT_FAILED)


def fail(error: RaftqError, advice: Advice = NO_ADVICE) -> NoReturn:
    """Print an error and exit with its status. `advice` overrides the default advice."""
    code = exit_code(error)
    if code == EXIT_TIMEOUT:
        hint = advice.get("outcome_unknown") or (
            "it may have happened; check that before you retry, which can repeat its effect:\n"
            f"    {usage.command_line({})}"
        )
    else:
        usual = _UNAVAILABLE_ADVICE if code == EXIT_UNAVAILABLE else ""
        if usual and "group" in error.facts:
            usual = "`raftq doctor` shows which of that group's nodes are down"
            if error.facts["group"]:
                usual += "; lists take --group N to show one of the others"
        hint = advice.get(error.code) or _ADVICE.get(error.code, usual)
    abort(error_sentence(error), hint, code)


def error_sentence(error: RaftqError) -> str:
    """Return an error's message followed by its code."""
    message = for_people(error.code, error.message)
    return f"{usage.with_option_name(message)} [{error.code}]"


def print_json(value: object) -> None:
    text = json.dumps(value, ensure_ascii=False)
    print(_CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text), flush=True)


def print_result(
    fields: Mapping[str, object], shown: str | Mapping[str, object], as_json: bool
) -> None:
    """Print `fields` as JSON if --json was given, and otherwise the text or fields in `shown`."""
    if as_json:
        print_json(fields)
    elif isinstance(shown, str):
        print(shown)
    else:
        print_fields(shown)


def print_state(state: str, as_json: bool) -> None:
    print_result({"state": state}, state, as_json)


def json_of(value: "Struct") -> dict[str, Any]:
    """Return a reply as the command line prints it in JSON.

    This is the HTTP form (`raftq.protocol.wire.json_form`) with three differences that scripts rely
    on: unset settings are included, bytes that are not UTF-8 also appear as a string, and
    `…_base64`, `cause` and `last_task` come last.
    """
    from base64 import b64encode

    from raftq.protocol.wire.json_form import to_json

    form = to_json(value)
    fields = {name: _to_builtins(getattr(form, name)) for name in form.__struct_fields__}
    for name in [key for key in fields if f"{key}_base64" in fields]:
        data: bytes | None = getattr(value, name)
        fields[name] = None if data is None else data.decode(errors="replace")
        del fields[f"{name}_base64"]
        fields[f"{name}_base64"] = None if data is None else b64encode(data).decode()
    if "last_task" in fields:
        fields["last_task"] = fields.pop("last_task")
    only_if_set = {
        name: fields.pop(name, None)
        for name in ("cause", "replaced_by", "expires_unused_ms", "history_ms")
    }
    return _without_unset_reasons(fields) | {
        name: item for name, item in only_if_set.items() if item is not None
    }


def _without_unset_reasons(fields: dict[str, Any]) -> dict[str, Any]:
    """Omit the fields that explain a hidden value or a task's wait, where they are None."""
    optional = {key for key in fields if key.endswith("_hidden")}
    if "state" in fields:  # These are the fields of a task.
        optional.add("wait")
    return {key: value for key, value in fields.items() if value is not None or key not in optional}


def _to_builtins(value: Any) -> Any:
    """Convert a value to builtins with all its fields, omitting only unset task options."""
    from msgspec import Struct, to_builtins

    if isinstance(value, list):
        items = cast("list[object]", value)
        return [_to_builtins(item) for item in items]
    if not isinstance(value, Struct):
        return to_builtins(value)
    is_options = "depends_on" in value.__struct_fields__
    names = to_builtins(value) if is_options else value.__struct_fields__
    return _without_unset_reasons({name: _to_builtins(getattr(value, name)) for name in names})


def printable(data: bytes) -> str:
    """Decode and escape bytes as one line of at most 80 characters."""
    return terminal.cut(safe(data.decode(errors="backslashreplace")), 80)


def safe(text: str) -> str:
    """Escape control characters, so that the text is one line and cannot control a terminal."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def print_fields(fields: Mapping[str, object]) -> None:
    """Print one name and value per line, wrapping long values on a terminal."""
    indent = max(len(name) for name in fields) + len(terminal.GAP)
    width = terminal.width_of(sys.stdout)
    for name, value in fields.items():
        text, tone = terminal.text_and_tone(value)
        lines = terminal.fold(text, None if width is None else width - indent)
        shown = f"\n{' ' * indent}".join(terminal.paint(line, tone, sys.stdout) for line in lines)
        label = terminal.paint(name, "dim", sys.stdout) + " " * (indent - len(name))
        print((label + shown).rstrip())


@contextmanager
def exit_on_error() -> Generator[None]:
    """Print a `RaftqError` raised in the block, and exit with its status."""
    try:
        yield
    except RaftqError as error:
        fail(error)


def run(main: Callable[[], Coroutine[Any, Any, T]], advice: Advice = NO_ADVICE) -> T:
    """Run a command's coroutine. An error or interrupt is printed and exits."""
    import asyncio

    try:
        return asyncio.run(main())
    except RaftqError as error:
        fail(error, advice)
    except KeyboardInterrupt:
        hint = advice.get("outcome_unknown")
        notify("interrupted" + (f"\n  {hint}" if hint else ""))
        raise typer.Exit(EXIT_INTERRUPTED) from None
