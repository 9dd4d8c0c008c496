"""Runs one cell of the table of values by channel, and compares without the product's own check."""

import logging
import warnings
from collections import deque
from collections.abc import Mapping
from contextlib import contextmanager
from dataclasses import dataclass, is_dataclass
from enum import StrEnum
from logging.handlers import BufferingHandler
from typing import NamedTuple

import msgspec
from pydantic import BaseModel, SecretStr
from tests.support.values.channels import CHANNELS, NOTHING, Program
from tests.support.values.kinds import Money

from raftq import App, RaftqError
from raftq.app.serialization import value_channels


class Outcome(StrEnum):
    INTACT = "."
    REJECTED = "R"
    """The sender or the receiver gets an error."""
    WARNED = "W"
    LOGGED = "L"
    """This is enough unless a field holds a substitute."""
    EXCEPTION = "x"
    SILENT = "S"
    FALSE_ALARM = "!"


class Shape(NamedTuple):
    """Everything that a program can observe about a value, in a form that `==` compares."""

    type: type
    content: object
    fields_set: object = None


def _fields(value):
    """Return the fields of a record, or None for any other value."""
    if isinstance(value, BaseModel):
        fields = {name: vars(value).get(name, NOTHING) for name in type(value).model_fields}
        for others in ("__pydantic_extra__", "__pydantic_private__"):
            fields |= getattr(value, others, None) or {}
        return fields
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    return vars(value) if is_dataclass(value) or isinstance(value, Money) else None


def shape(value):
    if (fields := _fields(value)) is not None:
        content = {name: shape(field) for name, field in fields.items()}
        return Shape(type(value), content, getattr(value, "model_fields_set", None))
    if isinstance(value, Mapping):
        content = [(shape(key), shape(item)) for key, item in value.items()]
    elif isinstance(value, list | tuple | deque):
        content = [shape(item) for item in value]
    elif isinstance(value, set | frozenset):
        content = {shape(item) for item in value}
    elif isinstance(value, SecretStr):
        content = value.get_secret_value()
    else:
        content = str(value)  # Unlike `==`, this covers NaN, trailing zeros and UTC offsets.
    return Shape(type(value), content)


def _find(value, name):
    """Yield the shape of each field with a name, and whether it is in a record or a plain dict."""
    fields = _fields(value)
    parts = value if fields is None else fields
    if isinstance(parts, dict):
        if name in parts:
            yield shape(parts[name]), fields is not None
        parts = list(parts.values())
    if isinstance(parts, list):
        for part in parts:
            yield from _find(part, name)


def _is_lost(name, sent, received):
    """Return whether a field is missing, has other data, or has a wrong type for its class."""
    ((before, _),) = _find(sent, name)
    return not any(
        after == before if is_typed else after.content == before.content
        for after, is_typed in _find(received, name)
    )


@dataclass
class Cell:
    received: object
    error: Exception | None
    warnings: list[str]
    logs: list[str]
    has_run_later_work: bool
    is_intact: bool
    is_lossy: bool
    has_substitute: bool
    """Whether the receiver can read the lost field, and gets something else."""

    @property
    def outcome(self):
        if self.error is not None:
            return Outcome.REJECTED
        if self.is_intact:
            return Outcome.FALSE_ALARM if self.warnings or self.logs else Outcome.INTACT
        if self.warnings:
            return Outcome.WARNED
        return Outcome.LOGGED if self.logs and not self.has_substitute else Outcome.SILENT


@contextmanager
def reports():
    """Yield two lists, which receive the Python warnings and the log lines when the block ends."""
    value_channels._logged_changes.clear()  # A process logs each change only once.
    logger, handler = logging.getLogger("raftq.app"), BufferingHandler(10_000)
    handler.setLevel(logging.WARNING)
    logger.addHandler(handler)
    propagates, logger.propagate = logger.propagate, False
    warned, logged = [], []
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            yield warned, logged
    finally:
        logger.removeHandler(handler)
        logger.propagate = propagates
    warned += [str(x.message) for x in caught if x.category.__module__.startswith("raftq")]
    logged += [f"{x.getMessage()}: {getattr(x, 'reason', '')}" for x in handler.buffer]


def run_cell(kind, channel, **app_options):
    """Send a value through a channel, which is a name or a function of a `Program`."""
    carry = channel if callable(channel) else CHANNELS[channel].carry
    app = App(serializer=kind.serializer, **app_options)
    sent, received, error = (kind.expected or kind.make)(), NOTHING, None
    with reports() as (warned, logged), app.testing() as testing:
        program = Program(app, testing, kind)
        try:
            received = carry(program)
            assert received is not NOTHING, f"the receiver of {channel} did not run"
            is_intact = shape(received) == shape(sent)
        except RaftqError as raised:
            error, is_intact = raised, False
    is_lossy = bool(kind.field) and error is None and _is_lost(kind.field, sent, received)
    has_substitute = is_lossy and any(_find(received, kind.field))
    return Cell(
        received, error, warned, logged, bool(program.received), is_intact, is_lossy, has_substitute
    )
