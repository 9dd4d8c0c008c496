"""What differs between the supported versions of Typer.

Older versions are built on Click and raise its exceptions. Newer ones include their own copy.
"""

from typing import TYPE_CHECKING, Any

import typer

if TYPE_CHECKING:
    CommandLineError = typer.TyperException
else:
    # This is ClickException or TyperException. Every version exports `BadParameter`.
    CommandLineError = typer.BadParameter.__mro__[typer.BadParameter.__mro__.index(Exception) - 1]


def type_name(option: Any, context: Any) -> str:
    """Return the type of an option's value, such as `str`, `<int range>` or `one|other`."""
    if hasattr(option, "display_type"):
        return str(option.display_type(context))
    if hasattr(option.type, "choices"):
        return "|".join(option.type.choices)
    name: str = option.type.name.removesuffix(" range")
    return {"text": "str", "integer": "int"}.get(name, name)
