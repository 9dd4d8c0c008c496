"""Results, progress and other values as bytes that every released version can read.

The work has already been done when a result is encoded, so a value that changes on the way is
stored anyway and the change is logged.

Every MessagePack reader must be able to read a result, so a result contains no extension types. A
result without an annotation should also keep its tuples, Decimals, UUIDs, dates and times.

MessagePack has several headers for a string or an array, and encoders use the shortest that fits.
A 32-bit header on a value that a shorter header would fit is therefore free to use as a hint. On an
array it means a tuple. On a string it means one of `_STRING_TYPES`, whose syntaxes do not overlap.
Other readers see an ordinary array or string. See docs/decisions/serialization.md.

The values of durable steps, signals and feed items are typed like the results of tasks.
Like signals, feed items are MessagePack whatever the App's serializer is, because the nodes convert
them to JSON for readers without the App.
"""

import inspect
import logging
import re
import warnings
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache, partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, cast, get_args, get_origin, get_type_hints
from uuid import UUID

import msgspec
from msgspec import Raw

from raftq.app.errors import ArgumentChangedWarning, InvalidArguments, InvalidStep, UnreadableResult
from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, shown, signature_of
from raftq.app.serialization.records import is_record, stored_fields
from raftq.app.serialization.round_trip import (
    EXACT,
    MISSING,
    ValueChange,
    changed,
    is_kept,
    lost_data,
)
from raftq.app.serialization.secrets import SecretMask
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.standard_types import dump_standard, stored_class
from raftq.app.serialization.type_tags import with_types
from raftq.app.serialization.typed_values import TypedValues, value_type, with_class_tags
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.steps import SECRET_VALUE_PREFIX
from raftq.protocol.wire.marks import (
    ARRAY_32,
    ARRAY_HEADERS,
    HEADER_32,
    MAP_HEADER_BYTES,
    exact_text,
    is_unset_key,
    join_map,
    may_have_marks,
    split_array,
    split_map,
)

_log = logging.getLogger(__name__)
_logged_changes: Final[set[tuple[str, str]]] = set()
"""The events and task names that this process has logged a change for."""
_STR_32: Final = 0xDB
_PLAIN_HEADERS: Final = frozenset({b"\xc4", b"\xc5", b"\xc6", b"\xd9", b"\xda"})
"""Begin a value that is only bytes or an ordinary string, which need not be searched."""
_HINT: Final = re.compile(rb"[\xdb\xdd]\x00\x00")
"""The start of a 32-bit header whose length fits 16 bits."""
_STRING_TYPES: Final = (Decimal, UUID, stored_class(date), stored_class(datetime), time, timedelta)
_MSGPACK: Final = MsgpackSerializer()
_encode: Final = msgspec.msgpack.Encoder().encode
_HINTED_BYTES_MAX: Final = limits.FEED_ITEM_BYTES_MAX - 256
"""Type hints are omitted above this size, which leaves space for encryption."""


def encode_kept(
    typed: TypedValues, value: object, bytes_max: int, form: object = None
) -> tuple[bytes, ValueChange | None]:
    """Encode a value so that as much as possible of it is restored.

    Args:
        typed: The type as which the value will be read.
        value: A result, or the value of a step, a signal or a progress report.
        bytes_max: The size limit. Type hints are omitted if they would exceed the limit.
        form: What to encode in place of the value. By default, `typed` decides.

    Returns:
        The bytes, and the first difference that a reader will see.

    Raises:
        TypeError, ValueError: The value cannot be encoded.
    """
    serializer = typed.serializer
    form = typed.adjusted(value) if form is None else form
    stored = serializer.encode(form)
    if not isinstance(serializer, MsgpackSerializer):
        return stored, None  # A custom format decides for itself what it preserves.
    if type(value) in EXACT or (not typed.has_integers and is_kept(value)):
        return stored, None
    read, change = MISSING, None
    with suppress(Exception):  # A value that does not fit its annotation is reported to the reader.
        read = typed.decode(stored)
        if (change := changed(value, read, typed.is_open)) is None:
            return stored, None
    form, stored, change = typed.repaired(value, read) or (form, stored, change)
    if change is None or not typed.is_open:
        return stored, change
    try:
        if serializer.tag_results:
            hinted = serializer.encode(with_types(form, serializer.encode))
        else:
            hinted = encode_with_hints(form, serializer.encode)
        if len(hinted) > bytes_max:
            return stored, change
        read = decode_kept(typed, hinted)
        return hinted, changed(value, read, typed.is_open)
    except Exception:  # For example, a constructor failed. The plain form is known to be readable.
        return stored, change


def hints_as_tags(serializer: Serializer, stored: bytes) -> bytes:
    """Convert the type hints of a stored result to the extensions that a decoder understands."""
    if not isinstance(serializer, MsgpackSerializer) or not has_hints(stored):
        return stored
    return serializer.encode(with_types(decode_with_hints(stored), serializer.encode))


def decode_kept(typed: TypedValues, stored: bytes) -> object:
    """Decode the bytes that `encode_kept` returned."""
    return typed.decode_tagged(hints_as_tags(typed.serializer, stored))


def log_change(event: str, task: str, change: ValueChange) -> None:
    """Log once per task that a stored value differs from the original; the value is not logged."""
    log_once(event, task, f"it {change.without_keys()}")


def log_once(event: str, task: str, reason: str) -> None:
    if (event, task) not in _logged_changes:
        _logged_changes.add((event, task))
        _log.warning(event, extra={"task_name": task, "reason": reason})


def pack_progress(serializer: Serializer, value: object, task: str, bytes_max: int) -> bytes:
    """Encode a progress value, or raise InvalidArguments or PayloadTooLarge."""
    try:
        stored, change = encode_kept(value_type(serializer, Any), value, bytes_max)
    except Exception as error:  # A custom serializer may raise anything.
        kind = type(value).__qualname__
        raise InvalidArguments(f"the progress ({kind}) cannot be stored: {error}") from None
    if len(stored) > bytes_max:
        raise PayloadTooLarge(
            f"the progress takes {len(stored)} bytes; at most {bytes_max} are "
            "allowed: report a summary, and store the details elsewhere"
        )
    if change is not None:
        log_change("progress_changes", task, change)
    return stored


def decode_untyped(serializer: Serializer, stored: bytes | None) -> object:
    """Decode a progress value or a result of unknown type; raise ValueError for foreign data."""
    return None if stored is None else serializer.decoder(Any)(hints_as_tags(serializer, stored))


def encode_with_hints(value: object, encode: Callable[[object], bytes]) -> bytes:
    """Encode a value as `encode` does, but with hints in the headers."""
    kind = stored_class(type(value))
    if kind in _STRING_TYPES and not (isinstance(value, datetime) and value.tzinfo):
        text: bytes = msgspec.to_builtins(value, enc_hook=dump_standard).encode()
        return HEADER_32.pack(_STR_32, len(text)) + text
    if kind is dict and not is_kept(value):
        entries = cast("dict[object, object]", value)
        hinted = partial(encode_with_hints, encode=encode)
        return join_map([(hinted(key), hinted(item)) for key, item in entries.items()])
    if kind in (list, tuple, set, frozenset) and not is_kept(value):
        parts = [encode_with_hints(item, encode) for item in cast("Collection[object]", value)]
        if kind is tuple:
            return HEADER_32.pack(ARRAY_32, len(parts)) + b"".join(parts)
        return encode([Raw(part) for part in parts])
    return encode(value)


def has_hints(stored: bytes) -> bool:
    """Return whether MessagePack bytes contain a header that is longer than necessary."""
    if stored[:1] in _PLAIN_HEADERS or _HINT.search(stored) is None:
        return False
    try:  # The same bytes can also occur inside a number or a binary value.
        return len(msgspec.msgpack.encode(msgspec.msgpack.decode(stored))) < len(stored)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return False  # The caller's own decoder reports invalid bytes.


def decode_with_hints(stored: bytes) -> object:
    """Decode valid MessagePack and restore the hinted types. A part with marks stays encoded."""
    if _HINT.search(stored) is None and not may_have_marks(stored):
        return msgspec.msgpack.decode(stored)
    is_hinted = _HINT.match(stored) is not None
    if stored[0] in ARRAY_HEADERS:
        items = [*map(decode_with_hints, split_array(stored))]
        return tuple(items) if is_hinted else items
    if stored[0] in MAP_HEADER_BYTES:
        pairs = split_map(stored)
        if any(is_unset_key(key) for key, _ in pairs):
            return Raw(stored)
        return {_hashable(decode_with_hints(key)): decode_with_hints(item) for key, item in pairs}
    value = msgspec.msgpack.decode(stored)
    return _parse(value) if is_hinted else value


def _hashable(key: object) -> object:
    """Convert arrays in a key to tuples, as msgspec does."""
    if isinstance(key, list | tuple):
        return tuple(map(_hashable, cast("Collection[object]", key)))
    return key


def _parse(text: str) -> object:
    for kind in cast("tuple[Any, ...]", _STRING_TYPES):
        with suppress(msgspec.ValidationError):
            return msgspec.convert(text, kind)
    return text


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
