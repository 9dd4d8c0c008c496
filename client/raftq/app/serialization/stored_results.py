"""Results and progress as bytes that every released version can read.

The work has already been done when a result is encoded, so a value that changes on the way is
stored anyway and the change is logged.
"""

import logging
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftq.app.errors import InvalidArguments
from raftq.app.serialization.round_trip import ValueChange, changed, is_kept
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.type_hints import decode_with_hints, encode_with_hints, has_hints
from raftq.app.serialization.type_tags import with_types
from raftq.protocol import limits
from raftq.protocol.errors import PayloadTooLarge

_log = logging.getLogger(__name__)
Reading: TypeAlias = tuple[Callable[[bytes], object], bool]
"""The decoder for an annotation, and whether the annotation leaves the type unspecified."""
_logged_changes: Final[set[tuple[str, str]]] = set()
"""The events and task names that this process has logged a change for."""


def encode_kept(
    serializer: Serializer, value: object, reading: Callable[[], Reading], bytes_max: int
) -> tuple[bytes, ValueChange | None]:
    """Encode a value so that as much as possible of it is restored.

    Args:
        serializer: Encodes the value.
        value: A result or a progress value.
        reading: Returns how the value will be read.
        bytes_max: The size limit. Type information is omitted if it would exceed the limit.

    Returns:
        The bytes, and the first difference that a reader will see.

    Raises:
        TypeError, ValueError: The value cannot be encoded.
    """
    stored = serializer.encode(value)
    if is_kept(value) or not isinstance(serializer, MsgpackSerializer):
        return stored, None  # A custom format decides for itself what it preserves.
    decode, is_open = reading()
    try:
        change = changed(value, decode(stored), is_open)
    except Exception:  # The value does not fit its annotation, which is reported to the reader.
        return stored, None
    if change is None or not is_open:
        return stored, change
    try:
        if serializer.tag_results:
            typed = serializer.encode(with_types(value, serializer.encode))
        else:
            typed = encode_with_hints(value, serializer.encode)
        if len(typed) > bytes_max:
            return stored, change
        read = decode_tagged(serializer, decode, hints_as_tags(serializer, typed))
        return typed, changed(value, read, is_open)
    except Exception:  # For example, a constructor failed. The plain form is known to be readable.
        return stored, change


def hints_as_tags(serializer: Serializer, stored: bytes) -> bytes:
    """Convert the type hints of a stored result to the extensions that a decoder understands."""
    if not isinstance(serializer, MsgpackSerializer) or not has_hints(stored):
        return stored
    return serializer.encode(with_types(decode_with_hints(stored), serializer.encode))


def decode_tagged(
    serializer: Serializer, decode: Callable[[bytes], object], stored: bytes
) -> object:
    """Decode by an annotation, without the type tags if the annotation does not accept them."""
    try:
        return decode(stored)
    except Exception:
        plain = serializer.encode(serializer.decoder(Any)(stored))
        if plain == stored:
            raise
        return decode(plain)


def log_change(event: str, task: str, change: ValueChange) -> None:
    """Log once per task that a stored value differs from the original; the value is not logged."""
    if (event, task) not in _logged_changes:
        _logged_changes.add((event, task))
        _log.warning(event, extra={"task_name": task, "reason": f"it {change.without_keys()}"})


def pack_progress(serializer: Serializer, value: object, task: str = "") -> bytes:
    """Encode a progress value, or raise InvalidArguments or PayloadTooLarge."""
    try:
        stored, change = encode_kept(
            serializer, value, lambda: (serializer.decoder(Any), True), limits.PROGRESS_BYTES_MAX
        )
    except Exception as error:  # A custom serializer may raise anything.
        kind = type(value).__qualname__
        raise InvalidArguments(f"the progress ({kind}) cannot be stored: {error}") from None
    if len(stored) > limits.PROGRESS_BYTES_MAX:
        raise PayloadTooLarge(
            f"the progress takes {len(stored)} bytes; at most {limits.PROGRESS_BYTES_MAX} are "
            "allowed: report a summary, and store the details elsewhere"
        )
    if change is not None:
        log_change("progress_changes", task, change)
    return stored


def decode_untyped(serializer: Serializer, stored: bytes | None) -> object:
    """Decode a progress value or a result of unknown type; raise ValueError for foreign data."""
    return None if stored is None else serializer.decoder(Any)(hints_as_tags(serializer, stored))
