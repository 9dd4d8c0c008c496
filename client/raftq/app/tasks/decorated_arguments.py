"""The parameters of a function whose decorator may inject arguments.

A wrapper that takes `*args, **kwargs` does not reveal what it injects. Keyword arguments reach the
parameters that they name, but positional ones start at an unknown offset: 0 if the decorator passes
`session=`, and 1 if it passes the session first. An argument is therefore masked if it is secret at
any offset. The producer looks for annotations that restore the caller's values, and stores the
names of those parameters in the payload, so that the worker decodes by the same ones.
"""

import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, Final

from raftq.app.errors import InvalidArguments, InvalidTask
from raftq.app.serialization.annotations import signature_of
from raftq.app.serialization.round_trip import are_equal, is_kept
from raftq.app.serialization.secrets import is_secret
from raftq.app.serialization.serializer import Serializer, is_unreadable
from raftq.app.serialization.stored_results import log_once
from raftq.app.tasks.arguments import Arguments, Parameter
from raftq.app.tasks.keys import AmbiguousArguments, parameters_in

_VARIADIC: Final = {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD}
_ADVICE: Final = "a decorator may shift positional arguments, so pass them by keyword"


def arguments_of(function: Callable[..., object], task: str, serializer: Serializer) -> Arguments:
    """Return the parameters of a task's function, as its callers see them."""
    wrapped = getattr(function, "__wrapped__", None)
    # `functools.wraps` copies the signature that an inner decorator has declared.
    inherited = getattr(wrapped, "__signature__", None)
    if wrapped is None or getattr(function, "__signature__", inherited) is not inherited:
        return Arguments(function, task, serializer)
    own = signature_of(function, follow_wrapped=False)
    if inherited is None and not _VARIADIC & {param.kind for param in own.parameters.values()}:
        return _WrapperArguments(function, task, serializer, own)
    signature = signature_of(function)
    optional = [
        param.replace(default=None)
        if param.kind is param.KEYWORD_ONLY and param.default is param.empty
        else param
        for param in signature.parameters.values()
    ]
    return _ShiftedArguments(function, task, serializer, signature.replace(parameters=optional))


class _WrapperArguments(Arguments):
    """A wrapper's parameters, which have the annotations of the function's of the same names."""

    def secret_places(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> list[int | str]:
        places = super().secret_places(args, kwargs, skipped)
        if not self._renamed:
            return places
        return list(dict.fromkeys([*range(len(args)), *places, *sorted(self._renamed & {*kwargs})]))

    @cached_property
    def _renamed(self) -> set[str]:
        """The parameters that only wrappers have, if they may be passed on as a secret one."""
        names: set[str] = set()
        layer: Any = self._function
        while hasattr(layer, "__wrapped__"):
            with suppress(TypeError, ValueError):  # Not every wrapper has a signature.
                own = signature_of(layer, follow_wrapped=False).parameters.values()
                names.update(param.name for param in own if param.kind not in _VARIADIC)
            layer = layer.__wrapped__
        hints = [hint for name, hint in self._annotations.items() if name != "return"]
        return names - {*signature_of(layer).parameters} if any(map(is_secret, hints)) else set()


class _ShiftedArguments(_WrapperArguments):
    """The parameters of a function whose wrapper accepts any arguments."""

    _bind_signature = staticmethod(inspect.Signature.bind_partial)

    def named(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> dict[str, object]:
        named = partial(super().named, args, kwargs)
        readings = [*map(named, self._conversions(args, kwargs, skipped))]
        return AmbiguousArguments(readings[0], partial(self._key, readings, args, kwargs, skipped))

    def positional_names(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> list[str]:
        offset, *_ = self._conversions(args, kwargs, skipped)
        return self._names(offset, args, skipped)

    def _names(self, offset: int, args: Sequence[object], skipped: int) -> list[str]:
        if offset > skipped and offset - skipped == len(self._positional):
            return [self.parameter_at(offset).name]  # Only `*args` remains.
        return self._positional[offset - skipped : offset + len(args)]

    def encode(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> tuple[list[bytes], dict[str, bytes]]:
        conversions = self._conversions(args, kwargs, skipped)
        offset, *_ = conversions
        if conversions[offset] and len(conversions) > 1:
            log_once("arguments_ambiguous", self._task, f"a value is converted; {_ADVICE}")
        try:
            return super().encode(args, kwargs, offset)
        except InvalidArguments as error:
            if len(self._possible_offsets(args, kwargs, skipped)) == 1:
                raise
            raise InvalidArguments(f"{error.message}; {_ADVICE}", error.argument) from None

    def decode(
        self,
        args: Sequence[bytes],
        kwargs: Mapping[str, bytes],
        skipped: int = 0,
        is_json: bool = False,
        edited: Collection[int | str] = (),
        names: str = "",
    ) -> tuple[list[object], dict[str, object]]:
        offsets = self.offsets(args, kwargs, skipped)
        calls: dict[int, tuple[list[object], dict[str, object]]] = {}
        for offset in offsets:
            with suppress(InvalidArguments):
                calls[offset] = super().decode(args, kwargs, offset, is_json, edited)
        chosen = [
            at for at in offsets if names and names == " ".join(self._names(at, args, skipped))
        ]
        if (is_json or names) and offsets[0] in calls:
            chosen.append(offsets[0])
        # Producers that store no names assumed that only leading arguments are injected.
        chosen += [at for at in offsets if self._is_complete(at + len(args), kwargs)] or offsets
        # If the chosen offset has failed, this raises its error.
        best = calls.get(chosen[0]) or super().decode(args, kwargs, chosen[0], is_json, edited)
        readings = zip(best[0], *(positional for positional, _ in calls.values()), strict=True)
        return [*map(self._unconverted, args, readings)], best[1]

    def secret_places(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> list[int | str]:
        if not self.secret_names:
            return []
        places_at = partial(super().secret_places, args, kwargs)
        offsets = self._possible_offsets(args, kwargs, skipped)
        return list(dict.fromkeys(place for offset in offsets for place in places_at(offset)))

    def parameter_at(self, index: int) -> Parameter:
        # No error may quote a value that another offset makes secret.
        parameter = super().parameter_at(index)
        return replace(parameter, is_secret=True) if self.secret_names else parameter

    def offsets(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> list[int]:
        offsets = self._possible_offsets(args, kwargs, skipped)
        if len(offsets) == 1:
            return offsets
        offsets.sort(key=partial(self._rank, len(args), kwargs, skipped))
        is_as_declared = offsets[0] == skipped and self._is_complete(skipped + len(args), kwargs)
        # Such a call is validated and converted as it is without a decorator.
        return (
            [skipped] if is_as_declared and self.parameter_at(0).annotation is not Any else offsets
        )

    def _possible_offsets(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int
    ) -> list[int]:
        self._check_signature(args, kwargs, skipped)
        offsets = [skipped]
        with suppress(TypeError):
            for injected, _ in enumerate(self._positional if args or skipped else (), 1):
                self.signature.bind_partial(*[None] * (injected + skipped), *args, **kwargs)
                offsets.append(injected + skipped)
        return offsets

    def _is_complete(self, count: int, keywords: Collection[str]) -> bool:
        rest = [self.signature.parameters[name] for name in self._positional[count:]]
        return all(param.name in keywords or param.default is not param.empty for param in rest)

    def _rank(
        self, count: int, keywords: Collection[str], skipped: int, offset: int, excess: int = 0
    ) -> tuple[int, ...]:
        """Prefer types that can be sent, the call as declared, and parameters that all have types.

        `excess` is how many more values the offset converts than another one does.
        """
        types = [self.parameter_at(at).annotation for at in range(offset - skipped, offset + count)]
        is_incomplete = not self._is_complete(offset + count, keywords)
        return (
            any(is_unreadable(self._serializer, kind) for kind in types),
            is_incomplete or offset > skipped,
            is_incomplete and excess > 0,
            any(kind is Any for kind in types),
            excess,
            is_incomplete,
        )

    def _conversions(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int
    ) -> dict[int, int]:
        """Map the offsets that accept the values, best first, to how many of them they convert."""
        try:
            offsets = self.offsets(args, kwargs, skipped)
        except InvalidTask:  # A declaration checks a call before all classes are defined.
            return {skipped: 0}
        counts: dict[int, int] = {}
        for offset in offsets if len(offsets) > 1 else ():
            with suppress(InvalidArguments):
                counts[offset] = sum(self._are_converted(args, offset))
        rank = partial(self._rank, len(args), kwargs, skipped)
        ranked = sorted(counts, key=lambda at: rank(at, counts[at] - min(counts.values())))
        return {offset: counts[offset] for offset in ranked} or {offsets[0]: 0}

    def _are_converted(self, args: Sequence[object], offset: int) -> Iterator[bool]:
        for index, value in enumerate(args, offset):
            parameter = self.parameter_at(index)
            read = parameter.typed.decode(self._encode_one(parameter, value, warns=False))
            yield type(read) is not type(value) or not are_equal(read, value)

    def _unconverted(self, stored: bytes, readings: Sequence[object]) -> object:
        """Return the first reading, or an equal one that the caller passed, such as 17 for 17.0."""
        best = readings[0]
        if all(value is best for value in readings) or not is_kept(best):
            return best
        equal = [value for value in readings if is_kept(value) and value == best]
        return next((value for value in equal if self._serializer.encode(value) == stored), best)

    def _key(
        self,
        readings: Sequence[Mapping[str, object]],
        args: Sequence[object],
        kwargs: Mapping[str, object],
        skipped: int,
        template: str,
    ) -> str:
        """Format a key. It cannot name an injected parameter, which rules out some readings."""
        keys: dict[str, Mapping[str, object]] = {}
        for reading in readings:
            with suppress(LookupError, AttributeError, TypeError, ValueError):
                keys.setdefault(template.format_map(reading), reading)
        best = next(iter(keys.values()), readings[0])
        if len(keys) > 1:
            places = self.secret_places(args, kwargs, skipped)
            secrets = [id(args[place]) for place in places if isinstance(place, int)]
            if any(id(best[name]) in secrets for name in parameters_in(template)):
                raise ValueError(f"it may contain a secret; {_ADVICE}")
            log_once("key_ambiguous", self._task, f"{template!r} has several values; {_ADVICE}")
        return template.format_map(best)
