"""The parameters of a function whose decorator may inject arguments, for a task without `injected`.

Released programs depend on these rules and on the keys that they produce, so do not refine them:
the right and the wrong readings of a call look alike. `injected_arguments` infers nothing.

A wrapper that takes `*args, **kwargs` does not reveal what it injects. Keyword arguments reach the
parameters that they name, but positional ones start at an unknown offset: 0 if the decorator passes
`session=`, and 1 if it passes the session first. An argument is therefore masked if it is secret at
any offset. The producer takes the first of `offsets` that accepts the caller's values, and stores
the names of those parameters in the payload, so that the worker decodes by the same ones.
In a workflow, a parent's result may also precede `call.args`. `call.skipped` is then 1, not 0.
"""

import inspect
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

from raftq.app.errors import InvalidArguments, InvalidTask
from raftq.app.serialization.annotations import signature_of
from raftq.app.serialization.round_trip import are_equal, is_kept
from raftq.app.serialization.secrets import is_secret
from raftq.app.serialization.serializer import Serializer, is_unreadable
from raftq.app.tasks.arguments import Arguments, CallArguments, Parameter
from raftq.app.tasks.injected_arguments import (
    VARIADIC,
    InjectedArguments,
    call_parameters,
    consumable,
    is_variadic,
    is_wrapper,
    key_digest,
    layers_of,
    positional,
    warn_of_key,
)
from raftq.app.tasks.options import Injection, parameters_in

_DECLARE: Final = "declare what its decorator supplies with @app.task(injected=[…])"
_ADVICE: Final = (
    f"a decorator may shift positional arguments, so pass them by keyword, or {_DECLARE}"
)
_FORMAT_ERRORS: Final = (LookupError, AttributeError, TypeError, ValueError)


def arguments_of(
    function: Callable[..., object],
    task: str,
    serializer: Serializer,
    declared: Injection | None = None,
) -> Arguments:
    """Return the parameters of a task's function, as its callers see them."""
    if declared is not None:
        return InjectedArguments(function, task, serializer, declared)
    if not is_wrapper(function):
        return Arguments(function, task, serializer)
    with suppress(ValueError):  # Not every wrapper has a signature.
        own = signature_of(function, follow_wrapped=False)
        has_inherited = getattr(function, "__signature__", None) is not None
        if not has_inherited and not is_variadic(own.parameters.values()):
            return _WrapperArguments(function, task, serializer, own)
    return _ShiftedArguments(function, task, serializer)


class _WrapperArguments(Arguments):
    """A wrapper's parameters, which have the annotations of the function's of the same names."""

    _has_warned_of_key = False

    @cached_property
    def _layers(self) -> list[list[inspect.Parameter]]:
        return layers_of(self._function)

    def format_key(self, call: CallArguments, template: str) -> str:
        key = super().format_key(call, template)
        # A proxy reports the function's signature as its own, although it may inject arguments.
        may_warn = not self._has_warned_of_key and is_variadic(self._layers[0])
        if may_warn and len({key, *self._declarations(call, template).values()}) > 1:
            self._warn(call, template, is_digest=False)
        return key

    def secret_places(self, call: CallArguments) -> list[int | str]:
        places = super().secret_places(call)
        positions = range(len(call.args)) if any(self._possible_secrets.values()) else ()
        keywords = sorted(self._possible_secrets.keys() & call.kwargs)
        return list(dict.fromkeys([*positions, *places, *keywords]))

    @cached_property
    def _possible_secrets(self) -> dict[str, bool]:
        """Maps each parameter that only a wrapper has to whether it can be positional.

        A wrapper may pass its `pw` on as a secret `password`. Without secrets, the map is empty.
        """
        wrapper_parameters: list[inspect.Parameter] = []
        layer: Any = self._function
        while hasattr(layer, "__wrapped__"):
            with suppress(TypeError, ValueError):  # Not every wrapper has a signature.
                wrapper_parameters += signature_of(layer, follow_wrapped=False).parameters.values()
            layer = layer.__wrapped__
        hints = [hint for name, hint in self._annotations.items() if name != "return"]
        if not any(map(is_secret, hints)):
            return {}
        return {
            param.name: param.kind is not param.KEYWORD_ONLY
            for param in wrapper_parameters
            if param.kind not in VARIADIC and param.name not in signature_of(layer).parameters
        }

    def _warn(self, call: CallArguments, template: str, is_digest: bool) -> None:
        if not self._has_warned_of_key:
            warn_of_key(self._task, template, is_digest, self._declarations(call, template))
            self._has_warned_of_key = True

    def _declarations(self, call: CallArguments, template: str) -> dict[str, str]:
        """Map a description of each declaration that accepts the call to the key that it gives."""
        keys: dict[str, str] = {}
        for leading, declared in self._candidates.items():
            with suppress(InvalidArguments, *_FORMAT_ERRORS):
                unknown = [None] * call.skipped
                bound = declared.signature.bind_partial(*unknown, *call.args, **call.kwargs)
                for index, value in enumerate(call.args, call.skipped):
                    declared._encode_one(declared.parameter_at(index), value, warns=False)
                given = ", ".join(bound.arguments)
                bound.apply_defaults()
                missing = [name for name in declared.names if name not in bound.arguments]
                complete = Injection((*leading.injected, *missing), leading.consumed)
                key = template.format_map(dict([*bound.arguments.items()][call.skipped :]))
                keys[f"{complete} if this call passes ({given})"] = key
        return keys

    @cached_property
    def _candidates(self) -> dict[Injection, Arguments]:
        """The parameters of a call, for each number of injected and of consumed leading ones."""
        passed = [param.name for param in self._layers[0]]
        inner = tuple(name for name in self._positional if name not in passed)
        own = tuple(consumable(self._layers))
        candidates = [
            Injection(inner[:injected], own[:consumed] if own else None)
            for injected in range(len(inner) + 1)
            for consumed in range(len(own) + 1)
        ]
        return {
            x: arguments_of(self._function, self._task, self._serializer, x) for x in candidates
        }


class _ShiftedArguments(_WrapperArguments):
    """The parameters of a function whose wrapper accepts any arguments."""

    _bind_signature = staticmethod(inspect.Signature.bind_partial)

    def __init__(self, function: Callable[..., object], task: str, serializer: Serializer) -> None:
        signature = signature_of(function)
        layers = layers_of(function)
        inner = layers[-1]
        takes_any_keyword = any(param.kind is param.VAR_KEYWORD for param in inner)
        self._wrapper_keywords: Final = [
            param
            for param in ([] if takes_any_keyword else call_parameters(layers, Injection()))
            if param.kind is param.KEYWORD_ONLY and param.name not in signature.parameters
        ]
        optional = [
            param.replace(default=None)
            if param.kind is param.KEYWORD_ONLY and param.default is param.empty
            else param
            for param in inner
        ]
        parameters = [*optional, *self._wrapper_keywords]
        super().__init__(function, task, serializer, signature.replace(parameters=parameters))

    def named(self, call: CallArguments) -> dict[str, object]:
        named = super().named(call.at(self._offset(call)))
        for param in self._wrapper_keywords:  # Their defaults would change released debounce keys.
            if param.name not in call.kwargs:
                named.pop(param.name, None)
        return named

    def _advice(self, kwargs: Mapping[str, object]) -> str:
        advice = super()._advice(kwargs)
        if not advice and (names := consumable(self._layers)):
            return f"; if its wrapper keeps arguments, declare consumed={json.dumps(names)}"
        return advice

    def positional_names(self, call: CallArguments) -> list[str]:
        return self._names(self._offset(call), call)

    def stored_offset(self, call: CallArguments, names: str) -> int:
        offsets = self.offsets(call)
        return next((at for at in offsets if names == " ".join(self._names(at, call))), offsets[0])

    def _names(self, offset: int, call: CallArguments) -> list[str]:
        injected = offset - call.skipped
        if injected > 0 and injected == len(self._positional):
            return [self.parameter_at(offset).name]  # Only `*args` remains.
        return self._positional[injected : offset + len(call.args)]

    def encode(self, call: CallArguments) -> tuple[list[bytes], dict[str, bytes]]:
        offset = self._offset(call)
        for param in self._wrapper_keywords:  # Only an inner wrapper can get one from a decorator.
            is_required = param.default is param.empty and param in self._layers[0]
            if is_required and param.name not in call.kwargs:
                raise self._invalid(param.name, "is missing, and its decorator requires it")
        try:
            return super().encode(call.at(offset))
        except InvalidArguments as error:
            if len(self._possible_offsets(call)) == 1:
                raise
            raise InvalidArguments(f"{error.message}; {_ADVICE}", error.argument) from None

    def decode(
        self,
        call: CallArguments,
        is_json: bool = False,
        edited: Collection[int | str] = (),
        names: str = "",
    ) -> tuple[list[object], dict[str, object]]:
        offsets = self.offsets(call)
        decoded: dict[int, tuple[list[object], dict[str, object]]] = {}
        for offset in offsets:
            with suppress(InvalidArguments):
                decoded[offset] = super().decode(call.at(offset), is_json, edited)
        matching = [at for at in offsets if names == " ".join(self._names(at, call))]
        if names and matching:
            chosen = matching[0]
        elif decoded and (is_json or names):
            chosen = next(iter(decoded))
        else:  # Producers that store no names assumed that only leading arguments are injected.
            chosen = self._leading_offset(offsets, call)
        # If the chosen offset has failed, this raises its error.
        best = decoded.get(chosen) or super().decode(call.at(chosen), is_json, edited)
        readings = zip(best[0], *(args for args, _ in decoded.values()), strict=True)
        return [*map(self._unconverted, call.args, readings, strict=False)], best[1]

    def secret_places(self, call: CallArguments) -> list[int | str]:
        if not self.secret_names:
            return []
        places: list[int | str] = []
        for offset in self._possible_offsets(call):
            places += super().secret_places(call.at(offset))
        return list(dict.fromkeys(places))

    def parameter_at(self, index: int) -> Parameter:
        # No error may quote a value that another offset makes secret.
        parameter = super().parameter_at(index)
        return replace(parameter, is_secret=True) if self.secret_names else parameter

    def offsets(self, call: CallArguments) -> list[int]:
        """Return the indexes of the parameters at which `args` may start, the best match first.

        The call `f(7)` of `f(session, user_id: int)` lacks one argument, so the decorator is
        assumed to inject `session`: offset 1. Only annotations can show that an offset is wrong.
        """
        untyped_counts = self._untyped_counts(call)
        fully_typed = [offset for offset, count in untyped_counts.items() if count == 0]
        assumed = self._leading_offset(untyped_counts, call)
        if assumed == call.skipped:  # Nothing seems to be injected, so prefer the call as written.
            if assumed in fully_typed:
                return [assumed]
            return [assumed, *fully_typed]
        # Drop the offsets that check fewer arguments, or `f("x")` would be valid as a `session`.
        untyped_max = untyped_counts[assumed]
        offsets = [offset for offset, count in untyped_counts.items() if count <= untyped_max]
        # Fully typed offsets come first, and the assumed offset wins a tie.
        return sorted(offsets, key=lambda offset: (offset not in fully_typed, offset != assumed))

    def _possible_offsets(self, call: CallArguments) -> list[int]:
        """Return an offset for each number of injected arguments that the signature allows."""
        self._check_signature(call)
        offsets = [call.skipped]  # Without injection, only a parent's result precedes `args`.
        if not call.args and not call.skipped:
            return offsets
        with suppress(TypeError):  # `bind_partial` raises it once there are too many arguments.
            for injected in range(1, len(self._positional) + 1):
                offset = injected + call.skipped
                self.signature.bind_partial(*[None] * offset, *call.args, **call.kwargs)
                offsets.append(offset)
        return offsets

    def _untyped_counts(self, call: CallArguments) -> dict[int, int]:
        """Map each possible offset to the number of arguments that would have no annotation.

        An offset is omitted if it needs a type that cannot be decoded, such as a database session.
        """
        counts: dict[int, int] = {}
        with suppress(InvalidTask):  # A declaration checks a call before all classes are defined.
            for offset in self._possible_offsets(call):
                injected = offset - call.skipped  # A parent's result counts as an argument.
                indexes = range(injected, offset + len(call.args))
                types = [self.parameter_at(index).annotation for index in indexes]
                if not any(is_unreadable(self._serializer, kind) for kind in types):
                    counts[offset] = types.count(Any)
        return counts or {call.skipped: 0}  # By default, assume that nothing is injected.

    def _leading_offset(self, offsets: Collection[int], call: CallArguments) -> int:
        """Return the first offset with no required parameter missing after `args`, or the last."""
        complete = (offset for offset in sorted(offsets) if self._is_complete(offset, call))
        return next(complete, max(offsets))

    def _is_complete(self, offset: int, call: CallArguments) -> bool:
        later_names = self._positional[offset + len(call.args) :]
        rest = [self.signature.parameters[name] for name in later_names]
        return all(param.name in call.kwargs or param.default is not param.empty for param in rest)

    def _offset(self, call: CallArguments) -> int:
        """Return the best offset that accepts the values, preferring one that changes none."""
        offsets = self.offsets(call)
        if len(offsets) == 1:
            return offsets[0]
        accepted = self._converted_values(offsets, call.args)
        leading = self._leading_offset(offsets, call)
        for offset, converted in accepted.items():
            # Only the assumed offset may convert plain data, for example a string to a UUID.
            if not converted or (offset == leading and is_kept(converted)):
                return offset
        return next(iter(accepted or offsets))

    def _converted_values(
        self, offsets: Collection[int], args: Sequence[object]
    ) -> dict[int, list[object]]:
        """Map each offset that accepts `args` to the arguments that a round trip would change."""
        converted: dict[int, list[object]] = {}
        for offset in offsets:
            with suppress(InvalidArguments):
                converted[offset] = [
                    value for at, value in enumerate(args, offset) if self._converts(at, value)
                ]
        return converted

    def _converts(self, index: int, value: object) -> bool:
        parameter = self.parameter_at(index)
        read = parameter.typed.decode(self._encode_one(parameter, value, warns=False))
        return not are_equal(read, value)

    def _unconverted(self, stored: bytes, readings: Sequence[object]) -> object:
        """Return `readings[0]`, unless another offset decoded the argument without converting it.

        A stored 17 is 17.0 for a `float` parameter. If another offset reads it as 17, that wins.
        """
        best = readings[0]
        if all(value is best for value in readings) or not is_kept(best):
            return best
        equal = [value for value in readings if is_kept(value) and value == best]
        return next((value for value in equal if self._serializer.encode(value) == stored), best)

    def format_key(self, call: CallArguments, template: str) -> str:
        """Fill in a key such as "user-{user_id}" at the first offset that supplies its fields."""
        offsets = self._converted_values(self._untyped_counts(call), call.args)
        keys = self._keys(call, template, [self._offset(call), *offsets])
        if not keys:
            return template.format_map(self.named(call))  # This raises the error.
        key, reading = next(iter(keys.items()))
        # If the offset is in doubt or a wrapper renames arguments, a field could hold a secret.
        if len(keys) > 1 or any(self._possible_secrets.values()):
            places = self.secret_places(call)
            secrets = [id(call.args[place]) for place in places if isinstance(place, int)]
            if any(id(reading[name]) in secrets for name in parameters_in(template)):
                digest = key_digest(self._key_before_0_3(call, template))
                self._warn(call, template, is_digest=True)
                return digest
        if not self._has_warned_of_key:
            alternatives = {*keys}
            if any(map(positional, self._layers[:-1])):  # A wrapper may keep those for itself.
                alternatives.update(self._declarations(call, template).values())
            if len(alternatives) > 1:
                self._warn(call, template, is_digest=False)
        return key

    def _key_before_0_3(self, call: CallArguments, template: str) -> str:
        """Return the key that 0.2.0 gave a call which 0.3.0 rejected, or raise ValueError.

        That version read every call at the leading offset. A call stays rejected if it failed
        there, or if it is now encoded at an offset that converts other values.
        """
        leading = self._leading_offset(self._possible_offsets(call), call)
        accepted = self._converted_values(self._untyped_counts(call), call.args)
        if leading in accepted and self._is_complete(leading, call):
            has_same_values = accepted[leading] == accepted.get(self._offset(call))
            if has_same_values and (keys := self._keys(call, template, [leading])):
                return next(iter(keys))
        raise ValueError(f"it may contain a secret; {_ADVICE}")

    def _keys(
        self, call: CallArguments, template: str, offsets: Sequence[int]
    ) -> dict[str, Mapping[str, object]]:
        """Map each key that the offsets produce to the arguments by name that produced it first."""
        keys: dict[str, Mapping[str, object]] = {}
        for reading in map(super().named, map(call.at, offsets)):
            with suppress(*_FORMAT_ERRORS):
                keys.setdefault(template.format_map(reading), reading)
        return keys
