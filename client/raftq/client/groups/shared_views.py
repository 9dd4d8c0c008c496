"""What a process knows about each installation with extra groups, for all of its clients.

Only the home group lists the other groups, so a client that first connects while it is down needs
the table from another client. A forked process inherits these views. The processes of one worker
exchange them through a nameless file. See docs/decisions/groups.md.

Any thread or signal handler may call this module, so it takes no locks. An update that is lost in a
race is repeated when the table is next read.
"""

import os
import struct
import sys
import zlib
from contextlib import suppress
from hashlib import sha256
from typing import Final

import msgspec
from msgspec import Struct

from raftq.client.transport.forks import after_fork
from raftq.common.nameless_files import nameless_file
from raftq.protocol.groups import GroupTable

VIEWS_MAX: Final = 64
"""The number of views that a process keeps. The one that was updated longest ago is evicted."""
_HEADER: Final = struct.Struct(">II")
"""The length and the checksum of the file's content."""
_READS_MAX: Final = 3
"""A read that overlaps with another process's write fails the checksum, and is repeated."""


class Health(Struct, frozen=True):
    """Whether a group failed when a client last used it."""

    is_failing: bool
    at: float


class SharedView(Struct, frozen=True):
    """One installation. Times are those of `time.monotonic`, which all processes share."""

    table: GroupTable
    read_at: float
    health: dict[int, Health]
    updated_at: float


_views: Final[dict[str, SharedView]] = {}
_descriptor: int | None = None
_loaded_header = b""

latest: Final = _views.get
"""Return the view with a key from `key_of`, or None."""


def key_of(*connection: object) -> str:
    """Return the key of the clients with these addresses and credentials, which it conceals."""
    return sha256(repr(connection).encode()).hexdigest()


def is_empty() -> bool:
    return not _views


def publish(key: str, view: SharedView) -> None:
    load()
    _keep(key, view)
    _store()


def _keep(key: str, view: SharedView) -> None:
    _views[key] = view
    if len(views := _views.copy()) > VIEWS_MAX:
        _views.pop(min(views, key=lambda other: views[other].updated_at), None)


def descriptor() -> int | None:
    """Return the file to pass to a new process, or None if the system cannot provide one."""
    global _descriptor
    if _descriptor is None:
        _descriptor = nameless_file("raftq-groups")
        _store()
    return _descriptor


def attach(inherited: int | None) -> None:
    """Exchange views through the `descriptor` of the process that started this one."""
    global _descriptor
    if inherited is not None:
        os.set_inheritable(inherited, False)
        _descriptor = inherited
        load()


def load() -> None:
    """Take over the newer views of the other processes."""
    global _loaded_header
    if _descriptor is None or sys.platform == "win32":  # Only workers have the file.
        return
    with suppress(OSError, msgspec.DecodeError):  # The home group has the same information.
        for _ in range(_READS_MAX):
            header = os.pread(_descriptor, _HEADER.size, 0)
            if header == _loaded_header or len(header) < _HEADER.size:
                return
            size, checksum = _HEADER.unpack(header)
            content = os.pread(_descriptor, size, _HEADER.size)
            if zlib.crc32(content) == checksum:
                views = msgspec.msgpack.decode(content, type=dict[str, SharedView])
                for key, view in views.items():
                    if (own := _views.get(key)) is None or own.updated_at < view.updated_at:
                        _keep(key, view)
                _loaded_header = header
                return


def _store() -> None:
    if _descriptor is not None and _views and sys.platform != "win32":
        content = msgspec.msgpack.encode(_views.copy())
        with suppress(OSError):
            os.pwrite(_descriptor, _HEADER.pack(len(content), zlib.crc32(content)) + content, 0)


def _detach() -> None:
    """Stop using the file in a forked child, which may close it and reuse its number."""
    global _descriptor
    _descriptor = None


after_fork(_detach)
