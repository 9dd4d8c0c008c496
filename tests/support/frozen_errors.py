"""Exceptions that reject assignments, one for each way in which programs declare them."""

from dataclasses import dataclass

import attrs
import pydantic

from raftq import DoNotRetry


@dataclass(frozen=True)
class Frozen(Exception):
    codes: list[int]


@dataclass(frozen=True, slots=True)
class Slotted(Exception):
    codes: list[int]


@dataclass(frozen=True)
class FrozenRuntime(RuntimeError):  # contextlib has a branch of its own for this base.
    codes: list[int]


@attrs.frozen
class Attrs(Exception):
    codes: list[int]


@pydantic.dataclasses.dataclass(frozen=True)
class Validated(Exception):
    codes: list[int]


class Immutable(Exception):
    def __init__(self, codes):
        vars(self)["codes"] = codes

    def __setattr__(self, name, value):
        raise TypeError("this object is immutable")


@dataclass(frozen=True)
class FrozenFinal(DoNotRetry):
    codes: list[int]


KINDS = (Frozen, Slotted, FrozenRuntime, Attrs, Validated, Immutable)
