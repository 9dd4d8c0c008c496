"""Reads the closure and the code of a step's function, for its digest.

A lambda has no name, and a local function often has no arguments, so nothing else shows whether two
such steps do the same work. `inspect.getclosurevars` fails on a variable that has no value yet.
"""

from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType


def captured_values(function: FunctionType) -> Iterator[object]:
    """Yield the values of the outer variables that a function uses."""
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            yield cell.cell_contents


def names_and_strings(function: FunctionType) -> list[str]:
    """Return the global names, attribute names and string constants in a function's code."""
    code = function.__code__
    return [word for word in (*code.co_names, *code.co_consts) if isinstance(word, str)]
