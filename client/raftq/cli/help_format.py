"""Adjust `--help`: one name for each option, and placeholders such as `N` for Python types."""

import re
from collections.abc import Sequence
from typing import Any, Final

from raftq.cli.typer_compat import type_name

_PLACEHOLDERS: Final = {"str": "TEXT", "int": "N", "float": "NUMBER"}
_DURATION_OPTIONS: Final = frozenset(
    {"delay", "drain", "every", "expires", "jitter", "lease", "timeout", "unread", "wait"}
)


def install(command: Any) -> None:
    """Adjust the help of a command and its subcommands.

    Typer has no setting for this, so the parameters are changed just before the help is printed.
    They have been parsed by then, and the command exits afterwards.
    """
    format_help = command.format_help

    def format_plain_help(context: Any, formatter: Any) -> None:
        for parameter in command.get_params(context):
            _simplify(parameter, context)
        # Typer keeps a docstring's line breaks, which leaves ragged lines in a narrow terminal.
        command.help = re.sub(r"(?<!\n)\n(?!\n)", " ", command.help or "")
        format_help(context, formatter)

    command.format_help = format_plain_help
    for subcommand in getattr(command, "commands", {}).values():
        install(subcommand)


def _simplify(parameter: Any, context: Any) -> None:
    if parameter.default is None and parameter.show_default is True:
        parameter.show_default = False  # Older versions of Typer print "[default: None]".
    if parameter.param_type_name == "argument":
        parameter.metavar = parameter.metavar or parameter.name.upper()
        parameter.display_type_rich = _no_type
        return
    parameter.metavar = parameter.metavar or _placeholder(parameter, context)
    parameter.opts = shown_names(parameter.opts)


def shown_names(names: Sequence[str]) -> list[str]:
    """Return the first long and the first short name of an option. The others are aliases."""
    long = [name for name in names if name.startswith("--")]
    short = [name for name in names if name not in long]
    return [*long[:1], *short[:1]]


def _placeholder(option: Any, context: Any) -> str:
    if option.is_flag:
        return ""
    name = re.sub(r"^<(list\[)?|( range)?\]?>$", "", type_name(option, context))
    if name == "str" and option.name in _DURATION_OPTIONS:
        return "DURATION"
    return name if "|" in name else _PLACEHOLDERS.get(name, name.upper())


def _no_type(ctx: object) -> None:
    return None
