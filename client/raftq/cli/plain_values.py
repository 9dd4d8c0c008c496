"""Convert the plain values of a command line without Typer's validators.

Recent versions of Typer validate every value with Pydantic, even a string or an absent option.
Importing Pydantic takes a third of a simple command's CPU time. Any value that is not handled here,
and so every invalid one, still goes to Typer's validator, which keeps its conversions and messages.
"""

from collections.abc import Sequence
from enum import Enum
from functools import cache
from types import SimpleNamespace
from typing import Any, Final, cast

import typer
from typer.core import TyperArgument, TyperOption

TYPER_VERSIONS: Final = ("0.29.",)
"""This module uses internals of these versions. Any other keeps its validators, which is slower."""
NOT_PLAIN: Final = object()
_DIGITS_MAX: Final = 18


@cache
def install() -> None:
    """Let all parameters convert plain values themselves, including Typer's own `--help`."""
    if typer.__version__.startswith(TYPER_VERSIONS):
        _replace_validator(TyperOption)
        _replace_validator(TyperArgument)


def _replace_validator(kind: Any) -> None:
    get_validator = kind.get_runtime_param

    def coerce(value: Any, param: Any, ctx: Any) -> Any:
        plain = plain_value(value, param)
        return get_validator(param).coerce(value, param, ctx) if plain is NOT_PLAIN else plain

    kind.get_runtime_param = staticmethod(lambda: SimpleNamespace(coerce=coerce))


def plain_value(value: Any, parameter: Any) -> Any:
    """Return what Typer's validator would return for a value, or `NOT_PLAIN`."""
    kind = parameter.type_descriptor.validation_annotation
    settings = parameter.type_descriptor.parameter_info
    if value is None:
        return () if parameter.multiple or parameter.nargs == -1 else None
    if settings.parser is not None:
        return NOT_PLAIN
    if kind is str and isinstance(value, str):
        return value
    if kind == list[str] and isinstance(value, list | tuple):
        return list(cast(Sequence[str], value))
    if kind is int and (digits := str(value)).isascii() and digits.isdecimal():
        return _number(digits, settings.min, settings.max)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return next((member for member in kind if value in (member, member.value)), NOT_PLAIN)
    return NOT_PLAIN


def _number(digits: str, lowest: int | None, highest: int | None) -> object:
    if len(digits) > _DIGITS_MAX:
        return NOT_PLAIN
    number = int(digits)
    is_in_range = (lowest is None or number >= lowest) and (highest is None or number <= highest)
    return number if is_in_range else NOT_PLAIN
