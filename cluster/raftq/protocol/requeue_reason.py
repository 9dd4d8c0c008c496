"""Records why a worker requeued a task that it cannot decode.

A requeue has no field for a reason, so the worker stores it as the task's progress, which all
versions of nodes and clients keep and show.
"""

from typing import Final

import msgspec

_PREFIX: Final = "given back: "
_REASON_CHARACTERS_MAX: Final = 900
"""A reason of this length fits into the progress limit with any serializer."""


def to_progress(reason: str) -> str:
    return _PREFIX + reason[:_REASON_CHARACTERS_MAX].encode(errors="replace").decode()


def from_progress(progress: bytes | None) -> str:
    """Return the reason in a MessagePack or JSON progress value, or an empty string."""
    if progress is None or _PREFIX.encode() not in progress:
        return ""
    for decode in (msgspec.msgpack.decode, msgspec.json.decode):
        try:
            text = decode(progress, type=str)
        except msgspec.MsgspecError, UnicodeDecodeError:
            continue
        return text.removeprefix(_PREFIX) if text.startswith(_PREFIX) else ""
    return ""
