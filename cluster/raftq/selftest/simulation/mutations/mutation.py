"""The definition of a mutation, which removes one safeguard from production code."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any, TypeAlias

from raftq.selftest.patching import Patch, original

Inside: TypeAlias = Any
"""A production object whose private attributes a mutation accesses on purpose."""
_Decorator: TypeAlias = Callable[[Callable[..., object]], Callable[[], list[Patch]]]


@dataclass(frozen=True, slots=True)
class Mutation:
    """A safeguard that can be disabled.

    Attributes:
        summary: The resulting bug.
        patches: Creates the patches when the mutation is applied.
        scenarios: The scenarios that reveal the bug, best first.
        nodes: The cluster size that reveals it best.
        not_shown_because: Why no simulation can reveal it. `--mutate all` then skips it.
        shown_by: The pytest id of the unit test that catches it instead.
        rule: The rule that must catch it, if it exists to prove a particular one.
    """

    summary: str
    patches: Callable[[], Iterable[Patch]]
    scenarios: tuple[str, ...]
    nodes: int = 3
    not_shown_because: str = ""
    shown_by: str = ""
    rule: str = ""


def returning(owner: object, name: str, result: object) -> list[Patch]:
    def constant(*_: object, **__: object) -> object:
        return result

    return [(owner, name, constant)]


def replaces(owner: object, name: str) -> _Decorator:
    """Turn a function into the `patches` of a mutation, which replace an attribute with it."""

    def decorate(replacement: Callable[..., object]) -> Callable[[], list[Patch]]:
        return lambda: [(owner, name, replacement)]

    return decorate


def around(owner: object, name: str) -> _Decorator:
    """Replace a function with a wrapper that receives it as its first argument."""

    def patches(wrapper: Callable[..., object]) -> list[Patch]:
        function = original(owner, name)

        @wraps(wrapper)
        def wrapped(*arguments: object, **named: object) -> object:
            return wrapper(function, *arguments, **named)

        return [(owner, name, wrapped)]

    return lambda wrapper: partial(patches, wrapper)
