"""Results and progress as bytes that every released version can read.

The work has already been done when a result is encoded, so a value that changes on the way is
stored anyway and the change is logged.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raftq.app.errors import InvalidArguments
from raftq.app.serialization.round_trip import EXACT, MISSING, ValueChange, changed, is_kept
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.slots import ClassMismatch
from raftq.app.serialization.type_hints import decode_with_hints, encode_with_hints, has_hints
from raftq.app.serialization.type_tags import with_types
from raftq.app.serialization.typed_values import TypedValues, value_type
from raftq.protocol import limits
from raftq.protocol.errors import PayloadTooLarge

_log = logging.getLogger(__name__)
_logged_changes: Final[set[tuple[str, str]]] = set()
"""The events and task names that this process has logged a change for."""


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
        read = decode_tagged(serializer, typed.decode, hints_as_tags(serializer, hinted))
        return hinted, changed(value, read, typed.is_open)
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
    except ClassMismatch:
        raise
    except Exception:
        if decode is (decode_any := serializer.decoder(Any)):
            raise  # The value can contain objects, whose validators must not run again.
        plain = serializer.encode(decode_any(stored))
        if plain == stored:
            raise
        return decode(plain)


def log_change(event: str, task: str, change: ValueChange) -> None:
    """Log once per task that a stored value differs from the original; the value is not logged."""
    log_once(event, task, f"it {change.without_keys()}")


def log_once(event: str, task: str, reason: str) -> None:
    if (event, task) not in _logged_changes:
        _logged_changes.add((event, task))
        _log.warning(event, extra={"task_name": task, "reason": reason})


def pack_progress(
    serializer: Serializer,
    value: object,
    task: str = "",
    bytes_max: int = limits.PROGRESS_BYTES_MAX,
) -> bytes:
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
