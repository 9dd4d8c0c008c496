"""Alternative spellings of options, and the messages for an invalid command line."""

import difflib
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from itertools import chain
from typing import Any, Final

from raftq.cli.output.typer_internals import CommandLineError

ARGUMENTS: Final[ContextVar[Sequence[str]]] = ContextVar("arguments", default=())
"""The arguments of the running command."""
_SPELLINGS: Final = {
    "tz": "timezone",
    "catch-up": "missed",
    "not-before": "at",
    "attempts-max": "max-attempts",
    "crashes-max": "max-crashes",
    "tasks-max": "max-tasks",
    "payload-bytes-max": "max-payload-bytes",
    "child-tasks-max": "max-child-tasks",
    "child-memory-max": "max-child-memory",
}
_ELSEWHERE: Final = {
    "broker": "address",
    "url": "address",
    "host": "address",
    "status": "state",
    "force": "yes",
}
"""Option names from other tools. `translate_option_name` translates the keywords of other
libraries."""
_PHRASES: Final = (
    (r"^Invalid value for '([^']+)'(?: / '[^']+')*: (?:Input|Value) should be", r"\1 must be"),
    (r"^Invalid value for '([^']+)'(?: / '[^']+')*:", r"\1:"),
    ("Value error, ", ""),
    ("less than or equal to", "at most"),
    ("greater than or equal to", "at least"),
    ("a valid integer.*", "a whole number"),
    ("a valid number.*", "a number"),
    (r"argument\(s\)", "arguments"),
    (r"\.$", ""),
)
"""Rewrites of Typer's messages into plainer ones."""


def spelling(word: str) -> str:
    """Return the documented spelling of a command, an option or a choice."""
    if len(word) == 1:
        return word  # -a and -A are different options.
    word = word.lower().replace("_", "-")
    return _SPELLINGS.get(word, word)


def command_line(values: Mapping[str, str]) -> str:
    """Return the running command as shell input, with these options set to new values."""
    typed = list(ARGUMENTS.get())
    end = typed.index("--") if "--" in typed else len(typed)
    kept: list[str] = []
    words = iter(typed[:end])
    for word in words:
        if word.partition("=")[0] not in values:
            kept.append(word)
        elif "=" not in word:
            next(words, None)
    return shlex.join(["raftq", *kept, *chain(*values.items()), *typed[end:]])


def suggestion(command: str, options: Mapping[str, str | None], address: str) -> str:
    """Return another command for the same cluster as an indented line of shell input.

    Options without a value are omitted.
    """
    needs_address = address and address != os.environ.get("RAFTQ_ADDRESSES")
    options = {**options, "--address": address if needs_address else None}
    words = [f"{name} {_quoted(value)}" for name, value in options.items() if value is not None]
    return " ".join([f"    raftq {command}", *words])


def _quoted(word: str) -> str:
    """Quote a word for the shell, without printing a character that could control a terminal."""
    if word.isprintable():
        return shlex.quote(word)
    escaped = (
        char if char.isprintable() and char not in "'\\" else _escaped(char) for char in word
    )
    return f"$'{''.join(escaped)}'"  # The shell expands backslash escapes inside $'…'.


def _escaped(char: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in char.encode(errors="surrogatepass"))


def with_option_name(sentence: str) -> str:
    """If a message starts with a Python keyword argument, replace that with the option as typed."""
    match = re.match(r"[a-z_]+(?=: | is | must )", sentence)
    for word in ARGUMENTS.get():
        option = word.partition("=")[0]
        if match and option.startswith("--") and spelling(option[2:]) == spelling(match[0]):
            return option + sentence[match.end() :]
    return sentence


def explain(error: CommandLineError) -> tuple[str, str]:
    """Return the message and the advice for a usage error."""
    context: Any = getattr(error, "ctx", None)
    command = "raftq" if context is None else context.command_path
    advice = f"see `{command} --help`"
    option: str = getattr(error, "option_name", "")
    if context is not None and option and hasattr(error, "possibilities"):
        shown = [param for param in context.command.params if not getattr(param, "hidden", False)]
        known = [name for param in shown for name in param.opts]
        return f"there is no option {option}{option_hint(option, known)}", advice
    sentence = " ".join(error.format_message().split())
    for pattern, phrase in _PHRASES:
        sentence = re.sub(pattern, phrase, sentence)
    # Depending on their versions, Typer and Click may both suggest a command, or neither does.
    unknown = re.fullmatch(r"No such command '(.*?)'(\. \(?Did you mean .*)?", sentence)
    commands = getattr(getattr(context, "command", None), "commands", ())
    if unknown and (near := difflib.get_close_matches(unknown[1], commands)):
        sentence = f"No such command '{unknown[1]}'. Did you mean {', '.join(map(repr, near))}?"
    if sentence.partition(" ")[0].istitle():
        sentence = sentence[0].lower() + sentence[1:]
    return sentence, advice


def option_hint(option: str, known: Sequence[str]) -> str:
    """Return a hint for an option that is mistyped or belongs to another tool, or ""."""
    from raftq.protocol.vocabulary import translate_option_name

    word = option.lstrip("-")
    ours = "--" + spelling(_ELSEWHERE.get(word) or translate_option_name(word.replace("-", "_")))
    if ours in known:
        counts = ", which counts the first attempt, too" if ours == "--max-attempts" else ""
        return f"; here it is {ours}{counts}"
    near = difflib.get_close_matches(option, known, 1, cutoff=0.7)
    return f" (did you mean {near[0]}?)" if near else ""
