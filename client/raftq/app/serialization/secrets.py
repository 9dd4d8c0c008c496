"""Arguments that are never displayed: `def log_in(user: str, password: Secret[str])`.

The payload lists its secret arguments, so that programs without the App hide them too. They are not
encrypted: anyone who may lease the task or read its payload can read them.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Annotated, Any, Final, TypeAlias, TypeVar, cast, get_args, get_origin
from urllib.parse import quote, quote_plus

from raftq.app.serialization.annotations import COLLECTIONS, field_annotations, field_names
from raftq.protocol.wire.envelope import HIDDEN

T = TypeVar("T")
_MARKER: Final = "raftq.Secret"
Secret: TypeAlias = Annotated[T, _MARKER]
"""Declares a parameter or a part of its type secret, as in `password: Secret[str]`.

The value, and any part of it with at least 12 characters, is replaced by `***` in recorded errors,
progress, traces, schedule listings and the attempt's log records. Results, `print` output and
threads that the task starts are not masked, and the payload is not encrypted. At run time and for
type checkers, `Secret[T]` is `T`.
"""
_SHORT_CHARACTERS_MAX: Final = 3
"""Such a short secret can occur inside other words, so it is masked only as a whole word."""
_FRAGMENT_CHARACTERS: Final = 12
"""Parts of this length are masked too, because libraries truncate the values that they quote."""
_FULLY_INDEXED_CHARACTERS: Final = 16_384
"""Beyond this distance from both ends of a secret, only adjacent fragments are indexed."""
_FRAME_LINE: Final = re.compile(r'^([ |]*File ".*", line \d+.*)$', re.MULTILINE)


def is_secret(annotation: Any, around: tuple[Any, ...] = ()) -> bool:
    """Return whether an annotation contains `Secret`. `around` guards against recursive types."""
    if isinstance(annotation, str):
        return annotation == _MARKER
    parts = list(get_args(annotation))
    kind = get_origin(annotation) or annotation
    if not any(kind is outer for outer in around):
        if isinstance(kind, type):
            parts += field_annotations(kind, include_extras=True)
        else:  # The target of a `type` statement or a NewType.
            parts += [getattr(kind, name, "") for name in ("__value__", "__supertype__")]
    return any(is_secret(part, (*around, kind)) for part in parts)


class SecretMask:
    """Replaces the secret arguments of one call with asterisks wherever they are quoted.

    Args:
        values: The secret arguments. Their parts are collected at once, because the task may
            modify them, for example with `credentials.pop("password")`.
    """

    def __init__(self, values: Sequence[object] = ()) -> None:
        self._secrets = set(_strings(values, set())) - {""}

    @classmethod
    def union(cls, masks: Iterable[SecretMask]) -> SecretMask:
        """Return a mask for the secrets of several calls."""
        return cls([secret for mask in masks for secret in mask._secrets])

    def __bool__(self) -> bool:
        return bool(self._secrets)

    def text(self, text: str) -> str:
        """Mask the secrets in a string. Call this before the string is truncated."""
        if not self._secrets:
            return text
        text = _replace_spans(text, sorted(self._spans(text)))
        if self._short_words is None:
            return text
        # Masking a line number in a traceback would reveal the secret instead of hiding it.
        parts = _FRAME_LINE.split(text)
        parts[::2] = [self._short_words.sub(HIDDEN, part) for part in parts[::2]]
        return "".join(parts)

    def value(self, value: object) -> object:
        """Mask the secrets in a progress value or a log field.

        A value without secrets is returned unchanged. An object that contains one becomes a dict.
        """
        if isinstance(value, int | float) and len(str(value)) <= _SHORT_CHARACTERS_MAX:
            return value  # A small counter equals a short secret only by coincidence.
        if not self._secrets or not any(map(self._is_in, _strings(value, set(), with_keys=True))):
            return value
        if isinstance(value, Mapping):
            entries = cast("Mapping[object, object]", value)
            return {self.value(key): self.value(item) for key, item in entries.items()}
        if isinstance(value, COLLECTIONS):
            items = [self.value(item) for item in cast("Iterable[object]", value)]
            return tuple(items) if isinstance(value, tuple | frozenset) else items
        if names := field_names(type(value)):
            return {name: self.value(getattr(value, name, None)) for name in names}
        return self.text(value) if isinstance(value, str) else HIDDEN

    def _is_in(self, text: str) -> bool:
        return self.text(text) != text

    def _spans(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each quoted secret or fragment. Spans may overlap."""
        for form in self._forms:
            start = text.find(form) if len(form) > _SHORT_CHARACTERS_MAX else -1
            while start >= 0:
                yield start, start + len(form)
                start = text.find(form, start + len(form))
        if fragments := self._fragments:
            for start in range(len(text) - _FRAGMENT_CHARACTERS + 1):
                if text[start : start + _FRAGMENT_CHARACTERS] in fragments:
                    yield start, start + _FRAGMENT_CHARACTERS

    @cached_property
    def _forms(self) -> set[str]:
        """The secrets as they appear in messages, in `repr`, in JSON and in URLs."""
        forms: set[str] = set()
        for secret in self._secrets:
            data = secret.encode(errors="replace")
            forms |= {secret, repr(secret)[1:-1], repr(data)[2:-1], json.dumps(secret)[1:-1]}
            forms |= {quote(data), quote_plus(data), secret.strip() or secret}
        return forms

    @cached_property
    def _fragments(self) -> set[str]:
        size, edge = _FRAGMENT_CHARACTERS, _FULLY_INDEXED_CHARACTERS
        fragments: set[str] = set()
        for form in self._forms:
            starts = range(len(form) - size + 1)
            for indexed in (starts[:edge], starts[edge:-edge:size], starts[-edge:]):
                fragments.update(form[start : start + size] for start in indexed)
        return fragments

    @cached_property
    def _short_words(self) -> re.Pattern[str] | None:
        short = [form for form in self._forms if len(form) <= _SHORT_CHARACTERS_MAX]
        words = "|".join(map(re.escape, sorted(filter(str.strip, short), key=len, reverse=True)))
        return re.compile(rf"(?<![^\W_])(?:{words})(?![^\W_])") if words else None


def _replace_spans(text: str, spans: Iterable[tuple[int, int]]) -> str:
    """Replace each run of sorted spans that overlap or touch with one marker."""
    parts: list[str] = []
    position = 0
    for start, end in spans:
        if start > position or not parts:
            parts += (text[position:start], HIDDEN)
        position = max(position, end)
    return "".join(parts) + text[position:]


def _strings(value: object, seen: set[int], with_keys: bool = False) -> Iterator[str]:
    """Yield each scalar in a value as a string. `seen` guards against cycles."""
    parts: Iterable[object]
    identity = id(value)
    if isinstance(value, Mapping):
        entries = cast("Mapping[object, object]", value)
        parts = [*entries.values(), *(entries if with_keys else ())]
    elif isinstance(value, COLLECTIONS):
        parts = cast("Iterable[object]", value)
    elif names := field_names(type(value)):
        parts = [getattr(value, name, None) for name in names]
    elif isinstance(value, bytes | bytearray):
        parts = [repr(bytes(value))[2:-1], value.decode(errors="replace"), value.hex()]
    elif callable(reveal := getattr(value, "get_secret_value", None)):
        parts = [reveal()]
    else:
        if value is not None and not isinstance(value, bool):
            yield str(value)
        return
    if identity not in seen:
        for part in parts:
            yield from _strings(part, seen | {identity}, with_keys)


NO_SECRETS: Final = SecretMask()
