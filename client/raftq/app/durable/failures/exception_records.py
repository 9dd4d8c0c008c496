"""Records the exception of a failed step, and rebuilds it for a replay.

A record holds names of classes and the state of objects: the exception, its causes, and the objects
that they refer to. Recording runs no property, so it cannot consume a response or query a database.
Rebuilding imports nothing and runs no `__init__`. It gives that state to new instances of classes
that are already loaded, so their properties and methods work as they did the first time.
"""

import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from raftq.app.durable.failures.exceptions.format import Error
from raftq.app.durable.failures.exceptions.reader import read_error
from raftq.app.durable.failures.exceptions.unstored import MissingClass, OnUnstored, Origin, probing
from raftq.app.durable.failures.exceptions.writer import Detail, ErrorWriter

RECORD_BYTES_MAX: Final = 16 * 1024
_EXPANDED_BYTES_MAX: Final = 4 * 1024 * 1024
_ONLY_CLASS: Final = Detail(depth=0, length=0, items=0)
_DETAILS: Final = (
    Detail(depth=3, length=64 * 1024, items=1_000),
    Detail(depth=3, length=8 * 1024, items=200),
    Detail(depth=2, length=2 * 1024, items=50),
    Detail(depth=1, length=256, items=10),
    _ONLY_CLASS,
)
"""A record has the first of these levels of detail that fits."""
_decoder: Final = msgspec.msgpack.Decoder(Error)


def record_of(error: BaseException, *, only_class: bool = False) -> bytes:
    """Return a record of at most RECORD_BYTES_MAX bytes. This never raises an `Exception`.

    It tries ever lower levels of detail until one fits. If none does, the record is empty, which
    `rebuild` reports as unreadable.

    Args:
        only_class: Keep only numbers and classes, including those of causes and group members.
    """
    for detail in (_ONLY_CLASS,) if only_class else _DETAILS:
        # `probing` makes a placeholder in a replayed exception raise instead of ending the run.
        with suppress(Exception), probing():
            expanded = msgspec.msgpack.encode(ErrorWriter(detail).error(error))
            if len(expanded) <= _EXPANDED_BYTES_MAX:
                record = zlib.compress(expanded)
                if len(record) <= RECORD_BYTES_MAX:
                    return record
    return b""


def rebuild(
    record: bytes, on_unstored: OnUnstored, on_missing_class: Callable[[str], None] = lambda _: None
) -> BaseException:
    """Return a new exception that behaves like the recorded one.

    Args:
        on_unstored: Called with a dotted name, such as `HTTPError.response.raw`, when code uses
            something that the original had and the record lacks. This function itself calls it if
            the record is unreadable, or if its class was removed or renamed without an alias: a
            base class would silently select another `except` clause.
        on_missing_class: Called first, with the name of a class, if the record is complete and this
            process lacks that class.
    """
    unavailable = "exception"  # What to report on failure. It gets more precise along the way.
    # Under `probing`, a placeholder that the rebuilding itself uses does not call `on_unstored`.
    with suppress(Exception), probing():
        expanded = zlib.decompressobj().decompress(record, _EXPANDED_BYTES_MAX)
        error = _decoder.decode(expanded)
        class_name = error.classes[0].name
        unavailable = str(class_name)
        short_name = class_name.qualname.rpartition(".")[2]
        try:
            return read_error(error, Origin(short_name, on_unstored, on_missing_class))
        except MissingClass as missing:  # It may be that of a group's member.
            unavailable = str(missing)
            on_missing_class(unavailable)
    on_unstored(unavailable)  # The block has failed. This call raises.
