"""The parameters of a function: its arguments and its result as bytes, by its annotations.

What is sent is read back before it leaves, by the same annotations that the worker reads it by. So
an argument that the worker could not read, or would see as something else, is refused where it is
enqueued, by name.
"""

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, get_type_hints

import msgspec

from raftq.client.arguments.error_messages import own_word
from raftq.worker.errors import (
    InvalidArguments,
    InvalidTask,
    UnreadableResult,
    UnstorableResult,
)
from raftq.worker.serialising.annotations import is_open, shown
from raftq.worker.serialising.round_trip import KEPT, changed
from raftq.worker.serialising.secrets import is_secret
from raftq.worker.serialising.serializer import Serializer, from_json
from raftq.worker.serialising.stored_results import encode_kept
from raftq.worker.tasks.options import CALL_OPTIONS


@dataclass(frozen=True, slots=True)
class Parameter:
    """One parameter of a function, or its result."""

    name: str
    annotation: Any
    decode: Callable[[bytes], object]
    is_open: bool
    """Whether the annotation leaves open what comes back; what it does not say is lost."""
    is_secret: bool
    from_json: Callable[[object], object]
    """Converts a JSON value; raises what `decode` does."""


class Arguments:
    """The parameters of one task's function.

    Annotations are looked at when the first arguments are, because they may name classes that are
    defined further down.

    Args:
        function: The task's function.
        task: The task's name, for errors.
        serializer: Stores the values.
        signature: What callers may give; the function's unless given.
    """

    def __init__(
        self,
        function: Callable[..., object],
        task: str,
        serializer: Serializer,
        signature: inspect.Signature | None = None,
    ) -> None:
        self._function = function
        self._task = task
        self._serializer = serializer
        try:
            self.signature = signature or inspect.signature(function)
        except ValueError as error:
            raise InvalidTask(f"task {task!r} has no known parameters: {error}") from None
        kinds = inspect.Parameter
        named = self.signature.parameters.values()
        self._positional = [
            each.name
            for each in named
            if each.kind in (kinds.POSITIONAL_ONLY, kinds.POSITIONAL_OR_KEYWORD)
        ]
        self._further = {each.kind: each.name for each in named}
        required = [each.name for each in named if _is_required(each)]
        is_plain = set(required) <= set(self._positional)
        self._counts = range(len(required), len(self._positional) + 1) if is_plain else range(0)
        """Of how many positional arguments it is plain that they fit, if there are no others."""

    def check(self) -> None:
        """Look at the annotations now.

        Raises:
            InvalidTask: One of them can never be read, or names what is not there.
        """
        _ = self._parameters, self._result

    @property
    def names(self) -> Collection[str]:
        """The names of the parameters."""
        return self.signature.parameters

    def named(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> dict[str, object]:
        """Return arguments by name, defaults included; leading ones that are not known are not.

        Raises:
            InvalidArguments: They do not fit the function.
        """
        bound = self._bind([*[None] * skipped, *args], kwargs)
        bound.apply_defaults()
        return dict(list(bound.arguments.items())[skipped:])

    def encode(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> tuple[list[bytes], dict[str, bytes]]:
        """Return arguments as bytes.

        Args:
            args: Positional ones.
            kwargs: Named ones.
            skipped: How many come before them, when they are known.

        Raises:
            InvalidArguments: They do not fit the function, or cannot be stored.
        """
        self._check_fit(args, kwargs, skipped)
        positional = [
            self._encode_one(self.parameter_at(index), value)
            for index, value in enumerate(args, skipped)
        ]
        named = {
            name: self._encode_one(self.parameter_named(name), value, name)
            for name, value in kwargs.items()
        }
        return positional, named

    def decode(
        self,
        args: Sequence[bytes],
        kwargs: Mapping[str, bytes],
        skipped: int = 0,
        is_json: bool = False,
    ) -> tuple[list[object], dict[str, object]]:
        """Return arguments as the annotations say.

        Args:
            args: Positional ones.
            kwargs: Named ones.
            skipped: How many come before them, when they are known.
            is_json: Whether they are JSON values as MessagePack, whatever the serializer is.

        Raises:
            InvalidArguments: They do not fit the function.
        """
        self._check_fit(args, kwargs, skipped)
        positional: list[object] = []
        named: dict[str, object] = {}
        for index, stored in enumerate(args, skipped):
            positional.append(self._decode_one(self.parameter_at(index), stored, is_json))
        for name in kwargs:
            named[name] = self._decode_one(self.parameter_named(name), kwargs[name], is_json, name)
        return positional, named

    @cached_property
    def secret_names(self) -> Collection[str]:
        """The names of the parameters that are never shown."""
        return [name for name, each in self._parameters.items() if each.is_secret]

    def secret_places(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> list[int | str]:
        """Return the positions and keywords of those arguments that are never shown."""
        if not self.secret_names:
            return []
        return [
            *(index for index in range(len(args)) if self.parameter_at(index + skipped).is_secret),
            *(name for name in kwargs if self.parameter_named(name).is_secret),
        ]

    def encode_result(self, value: object) -> bytes | None:
        """Return a result as bytes; None stays None.

        Raises:
            UnstorableResult: It cannot be stored.
        """
        if value is None:
            return None
        try:
            return encode_kept(
                self._serializer, value, lambda: (self._result.decode, self._result.is_open)
            )
        except Exception as error:  # Whatever a serializer raises, it means no.
            raise UnstorableResult(
                self._task, f"({_kind(value)}) cannot be stored: {error}"
            ) from None

    def decode_result(self, stored: bytes | None) -> object:
        """Return a result as the return annotation says.

        Raises:
            UnreadableResult: It is something else.
        """
        if stored is None:
            return None
        try:
            return self._read(self._result, stored)
        except Exception as error:  # Whatever a serializer raises, it means no.
            kind = shown(self._result.annotation)
            raise UnreadableResult(
                f"the result of task {self._task!r} is not {kind}: {error}; `raw` has its bytes",
                stored,
            ) from None

    # ------------------------------------------------------------ one argument

    def _check_fit(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int
    ) -> None:
        # Not always bound: that takes longer than all else that is done to a few small arguments.
        if kwargs or len(args) + skipped not in self._counts:
            self._bind([*[None] * skipped, *args] if skipped else args, kwargs)

    def _bind(self, args: Sequence[object], kwargs: Mapping[str, object]) -> inspect.BoundArguments:
        try:
            return self.signature.bind(*args, **kwargs)
        except TypeError as error:
            problem = f"{error}{self._advice(kwargs)}"
            raise InvalidArguments(
                f"task {self._task!r} is {self._task}{self.signature}: {problem}"
            ) from None

    def _advice(self, kwargs: Mapping[str, object]) -> str:
        """Return what to write if a keyword is no argument, but an option of the call."""
        words = [own_word(name) for name in kwargs if name not in self.signature.parameters]
        option = next((word for word in words if word in CALL_OPTIONS), None)
        if option is None:
            return ""
        return f"; {option!r} is an option: {self._task}.options({option}=…).enqueue(…)"

    def _encode_one(self, parameter: Parameter, value: object, name: str = "") -> bytes:
        try:
            stored = self._serializer.encode(value)
        except Exception as error:  # Whatever a serializer raises, it means no.
            raise self._invalid(
                name or parameter.name,
                f"({_kind(value)}) cannot be sent: {error}, or give the App a serializer that "
                "knows it",
            ) from None
        try:
            read = parameter.decode(stored)
        except Exception as error:
            raise self._invalid(
                name or parameter.name,
                f"is {_kind(value)}, not {_expected(parameter, error)}",
            ) from None
        if type(value) not in KEPT:
            change = changed(value, read, parameter.is_open)
            if change is not None:
                raise self._invalid(name or parameter.name, f"({_kind(value)}) {change}")
        return stored

    def _decode_one(
        self, parameter: Parameter, stored: bytes, is_json: bool, name: str = ""
    ) -> object:
        try:
            if is_json:
                return parameter.from_json(msgspec.msgpack.decode(stored))
            return self._read(parameter, stored)
        except Exception as error:  # Whatever a serializer raises, it means no.
            raise self._invalid(
                name or parameter.name, f"is not {_expected(parameter, error)}"
            ) from None

    def _read(self, parameter: Parameter, stored: bytes) -> object:
        try:
            return parameter.decode(stored)
        except Exception:
            # It may say its types itself, as what a task without annotations returned.
            plain = self._serializer.encode(self._serializer.decoder(Any)(stored))
            if plain == stored:
                raise
            return parameter.decode(plain)

    def _invalid(self, name: str, problem: str) -> InvalidArguments:
        return InvalidArguments(f"argument {name!r} of task {self._task!r} {problem}", name)

    # ------------------------------------------------------------ annotations

    def parameter_at(self, index: int) -> Parameter:
        """Return the parameter that takes the argument at a position."""
        if index < len(self._positional):
            return self._parameters[self._positional[index]]
        return self._parameters[self._further[inspect.Parameter.VAR_POSITIONAL]]

    def parameter_named(self, name: str) -> Parameter:
        """Return the parameter that takes the argument of a keyword."""
        found = self.signature.parameters.get(name)
        if found is not None and found.kind in (
            inspect.Parameter.POSITIONAL_OR_KEYWORD,
            inspect.Parameter.KEYWORD_ONLY,
        ):
            return self._parameters[name]
        return self._parameters[self._further[inspect.Parameter.VAR_KEYWORD]]

    @cached_property
    def _parameters(self) -> dict[str, Parameter]:
        return {name: self._parameter(name) for name in self.signature.parameters}

    @cached_property
    def _result(self) -> Parameter:
        return self._parameter("return")

    @cached_property
    def _annotations(self) -> dict[str, Any]:
        try:
            return get_type_hints(self._function, include_extras=True)
        except (NameError, AttributeError, TypeError, SyntaxError) as error:
            raise InvalidTask(
                f"the annotations of task {self._task!r} cannot be evaluated: {error}; what they "
                "name must be imported when the program runs, not only for a type checker"
            ) from None

    def _parameter(self, name: str) -> Parameter:
        annotation = self._annotations.get(name, Any)
        try:
            decode = self._serializer.decoder(annotation)
        except Exception as error:  # Whatever a serializer raises, it means no.
            what = "the result" if name == "return" else f"argument {name!r}"
            raise InvalidTask(
                f"{what} of task {self._task!r} is {shown(annotation)}, which cannot be read: "
                f"{error}"
            ) from None
        return Parameter(
            name,
            annotation,
            decode,
            is_open(annotation),
            is_secret(annotation),
            partial(from_json, self._serializer, annotation),
        )


def _expected(parameter: Parameter, error: Exception) -> str:
    """Return what an argument should have been; what a decoder says may quote it."""
    return shown(parameter.annotation) + ("" if parameter.is_secret else f": {error}")


def _is_required(parameter: inspect.Parameter) -> bool:
    further = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return parameter.default is inspect.Parameter.empty and parameter.kind not in further


def _kind(value: object) -> str:
    return type(value).__qualname__
