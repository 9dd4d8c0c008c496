"""Records the exception of a failed step, and rebuilds it for a replay.

A record holds names of classes and the state of objects: the exception, its causes, and the objects
that they refer to. Recording runs no property, so it cannot consume a response or query a database.
Rebuilding imports nothing and runs no `__init__`. It gives that state to new instances of classes
that are already loaded, so their properties and methods work as they did the first time.
"""

import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

import msgspec

from raftq.app.durable.failures.exceptions.format import Error
from raftq.app.durable.failures.exceptions.reader import read_error
from raftq.app.durable.failures.exceptions.unstored import MissingClass, ValuePath, internal_access
from raftq.app.durable.failures.exceptions.writer import ErrorWriter, SizeLimits

RECORD_BYTES_MAX: Final = 16 * 1024
_UNCOMPRESSED_BYTES_MAX: Final = 4 * 1024 * 1024
_ONLY_CLASS: Final = SizeLimits(object_depth_max=0, string_length_max=0, items_max=0)
_DETAIL_LEVELS: Final = (
    SizeLimits(object_depth_max=3, string_length_max=64 * 1024, items_max=1_000),
    SizeLimits(object_depth_max=3, string_length_max=8 * 1024, items_max=200),
    SizeLimits(object_depth_max=2, string_length_max=2 * 1024, items_max=50),
    SizeLimits(object_depth_max=1, string_length_max=256, items_max=10),
    _ONLY_CLASS,
)
"""A record has the first of these levels of detail that fits."""
_decoder: Final = msgspec.msgpack.Decoder(Error)


def record_of(error: BaseException, *, only_class: bool = False) -> bytes:
    """Serialize an exception in at most RECORD_BYTES_MAX bytes. This never raises an `Exception`.

    It tries ever lower levels of detail until one fits. If none does, the record is empty, which
    `rebuild` reports as unreadable.

    Args:
        only_class: Use the lowest level of detail at once. That level keeps the classes of the
            exception and its causes, and small attributes such as `errno = 2`. The only text that
            it keeps is the short message of an exception group.
    """
    detail_levels = (_ONLY_CLASS,) if only_class else _DETAIL_LEVELS
    for detail in detail_levels:
        # `error` may itself come from a replay. Touching its missing parts must not end the run.
        with suppress(Exception), internal_access():
            uncompressed = msgspec.msgpack.encode(ErrorWriter(detail).encode_error(error))
            if len(uncompressed) <= _UNCOMPRESSED_BYTES_MAX:
                record = zlib.compress(uncompressed)
                if len(record) <= RECORD_BYTES_MAX:
                    return record
    return b""


def rebuild(
    record: bytes,
    on_unstored: Callable[[str], NoReturn],
    on_missing_class: Callable[[str], None] = lambda _: None,
) -> BaseException:
    """Return a new exception that behaves like the recorded one.

    Args:
        on_unstored: Must raise. If the task later reads `error.response.raw`, which was not stored,
            it is called with "HTTPError.response.raw". It is called at once if the whole exception
            is unavailable, because the record is unreadable or its class was removed or renamed.
        on_missing_class: Called just before `on_unstored`, with the name of a class, if the only
            problem is that this process lacks that class.
    """
    name_to_report = "exception"  # An unreadable record does not even reveal the class's name.
    with suppress(Exception), internal_access():  # Any error is reported by `on_unstored` below.
        uncompressed = zlib.decompressobj().decompress(record, _UNCOMPRESSED_BYTES_MAX)
        error = _decoder.decode(uncompressed)
        class_name = error.mro[0].name
        name_to_report = str(class_name)
        short_name = class_name.qualname.rpartition(".")[2]
        try:
            return read_error(error, ValuePath(short_name, on_unstored, on_missing_class))
        except MissingClass as missing:  # The exception's own class, or that of a group's member.
            name_to_report = str(missing)
            on_missing_class(name_to_report)
    on_unstored(name_to_report)
