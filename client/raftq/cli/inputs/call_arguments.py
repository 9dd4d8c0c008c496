"""Convert the arguments of `raftq call` into the arguments of a task function."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, TypeAlias, cast

import msgspec

from raftq.cli.output import usage
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.wire.envelope import UNREADABLE, call_payload, json_argument
from raftq.protocol.wire.json_numbers import parse_exact

if TYPE_CHECKING:
    from raftq.app.tasks.arguments import Arguments, Parameter


class Parsed(NamedTuple):
    """An argument from a JSON document. Unlike a word, it is never reinterpreted as a string."""

    value: object


Given: TypeAlias = str | Parsed


class GivenArguments(NamedTuple):
    args: Sequence[Given]
    kwargs: Mapping[str, Given]

    def with_line(self, value: object) -> "GivenArguments":
        """Add a line's arguments: an object has keyword arguments, and an array positional ones."""
        if isinstance(value, dict):
            named = {name: Parsed(item) for name, item in cast("dict[str, object]", value).items()}
            return GivenArguments(self.args, {**self.kwargs, **named})
        values = cast("list[object]", value) if isinstance(value, list) else [value]
        return GivenArguments([*self.args, *map(Parsed, values)], self.kwargs)

    def unvalidated_payload(self, name: str) -> bytes:
        named = {key: json_or_text(word) for key, word in self.kwargs.items()}
        return call_payload(name, [json_or_text(word) for word in self.args], named)


def split_words(words: Sequence[str]) -> GivenArguments:
    """Split into positional and `--name value` arguments. A name without a value is true."""
    args: list[str] = []
    kwargs: dict[str, str] = {}
    left = list(words)
    while left:
        word = left.pop(0)
        if not word.startswith("--"):
            args.append(word)
            continue
        option, has_value, value = word.partition("=")
        if not has_value:
            value = left.pop(0) if left and not left[0].startswith("--") else "true"
        name = option[2:].replace("-", "_")
        if name in kwargs:
            raise InvalidRequest(f"{option} is given twice; write a list as '[1, 2]'")
        kwargs[name] = value
    return GivenArguments(args, kwargs)


def json_or_text(word: Given) -> object:
    """Parse an argument as JSON, or return it as a string if it is not valid JSON."""
    if isinstance(word, Parsed):
        return word.value
    try:
        return parse_exact(word)
    except msgspec.DecodeError, UnicodeError:
        return word


def as_annotated(
    arguments: "Arguments", args: Sequence[Given], kwargs: Mapping[str, Given]
) -> tuple[tuple[object, ...], dict[str, object]]:
    """Convert arguments to the types in the function's annotations.

    Raises:
        InvalidRequest: They do not fit the signature, or an option belongs to both the command and
            the function.
    """
    from raftq.app.tasks.arguments import CallArguments  # Only a call with an App loads this.

    unset = set(list(arguments.names)[len(args) :]) - set(kwargs)
    typed = usage.ARGUMENTS.get()
    for word in () if "--" in typed else typed:
        option = word.partition("=")[0]
        if option.startswith("--") and option[2:].replace("-", "_") in unset:
            raise InvalidRequest(
                f"both `raftq call` and the task have {option}; write the command's options "
                "before a `--`, and the task's after it"
            )
    offset, *_ = arguments.offsets(CallArguments(args, kwargs))
    return (
        tuple(_value(arguments.parameter_at(at), word) for at, word in enumerate(args, offset)),
        {name: _value(arguments.parameter_named(name), word) for name, word in kwargs.items()},
    )


def _value(parameter: "Parameter", word: Given) -> object:
    value = json_or_text(word)
    try:
        return parameter.typed.from_json(value)
    except Exception as error:  # Any serializer error means that the value does not fit.
        problem = error
    if not isinstance(word, Parsed):
        with suppress(Exception):
            return parameter.typed.from_json(word)
    with suppress(*UNREADABLE):
        if json_argument(value)[1] is None:
            return value  # The App rejects it with a better message, or its serializer accepts it.
    # The App would round the number, and might then accept it.
    raise InvalidRequest(f"argument {parameter.name!r} is not {parameter.expected(problem)}")
