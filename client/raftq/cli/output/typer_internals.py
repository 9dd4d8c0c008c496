"""Adapter for the help of Typer.

The help shows one name for each option, and placeholders such as `N` for Python types. Typer has no
setting for this, so these subclasses rely on undocumented attributes of its parameters.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup

CommandLineError = typer.TyperException
_PLACEHOLDERS: Final = {"str": "TEXT", "int": "N", "float": "NUMBER"}
_DURATION_OPTIONS: Final = frozenset(
    {"delay", "drain", "every", "expires", "jitter", "lease", "timeout", "unread", "wait"}
)


class PlainCommand(TyperCommand):
    def format_help(self, ctx: Any, formatter: Any) -> None:
        _prepare_help(self, ctx)
        super().format_help(ctx, formatter)


class PlainGroup(TyperGroup):
    def format_help(self, ctx: Any, formatter: Any) -> None:
        _prepare_help(self, ctx)
        super().format_help(ctx, formatter)


class _UntypedArgument(TyperArgument):
    """A copy of an argument, for which the help shows no type."""

    def __init__(self, argument: Any) -> None:
        vars(self).update(argument.__dict__)
        self.metavar = argument.metavar or argument.name.upper()

    def display_type_rich(self, ctx: object) -> None:
        return None


def _prepare_help(command: Any, context: Any) -> None:
    """Change the parameters for display. They have been parsed, and the command exits next."""
    for index, parameter in enumerate(command.get_params(context)):
        if parameter.param_type_name == "argument":
            command.params[index] = _UntypedArgument(parameter)
        else:
            parameter.metavar = parameter.metavar or _placeholder(parameter, context)
            parameter.opts = shown_names(parameter.opts)
    # Typer keeps a docstring's line breaks, which leaves ragged lines in a narrow terminal.
    command.help = re.sub(r"(?<!\n)\n(?!\n)", " ", command.help or "")


def takes_words(command: Any, context: Any, words: Sequence[str]) -> bool:
    """Return whether a command has a parameter for each word, without running it."""
    try:
        _, left, _ = command.make_parser(typer.Context(command, context)).parse_args([*words])
    except CommandLineError:
        return False
    return not left


def shown_names(names: Sequence[str]) -> list[str]:
    """Return the first long and the first short name of an option. The others are aliases."""
    long = [name for name in names if name.startswith("--")]
    short = [name for name in names if name not in long]
    return [*long[:1], *short[:1]]


def _placeholder(option: Any, context: Any) -> str:
    if option.is_flag:
        return ""
    name = re.sub(r"^<(list\[)?|( range)?\]?>$", "", str(option.display_type(context)))
    if name == "str" and option.name in _DURATION_OPTIONS:
        return "DURATION"
    return name if "|" in name else _PLACEHOLDERS.get(name, name.upper())
