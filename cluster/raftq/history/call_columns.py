"""Stores the calls of many tasks by argument, so that most are formatted only when they are read.

Formatting a long string, and especially bytes, costs more than all the rest of recording a task.
Arguments of these types are therefore kept as they are if they are short and not secret. Nothing
else of a payload is kept, such as its headers.
"""

import re
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from msgspec import Struct

from raftq.presentation.summaries import CallSummary
from raftq.protocol import limits
from raftq.protocol.search.query import Term, fold, number_pattern
from raftq.protocol.wire.envelope import (
    ARGUMENT_CHARACTERS_MAX,
    MSGPACK,
    UNREADABLE,
    VERSION,
    extension_value,
    truncate,
)

T = TypeVar("T")
_WORD: Final = re.compile(r"[\w@./-]+")
_ASCII_WORD: Final = re.compile(_WORD.pattern, re.ASCII)
_END_OF_ESCAPE: Final = re.compile(r"^(?:[nrt]|x?[0-9a-f]{0,2})")
_BEYOND_LATIN_1: Final = re.compile(r"[^\x00-\xff\u03bc]")
"""Bytes are searched as Latin-1, whose micro sign folds to a Greek letter."""
_shared_fields: Final = attrgetter("version", "name", "extras")


def compact(values: Sequence[T]) -> list[T]:
    """Return a column, which has only one value if all are equal. `value_at` reads it."""
    is_constant = values[0] == values[-1] and values.count(values[0]) == len(values)
    return [values[0]] if is_constant else [*values]


def value_at(column: Sequence[T], position: int) -> T:
    return column[position if len(column) > 1 else 0]


class Needle(NamedTuple):
    """The part of a search term that a call must contain in one piece in order to match."""

    shown: str
    """The part to find in formatted text."""
    raw: str | None
    """The part to find in unformatted values, or None if they cannot match."""
    number: re.Pattern[str] | None
    """Finds a whole number, whose digits alone would occur in too many calls."""

    @classmethod
    def of(cls, term: Term) -> Needle:
        shown = max(_WORD.findall(term.value), key=len, default="")
        if _BEYOND_LATIN_1.search(shown):
            return cls(shown, None, None)
        raw = max(_ASCII_WORD.findall(shown), key=len, default="")
        # These terms can match a part of an escape, in the displayed call or where it is truncated.
        if term.is_syntax or "…" in term.value or (len(raw) <= 2 and not raw.isdigit()):
            raw = _END_OF_ESCAPE.sub("", raw)
        return cls(shown, raw, number_pattern(term))

    def is_in_shown(self, text: str) -> bool:
        """Return whether `repr` output may contain `shown`, a search word. False hits are fine."""
        folded = fold(text)
        if "\\" not in text:
            return self.shown in folded and self._has_number(folded)
        # `_has_number` keeps 42 from matching 1420, but would also miss it in '\x0042', so skip it.
        # Bytes show "café" as b'caf\xe9', so the word's ASCII part, `raw`, is a match too.
        is_escaped = not self.shown.isascii() and self.raw is not None and self.raw in folded
        return is_escaped or self.shown in folded

    def is_in_string(self, value: str) -> bool:
        folded = value.lower()
        return self.raw is not None and self.raw in folded and self._has_number(folded)

    def is_in_bytes(self, value: bytes) -> bool:
        folded = value.lower().decode("latin-1")
        return self.raw is not None and self.raw in folded and self._has_number(folded)

    def _has_number(self, folded: str) -> bool:
        return self.number is None or self.number.search(folded) is not None


def _positions(
    values: list[T], join: Callable[[list[T]], T], matches: Callable[[T], bool]
) -> list[int]:
    """Return the positions of matching values. Usually none does, so test them joined first."""
    if not matches(join(values)):
        return []
    return [at for at, value in enumerate(values) if matches(value)]


class _Formatted(Struct, array_like=True, tag=1, gc=False):
    values: list[str]

    def text(self, position: int) -> str:
        return value_at(self.values, position)

    def find(self, needle: Needle) -> list[int]:
        return _positions(self.values, " ".join, needle.is_in_shown)


class _Strings(Struct, array_like=True, tag=2, gc=False):
    """ASCII strings."""

    values: list[str]

    def text(self, position: int) -> str:
        return _shown(value_at(self.values, position))

    def find(self, needle: Needle) -> list[int]:
        return _positions(self.values, " ".join, needle.is_in_string)


class _Bytes(Struct, array_like=True, tag=3, gc=False):
    values: list[bytes]

    def text(self, position: int) -> str:
        return _shown(value_at(self.values, position))

    def find(self, needle: Needle) -> list[int]:
        return _positions(self.values, b" ".join, needle.is_in_bytes)


def _shown(value: object) -> str:
    return truncate(repr(value), ARGUMENT_CHARACTERS_MAX)


class CallColumns(Struct, array_like=True, gc=False):
    parts: list[_Formatted | _Strings | _Bytes]
    """The text of a call is the concatenation of its value in each of these columns."""
    names: list[str]
    """The column of `Extras.names`."""

    def text(self, position: int) -> str:
        return "".join([part.text(position) for part in self.parts])

    def find(self, needle: Needle, count: int, keys: Sequence[str] = ()) -> set[int]:
        """Return which of `count` calls contain a needle, or have it in the column `keys`."""
        positions: set[int] = set()
        for part in (_Formatted([*keys]), _Formatted(self.names), *self.parts):
            if found := part.find(needle):
                if len(part.values) == 1:
                    return {*range(count)}
                positions.update(found)
        return positions


def from_summaries(summaries: Sequence[CallSummary]) -> CallColumns:
    texts, _, names = zip(*summaries, strict=True)
    return CallColumns([_Formatted(compact(texts))], compact(names))


class _Extras(Struct, frozen=True, gc=False):
    serializer: str = MSGPACK
    takes: int | None = None
    secret: tuple[int | str, ...] = ()
    names: str = ""


class _Call(Struct, array_like=True, frozen=True, gc=False):
    version: int
    name: str
    args: list[Any]
    kwargs: dict[str, Any]
    extras: _Extras = _Extras()

    def is_plain(self) -> bool:
        """Return whether all arguments are shown, and nothing else is."""
        extras = self.extras
        is_shown = extras.serializer == MSGPACK and extras.takes is None and not extras.secret
        return is_shown and self.version == VERSION and extras.names.isprintable()


_decode_call: Final = msgspec.msgpack.Decoder(_Call, ext_hook=extension_value).decode


def from_payloads(payloads: Sequence[Any]) -> CallColumns | None:
    """Return columns with the texts of `summary_of`, or None unless the calls are simple.

    Simple calls have the same parameters and no secrets.
    """
    try:
        return _columns_of([*map(_decode_call, payloads)])
    except UNREADABLE:
        return None


def _columns_of(calls: list[_Call]) -> CallColumns | None:
    """Split calls into columns: `f(1)` and `f(2)` give ["f("], ["1", "2"] and [")"].

    Return None if the calls differ in shape, or may need masking, escaping or truncation.
    """
    template = calls[0]
    is_alike = [*map(_shared_fields, calls)].count(_shared_fields(template)) == len(calls)
    arguments = _arguments_of(calls) if is_alike and template.is_plain() else None
    if arguments is None:
        return None
    labels = [""] * len(template.args) + [f"{keyword}=" for keyword in template.kwargs]
    shared_text = "".join([template.name, template.extras.names, *labels])
    if len(shared_text) > ARGUMENT_CHARACTERS_MAX or not shared_text.isprintable():
        return None
    parts: list[_Formatted | _Strings | _Bytes] = []
    separator, characters = f"{template.name}(", len(shared_text) + len("()")
    for label, values in zip(labels, arguments, strict=True):
        column, column_characters = _argument_column(values)
        characters += len(", ") + column_characters
        if characters > limits.CALL_SUMMARY_CHARACTERS_MAX:
            return None
        parts += [_Formatted([separator + label]), column]
        separator = ", "
    parts.append(_Formatted([")" if parts else f"{separator})"]))
    return CallColumns(parts, [template.extras.names])


def _arguments_of(calls: list[_Call]) -> list[tuple[Any, ...]] | None:
    """Return the values of each parameter, or None if the calls have different parameters."""
    positional, named = [call.args for call in calls], [call.kwargs for call in calls]
    if len({*map(len, positional)}) > 1:
        return None
    arguments = [*zip(*positional, strict=True)]
    if not any(named):
        return arguments
    if len({*map(tuple, named)}) > 1:  # The keywords or their order differ.
        return None
    return [*arguments, *zip(*(kwargs.values() for kwargs in named), strict=True)]


def _argument_column(values: Sequence[Any]) -> tuple[_Formatted | _Strings | _Bytes, int]:
    """Return an argument's column and a bound on its displayed length. Short strings stay raw."""
    types = {*map(type, values)}
    if types in ({str}, {bytes}) and (longest := max(map(len, values))) <= ARGUMENT_CHARACTERS_MAX:
        length_if_escaped = min(len("b''") + len(r"\xff") * longest, ARGUMENT_CHARACTERS_MAX)
        if types == {bytes}:
            return _Bytes(compact(values)), length_if_escaped
        if all(map(str.isascii, values)):
            return _Strings(compact(values)), length_if_escaped
    texts = [*map(repr, msgspec.to_builtins(values, builtin_types=[bytes]))]
    if max(map(len, texts)) > ARGUMENT_CHARACTERS_MAX:
        texts = [truncate(text, ARGUMENT_CHARACTERS_MAX) for text in texts]
    return _Formatted(compact(texts)), max(map(len, texts))
