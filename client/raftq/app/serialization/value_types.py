"""The types of the values of steps, signals and feed items, which work like those of results."""

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import msgspec

from raftq.app.errors import (
    InvalidStep,
    UnreadableResult,
)
from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, shown
from raftq.app.serialization.records import is_record, stored_fields
from raftq.app.serialization.return_annotations import return_annotation
from raftq.app.serialization.secrets import SecretMask
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.type_hints import decode_kept, hints_as_tags
from raftq.app.serialization.typed_values import (
    value_type,
)
from raftq.app.serialization.value_channels import SIGNAL, STEP, StoringApp, StoringRun
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.steps import SECRET_VALUE_PREFIX
from raftq.protocol.wire.marks import (
    exact_text,
)

MSGPACK: Final = MsgpackSerializer()


def decode_untyped(serializer: Serializer, stored: bytes | None) -> object:
    """Decode a progress value or a result of unknown type; raise ValueError for foreign data."""
    return None if stored is None else serializer.decoder(Any)(hints_as_tags(serializer, stored))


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
        run: StoringRun | None = None,
    ) -> bytes:
        """Encode a step's value, and flag it if it must not be displayed. Raise InvalidStep."""
        if value is None:
            return b""
        stored = STEP.encode(self._typed, value, bytes_max, step, task, run)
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


_cached_value_type: Final[Callable[..., ValueType]] = lru_cache(CLASSES_CACHED_MAX)(ValueType)


def step_type(serializer: Serializer, step: str, function: Callable[..., object]) -> ValueType:
    """Return the type of a step's value by its function's annotation, or raise InvalidStep."""
    try:
        annotation = return_annotation(function)
        try:
            return _cached_value_type(serializer, annotation)
        except TypeError:  # One of the two cannot be hashed, or the type is unsupported.
            return ValueType(serializer, annotation)
    except Exception as error:
        raise InvalidStep(
            f"the return annotation of step {step!r} cannot be used: {error}; annotate a type that "
            "can be a task's result, and import it at run time"
        ) from None


def signal_type(serializer: Serializer, annotation: Any) -> ValueType:
    """Return the type of a signal's value, or raise InvalidStep."""
    try:
        return ValueType(for_signals(serializer), annotation)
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
    serializer: Serializer,
    name: str,
    value: object,
    bytes_max: int = limits.SIGNAL_BYTES_MAX,
    app: StoringApp | None = None,
) -> bytes:
    """Encode a signal's value, or raise InvalidArguments or PayloadTooLarge."""
    if value is None:
        return b""
    untyped = value_type(for_signals(serializer), Any)
    stored = SIGNAL.encode(untyped, value, bytes_max, name, app=app)
    if len(stored) > bytes_max:
        raise PayloadTooLarge(
            f"the value of signal {name!r} takes {len(stored)} bytes, and the limit is "
            f"{bytes_max}: store it elsewhere and send a reference"
        )
    return stored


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


def for_signals(serializer: Serializer) -> MsgpackSerializer:
    """Signals are always MessagePack, because programs without the App send them too."""
    return serializer if isinstance(serializer, MsgpackSerializer) else MSGPACK
