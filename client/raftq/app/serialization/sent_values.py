"""Encodes what a task or a client sends to others: progress, messages and feed items.

Like signals, feed items are MessagePack whatever the App's serializer is, because the nodes convert
them to JSON for readers without the App.
"""

from contextlib import suppress
from typing import Any, Final

from raftq.app.serialization.round_trip import (
    Damage,
    is_kept,
)
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.typed_values import (
    has_union_fields,
    value_type,
    with_class_tags,
)
from raftq.app.serialization.value_channels import (
    ITEM,
    MESSAGE,
    PROGRESS,
    StoringApp,
    StoringRun,
)
from raftq.app.serialization.value_check import changes_as_own_class
from raftq.app.serialization.value_types import MSGPACK, for_signals
from raftq.protocol import limits
from raftq.protocol.errors import PayloadTooLarge

_HINTED_BYTES_MAX: Final = limits.FEED_ITEM_BYTES_MAX - 256
"""Type hints are omitted above this size, which leaves space for encryption."""


def pack_progress(
    serializer: Serializer, value: object, task: str, bytes_max: int, run: StoringRun | None = None
) -> bytes:
    """Encode a progress value, or raise InvalidArguments or PayloadTooLarge."""
    stored = PROGRESS.encode(value_type(serializer, Any), value, bytes_max, "", task, run)
    if len(stored) > bytes_max:
        raise PayloadTooLarge(
            f"the progress takes {len(stored)} bytes; at most {bytes_max} are "
            "allowed: report a summary, and store the details elsewhere"
        )
    return stored


def encode_message(
    serializer: Serializer, topic: str, value: object, app: StoringApp
) -> tuple[bytes, bytes | None]:
    """Encode a published argument without class tags, and also with them if it has unions.

    A listener may be in an App without this one's hooks, so only a value that needs them uses them.
    """
    used, stored = MSGPACK, None
    if type(serializer) is MsgpackSerializer and serializer._encode_hook is not None:
        with suppress(Exception):  # The first encoding is kept, because it consumes any iterator.
            stored = used.encode(value)
        if stored is None or (_loses_data(used, value) and not _loses_data(serializer, value)):
            used, stored = serializer, None
    checked = MESSAGE.encode(value_type(used, Any), value, 0, topic, app=app)
    stored = stored or checked
    return stored, used.encode(with_class_tags(used, value)) if has_union_fields(value) else None


def _loses_data(serializer: Serializer, value: object) -> bool:
    return any(x.damage is not Damage.CHANGED for x in changes_as_own_class(serializer, value))


def encode_item(
    serializer: Serializer, name: str, value: object, task: str, run: StoringRun | None
) -> bytes:
    """Encode an item's value, or raise InvalidArguments."""
    with suppress(ValueError, RecursionError):  # The channel reports the error.
        if is_kept(value):
            return MSGPACK.encode(value)
    untyped = value_type(for_signals(serializer), Any)
    return ITEM.encode(untyped, value, _HINTED_BYTES_MAX, name, task, run)
