"""The values of durable steps, signals and feed items, which are typed like the results of tasks.

Like signals, feed items are MessagePack whatever the App's serializer is, because the nodes convert
them to JSON for readers without the App.
"""

import inspect
import warnings
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, cast, get_args, get_origin, get_type_hints

import msgspec

from raftq.app.errors import ArgumentChangedWarning, InvalidArguments, InvalidStep, UnreadableResult
from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, shown, signature_of
from raftq.app.serialization.records import is_record, stored_fields
from raftq.app.serialization.round_trip import ValueChange, is_kept, lost_data
from raftq.app.serialization.secrets import SecretMask
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.stored_results import decode_kept, encode_kept, log_change
from raftq.app.serialization.typed_values import value_type, with_class_tags
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.steps import SECRET_VALUE_PREFIX
from raftq.protocol.wire.marks import exact_text

_MSGPACK: Final = MsgpackSerializer()
_encode: Final = msgspec.msgpack.Encoder().encode
_HINTED_BYTES_MAX: Final = limits.FEED_ITEM_BYTES_MAX - 256
"""Type hints are omitted above this size, which leaves space for encryption."""


class ValueType:
    """Encodes and decodes the values of one annotation. None is stored as no bytes."""

    def __init__(self, serializer: Serializer, annotation: Any) -> None:
        self._typed = value_type(serializer, Any if annotation is object else annotation)
        self._is_secret = self._typed.is_secret

    def encode(
        self,
        step: str,
        value: object,
        task: str,
        secrets: SecretMask,
        bytes_max: int = limits.STEP_BYTES_MAX,
    ) -> bytes:
        """Encode a step's value, and flag it if it must not be displayed. Raise InvalidStep."""
        if value is None:
            return b""
        try:
            stored, change = encode_kept(self._typed, value, bytes_max)
        except Exception as error:  # A custom serializer may raise anything.
            kind = type(value).__qualname__
            raise InvalidStep(
                f"the value of step {step!r} ({kind}) cannot be stored: {error}"
            ) from None
        if change is not None:
            log_change("step_value_changes", task, change)
        if self._is_secret or (secrets and secrets.value(value) is not value):
            return SECRET_VALUE_PREFIX + stored
        return stored

    def decode(self, stored: bytes, kind: str, name: str) -> Any:
        """Decode the value of a "step", "signal" or "item", or raise UnreadableResult."""
        if not stored:
            if kind == "step":
                return None
            stored = msgspec.msgpack.encode(None)  # A sender may have left out a required value.
        plain = stored.removeprefix(SECRET_VALUE_PREFIX)
        try:
            if kind != "step" and exact_text(plain) is not None:
                return self._typed.decode_json(plain)
            return decode_kept(self._typed, plain)
        except Exception as error:
            if kind != "step":  # The CLI and HTTP send JSON, in which bytes and keys are strings.
                with suppress(Exception):
                    return self._typed.decode_json(plain)
            expected = shown(self._typed.annotation)
            reason = "" if self._is_secret or plain != stored else f": {error}"
            raise UnreadableResult(
                f"the value of {kind} {name!r} is not {expected}{reason}", plain
            ) from None


def step_type(serializer: Serializer, step: str, function: Callable[..., object]) -> ValueType:
    """Return the type of a step's value by its function's annotation, or raise InvalidStep."""
    try:
        return ValueType(serializer, _return_annotation(function))
    except Exception as error:
        raise InvalidStep(
            f"the return annotation of step {step!r} cannot be used: {error}; annotate a type that "
            "can be a task's result, and import it at run time"
        ) from None


def signal_type(serializer: Serializer, annotation: Any) -> ValueType:
    """Return the type of a signal's value, or raise InvalidStep."""
    try:
        return ValueType(_for_signals(serializer), annotation)
    except Exception as error:
        raise InvalidStep(f"a signal cannot be read as {shown(annotation)}: {error}") from None


def described_type(annotation: Any) -> str:
    """Describe a signal's type to the person who sends it, as in "Decision(by: str, ok: bool)"."""
    if annotation is Any or annotation is object:
        return ""
    text = shown(annotation)
    if is_record(annotation):
        with suppress(Exception):  # Receiving the signal reports an invalid type.
            fields = [f"{x.key}: {shown(x.annotation)}" for x in stored_fields(annotation)]
            text = f"{annotation.__name__}({', '.join(fields)})"
    return text[: limits.SIGNAL_TYPE_CHARACTERS_MAX]


def encode_signal(
    serializer: Serializer, name: str, value: object, bytes_max: int = limits.SIGNAL_BYTES_MAX
) -> bytes:
    """Encode a signal's value, or raise InvalidArguments or PayloadTooLarge."""
    if value is None:
        return b""
    used = _for_signals(serializer)
    try:
        stored = _encode_signal(used, value, bytes_max)
    except Exception as error:
        kind = type(value).__qualname__
        raise InvalidArguments(
            f"the value of signal {name!r} ({kind}) cannot be sent: {error}"
        ) from None
    if (loss := _lost_in_signal(used, value, stored)) is not None:
        message = f"the value of signal {name!r} ({type(value).__qualname__}) {loss.without_keys()}"
        warnings.warn(message, ArgumentChangedWarning, stacklevel=3)
    if len(stored) > bytes_max:
        raise PayloadTooLarge(
            f"the value of signal {name!r} takes {len(stored)} bytes, and the limit is "
            f"{bytes_max}: store it elsewhere and send a reference"
        )
    return stored


def _encode_signal(serializer: MsgpackSerializer, value: object, limit: int) -> bytes:
    """Encode a value, with the names of its classes if the result stays within `limit` bytes.

    The sender does not know the receiver's annotation, which may be a union of those classes.
    """
    untyped = value_type(serializer, Any)
    stored, _ = encode_kept(untyped, value, limit)
    if serializer.tag_results or is_kept(value):
        return stored  # It already names its classes, or is plain data.
    tagged, _ = encode_kept(untyped, value, limit, with_class_tags(serializer, value))
    return tagged if len(tagged) <= limit else stored


def _lost_in_signal(serializer: Serializer, value: object, stored: bytes) -> ValueChange | None:
    """Return what a record would lose if it were received as its own class, such as a secret."""
    if is_record(type(value)):
        with suppress(Exception):  # The receiver may use another type.
            read = decode_kept(value_type(serializer, type(value)), stored)
            return lost_data(value, read, serializer.encode)
    return None


def _for_signals(serializer: Serializer) -> MsgpackSerializer:
    """Signals are always MessagePack, because programs without the App send them too."""
    return serializer if isinstance(serializer, MsgpackSerializer) else _MSGPACK


def _return_annotation(function: Any) -> Any:
    """Evaluate only the return annotation, because the arguments of a step are never stored."""
    while isinstance(function, partial) or hasattr(function, "__wrapped__"):
        is_partial = isinstance(function, partial)
        wrapper = cast(Any, function)
        function = wrapper.func if is_partial else inspect.unwrap(wrapper)
    if isinstance(function, type):
        return function
    if type(function) is not FunctionType and not inspect.isroutine(function):
        function = function.__call__
    function = function.__func__ if type(function) is MethodType else function
    # A cached local function would keep its variables alive, and is rarely used again.
    is_global = type(function) is FunctionType and "<locals>" not in function.__qualname__
    return _cached_annotation(function) if is_global else _evaluated_annotation(function)


def _evaluated_annotation(function: Any) -> Any:
    """Return a function's awaited return type, without evaluating its parameters' annotations."""
    try:
        annotation = getattr(function, "__annotations__", {}).get("return", Any)
    except NameError:  # From Python 3.14 on, this evaluates the parameters' annotations too.
        annotation = signature_of(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    if not isinstance(annotation, type) and annotation is not Any:
        # Resolve strings, as in `list["Order"]`, on a stand-in that has no other annotations.
        holder = SimpleNamespace(__annotations__={"return": annotation})
        names = getattr(function, "__globals__", {})
        annotation = get_type_hints(holder, names, include_extras=True)["return"]
    if get_origin(annotation) in (Awaitable, Coroutine):
        return get_args(annotation)[-1]
    return annotation


_cached_annotation: Final = lru_cache(CLASSES_CACHED_MAX)(_evaluated_annotation)


def encode_item(serializer: Serializer, name: str, value: object) -> bytes:
    """Encode an item's value, or raise InvalidArguments."""
    try:
        if type(value) is str or is_kept(value):  # Plain data needs no type hints.
            return _encode(value)
        return _encode_signal(_for_signals(serializer), value, _HINTED_BYTES_MAX)
    except Exception as error:  # An encode hook may raise anything.
        kind = type(value).__qualname__
        raise InvalidArguments(f"the item {name!r} ({kind}) cannot be stored: {error}") from None


def item_decoder(serializer: Serializer, annotation: Any) -> Callable[[str, bytes], Any]:
    """Return a function that decodes the value of a named item, or raises UnreadableResult.

    Raises:
        InvalidRequest: The type is not supported.
    """
    try:
        kind = signal_type(serializer, annotation)
    except InvalidRequest:
        raise InvalidRequest(
            f"a feed item cannot be read as {shown(annotation)}: use a type that can be a task's "
            "result"
        ) from None
    return lambda name, stored: kind.decode(stored, "item", name)
