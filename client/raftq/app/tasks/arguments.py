"""Encode and decode a task's arguments and result according to its annotations.

The producer decodes every argument again before sending it, exactly as the worker will. An argument
that the worker could not decode, or that would lose data, is therefore rejected by name at the
enqueue. An argument that only changes its type causes one warning.
"""

import hashlib
import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, get_type_hints

import msgspec

from raftq.app.codecs.encryption import Key
from raftq.app.errors import (
    ArgumentChangedWarning,
    InvalidArguments,
    InvalidTask,
    UnreadableResult,
    UnstorableResult,
)
from raftq.app.jobs.run_control import Running
from raftq.app.serialization.annotations import is_untyped, shown, signature_of
from raftq.app.serialization.round_trip import Damage
from raftq.app.serialization.secrets import is_secret
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.slots import class_of
from raftq.app.serialization.type_hints import decode_kept
from raftq.app.serialization.typed_values import TypedValues, value_type, with_class_tags
from raftq.app.serialization.value_channels import RESULT, described
from raftq.app.serialization.value_check import encode_checked
from raftq.app.tasks.options import CALL_OPTIONS, documented_name
from raftq.client.arguments.user_warnings import warn_caller
from raftq.protocol.vocabulary import translate_option_name
from raftq.protocol.wire.envelope import HIDDEN, MSGPACK

_SHAPES_MAX: Final = 64
_KEY_NAME_CHARACTERS_MAX: Final = 200
_KEY_DIGEST_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class Parameter:
    name: str
    annotation: Any
    typed: TypedValues
    is_secret: bool

    def expected(self, error: object) -> str:
        """Describe the type. The decoder's error may quote the value, so a secret omits it."""
        return shown(self.annotation) + ("" if self.is_secret else f": {error}")


class CallArguments(msgspec.Struct, frozen=True):
    """The arguments of one call, as values or each in its encoded form."""

    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    skipped: int = 0
    """The number of leading arguments that are not known yet, such as a parent's result."""

    def at(self, offset: int) -> CallArguments:
        """Return this call with `args` starting at the parameter with the index `offset`."""
        return CallArguments(self.args, self.kwargs, offset)


class Arguments:
    """The parameters of one task's function.

    Annotations are evaluated on first use, because they may refer to classes that are defined
    later. In all methods, arguments that do not match the function raise InvalidArguments.
    """

    _bind_signature = staticmethod(inspect.Signature.bind)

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
            self.signature = signature or signature_of(function)
        except ValueError as error:
            raise InvalidTask(f"task {task!r} has no known parameters: {error}") from None
        kinds = inspect.Parameter
        named = self.signature.parameters.values()
        self._positional = [
            parameter.name
            for parameter in named
            if parameter.kind in (kinds.POSITIONAL_ONLY, kinds.POSITIONAL_OR_KEYWORD)
        ]
        self._variadic = {parameter.kind: parameter.name for parameter in named}
        self._valid_shapes: set[tuple[object, ...]] = set()
        """The number of positional arguments and the keywords of calls that fit the signature."""
        self._warned: set[str] = set()
        """The parameters for which a change of type has been reported."""
        self.unknown_fields: Final[set[str]] = set()
        self.next_inspection_at = 0.0
        """The fields that have been reported, and when a worker may search a call for more."""
        self.is_strict: Callable[[], bool] = lambda: False
        """Returns whether the task's App has `strict_values`."""

    def check(self) -> None:
        """Evaluate the annotations now, and raise InvalidTask if one is undefined or
        undecodable."""
        _ = self._parameters, self._result

    @property
    def names(self) -> Collection[str]:
        return self.signature.parameters

    def named(self, call: CallArguments) -> dict[str, object]:
        """Return the known arguments by name, including defaults."""
        bound = self._bind(call)
        bound.apply_defaults()
        return dict(list(bound.arguments.items())[call.skipped :])

    def positional_names(self, call: CallArguments) -> list[str]:
        """Return the parameters of the skipped and the positional arguments, without `*args`."""
        return self._positional[: call.skipped + len(call.args)]

    def offsets(self, call: CallArguments) -> list[int]:
        """Return the indexes of the parameters at which `args` may start, the best match first."""
        self._check_signature(call)
        return [call.skipped]  # Only a decorator that injects arguments allows other offsets.

    def stored_offset(self, call: CallArguments, names: str) -> int:
        """Return the offset of an encoded call. `names` are its producer's `positional_names`."""
        return call.skipped

    def format_key(self, call: CallArguments, template: str) -> str:
        """Fill in a key such as "user-{user_id}" with a call's arguments, including defaults."""
        return template.format_map(self.named(call))

    def debounce_key(self, call: CallArguments, scope: list[str | None], key: Key | None) -> str:
        """Return a key that only the calls of one task with equal arguments share.

        `scope` is the task's module and queue. The cluster shows the result, so the encryption
        `key`, if any, is mixed in: a plain hash would confirm a guess of the arguments.
        """
        encoded: dict[str, bytes] = {}
        for name, value in self.named(call).items():
            if self._parameters[name].typed.has_unions:  # Tags distinguish the members of a union.
                with suppress(Exception):  # A default value need not be serializable.
                    value = with_class_tags(self._serializer, value)
            # The given arguments have been encoded already, so only a default value can fail here.
            with suppress(Exception):
                encoded[name] = self._serializer.encode(value)
        data = msgspec.msgpack.encode([self._task, scope, encoded])
        if key is not None:
            data = key.digest(b"debounce" + data)
        digest = hashlib.blake2b(data, digest_size=_KEY_DIGEST_BYTES).hexdigest()
        return f"{self._task[:_KEY_NAME_CHARACTERS_MAX]}:{digest}"

    def encode(self, call: CallArguments) -> tuple[list[bytes], dict[str, bytes]]:
        self._check_signature(call)
        positional = [
            self._encode_one(self.parameter_at(index), value)
            for index, value in enumerate(call.args, call.skipped)
        ]
        if not call.kwargs:
            return positional, {}
        named = {
            name: self._encode_one(self.parameter_named(name), value, name)
            for name, value in call.kwargs.items()
        }
        return positional, named

    @cached_property
    def has_records(self) -> bool:
        """Whether the annotation of a parameter has a class with fields."""
        try:
            return any(parameter.typed.slot.has_records for parameter in self._parameters.values())
        except InvalidTask:  # Decoding a call reports this.
            return False

    @cached_property
    def direct_encoder(self) -> Callable[[object], bytes] | None:
        """The plain MessagePack encoder, or None if an argument needs conversion or class tags."""
        types = [parameter.typed for parameter in self._parameters.values()]
        if type(self._serializer) is MsgpackSerializer and all(
            typed.is_direct and not typed.has_unions for typed in types
        ):
            return self._serializer._encoder.encode
        return None

    def decode(
        self,
        call: CallArguments,
        is_json: bool = False,
        edited: Collection[int | str] = (),
        names: str = "",
    ) -> tuple[list[object], dict[str, object]]:
        """Decode arguments. With `is_json` they are JSON values in MessagePack, for any
        serializer. So are those at the positions and keywords in `edited`. `names` are the
        `positional_names` of the producer."""
        self._check_signature(call)
        positional: list[object] = []
        named: dict[str, object] = {}
        for index, stored in enumerate(call.args, call.skipped):
            is_plain = is_json or index - call.skipped in edited
            positional.append(self._decode_one(self.parameter_at(index), stored, is_plain))
        for name, stored in call.kwargs.items():
            is_plain = is_json or name in edited
            named[name] = self._decode_one(self.parameter_named(name), stored, is_plain, name)
        return positional, named

    @cached_property
    def secret_names(self) -> Collection[str]:
        return [name for name, parameter in self._parameters.items() if parameter.is_secret]

    def secret_places(self, call: CallArguments) -> list[int | str]:
        """Return the positions and keywords of the secret arguments."""
        if not (secret := self.secret_names):
            return []
        positions = range(len(call.args))
        return [
            *(at for at in positions if self.parameter_at(at + call.skipped).name in secret),
            *(name for name in call.kwargs if self.parameter_named(name).is_secret),
        ]

    def same_places(self, places: Sequence[int | str], call: CallArguments) -> list[int | str]:
        """Return where `call` passes the parameters that another call passed at `places`.

        For `f(a, b)`, `[1]` becomes `["b"]` in `f(1, b=2)`. All of `*args` is one parameter, "*".
        """
        positional = dict(enumerate(self._positional))

        def name(place: int | str) -> str:
            return place if isinstance(place, str) else positional.get(place, "*")

        names = set(map(name, places))
        return [place for place in (*range(len(call.args)), *call.kwargs) if name(place) in names]

    def secret_defaults(self) -> list[object]:
        defaults = [self.signature.parameters[name].default for name in self.secret_names]
        return [default for default in defaults if default is not inspect.Parameter.empty]

    def encode_result(self, value: object, bytes_max: int, run: Running | None) -> bytes | None:
        """Encode a result, or raise UnstorableResult. None stays None."""
        if value is None:
            return None
        stored = RESULT.encode(self._result_type, value, bytes_max, self._task, self._task, run)
        if len(stored) > bytes_max:
            raise UnstorableResult(
                self._task,
                f"takes {len(stored)} bytes; at most {bytes_max} are kept: store it "
                "elsewhere and return a reference",
            )
        return stored

    def decode_result(self, stored: bytes | None) -> object:
        """Decode a result by the return annotation, or raise UnreadableResult."""
        if stored is None:
            return None
        try:
            return decode_kept(self._result.typed, stored)
        except Exception as error:
            # A worker in another language can only send JSON, in which bytes and keys are strings.
            if self._serializer.name == MSGPACK:
                with suppress(Exception):
                    value = msgspec.msgpack.decode(stored)
                    if msgspec.json.decode(msgspec.json.encode(value)) == value:
                        return self._result.typed.from_json(value)
            kind = shown(self._result.annotation)
            raise UnreadableResult(
                f"the result of task {self._task!r} is not {kind}: {error}; `raw` has its bytes",
                stored,
            ) from None

    # ------------------------------------------------------------ one argument

    def _check_signature(self, call: CallArguments) -> None:
        # Skip binding when possible: it is slower than encoding a few small arguments.
        if (shape := (call.skipped + len(call.args), *call.kwargs)) not in self._valid_shapes:
            self._bind(call)
            if len(self._valid_shapes) < _SHAPES_MAX:
                self._valid_shapes.add(shape)

    def _bind(self, call: CallArguments) -> inspect.BoundArguments:
        unknown = [None] * call.skipped
        try:
            return self._bind_signature(self.signature, *unknown, *call.args, **call.kwargs)
        except TypeError as error:
            problem = f"{error}{self._advice(call.kwargs)}"
            raise InvalidArguments(
                f"task {self._task!r} is {self._task}{self._masked_signature()}: {problem}"
            ) from None

    def _masked_signature(self) -> inspect.Signature:
        """Return the signature without the default values of secret parameters."""
        try:
            secret = self.secret_names
        except InvalidTask:  # The annotations may name classes that are not defined yet.
            secret = self.names
        parameters = [
            parameter.replace(default=HIDDEN)
            if parameter.default is not parameter.empty and parameter.name in secret
            else parameter
            for parameter in self.signature.parameters.values()
        ]
        return self.signature.replace(parameters=parameters)

    def _advice(self, kwargs: Mapping[str, object]) -> str:
        """Return a hint if an unknown keyword argument is really an enqueue option."""
        for name in kwargs:
            option = documented_name(translate_option_name(name))
            if name not in self.signature.parameters and option in CALL_OPTIONS:
                return f"; {option!r} is an option: {self._task}.options({option}=…).enqueue(…)"
        return ""

    def _encode_one(
        self, parameter: Parameter, value: object, name: str = "", warns: bool = True
    ) -> bytes:
        """Encode an argument, and check that the worker will decode the same value."""
        name = name or parameter.name
        try:
            stored, found = encode_checked(parameter.typed, value)
        except Exception as error:
            raise self._invalid(
                name,
                f"({_type_name(value)}) cannot be sent: {error}, or give the App a serializer that "
                "supports it",
            ) from None
        if not found or not (changes := [*found]):
            return stored
        if changes[0].damage is Damage.UNREADABLE:
            if problem := _init_var_problem(parameter, type(value)):
                raise self._invalid(name, f"({_type_name(value)}) cannot be sent: {problem}")
            expected = parameter.expected(changes[0].read)
            raise self._invalid(name, f"is {_type_name(value)}, not {expected}")
        if parameter.is_secret:
            changes = [change.without_keys() for change in changes]
        changes.sort(key=lambda change: change.damage is Damage.CHANGED)
        # Reject an argument that loses data or needs an annotation, and warn once about others.
        accepted = [] if warns and self.is_strict() else [Damage.RESET, Damage.MISTYPED]
        if not is_untyped(parameter.annotation):
            accepted.append(Damage.CHANGED)
        losses = [change for change in changes if change.damage not in accepted]
        problem = f"({_type_name(value)}) {described(losses or changes)}"
        if losses:
            raise self._invalid(name, problem)
        if warns and parameter.name not in self._warned:
            message = f"argument {name!r} of task {self._task!r} {problem}"
            warn_caller(message, ArgumentChangedWarning)
            self._warned.add(parameter.name)
        return stored

    def _decode_one(
        self, parameter: Parameter, stored: bytes, is_json: bool, name: str = ""
    ) -> object:
        try:
            if is_json:
                return parameter.typed.decode_json(stored)
            return parameter.typed.decode_tagged(stored)
        except Exception as error:
            raise self._invalid(
                name or parameter.name, f"is not {parameter.expected(error)}"
            ) from None

    def _invalid(self, name: str, problem: str) -> InvalidArguments:
        return InvalidArguments(f"argument {name!r} of task {self._task!r} {problem}", name)

    # ------------------------------------------------------------ annotations

    def parameter_at(self, index: int) -> Parameter:
        if index < len(self._positional):
            return self._parameters[self._positional[index]]
        return self._parameters[self._variadic[inspect.Parameter.VAR_POSITIONAL]]

    def parameter_named(self, name: str) -> Parameter:
        parameter = self.signature.parameters.get(name)
        if parameter is not None and parameter.kind in (
            inspect.Parameter.POSITIONAL_OR_KEYWORD,
            inspect.Parameter.KEYWORD_ONLY,
        ):
            return self._parameters[name]
        return self._parameters[self._variadic[inspect.Parameter.VAR_KEYWORD]]

    @cached_property
    def _parameters(self) -> dict[str, Parameter]:
        return {name: self._parameter(name) for name in self.signature.parameters}

    @cached_property
    def _result(self) -> Parameter:
        return self._parameter("return")

    @property
    def _result_type(self) -> TypedValues:
        """The result's type, or `Any` if its annotation is invalid, so that no result is lost."""
        try:
            return self._result.typed
        except InvalidTask:
            return value_type(self._serializer, Any)

    @cached_property
    def _annotations(self) -> dict[str, Any]:
        return self._type_hints(self._function)

    def _type_hints(self, annotated: Any) -> dict[str, Any]:
        try:
            return get_type_hints(annotated, include_extras=True)
        except (NameError, AttributeError, TypeError, SyntaxError) as error:
            raise InvalidTask(
                f"the annotations of task {self._task!r} cannot be evaluated: {error}; import "
                "the types that they use at run time, not only for a type checker"
            ) from None

    def _parameter(self, name: str) -> Parameter:
        annotation = self._annotations.get(name, Any)
        try:
            typed = TypedValues(self._serializer, annotation, is_argument=name != "return")
        except Exception as error:
            what = "the result" if name == "return" else f"argument {name!r}"
            raise InvalidTask(
                f"{what} of task {self._task!r} is {shown(annotation)}, which cannot be read: "
                f"{error}"
            ) from None
        return Parameter(name, annotation, typed, is_secret(annotation))


def _init_var_problem(parameter: Parameter, kind: type) -> str | None:
    """Explain why an expected class cannot be decoded, if its `__post_init__` needs an InitVar."""
    hook = getattr(kind, "__post_init__", None)
    expected = [
        class_of(record) for slot in parameter.typed.slot.reachable for record in slot.records
    ]
    if kind not in expected or not inspect.isfunction(hook):
        return None
    _self, *others = signature_of(hook).parameters.values()
    required = [x for x in others if x.default is x.empty and x.kind is x.POSITIONAL_OR_KEYWORD]
    if not required:
        return None
    return (
        f"the __post_init__ of {kind.__name__} requires the InitVar {required[0].name!r}, which is "
        "not stored, so a worker cannot rebuild the object; make it an ordinary field, or use it "
        "in a function that creates the object"
    )


def _type_name(value: object) -> str:
    return type(value).__qualname__
