"""Bytes that a replica may keep on its disk while its memory is short.

Each replica decides for itself, so no response, hash or dump may depend on where the bytes are.
`len(blob)` is free, and `bytes(blob)` may read a file. See docs/decisions/task-storage.md.
"""

from collections.abc import Callable
from typing import Protocol, TypeAlias


class Spilled(Protocol):
    """Refers to bytes on the disk, which are deleted after this object."""

    def __len__(self) -> int: ...

    def __bytes__(self) -> bytes:
        """Read the bytes. If they are lost, stop the node and raise `MemoryError`."""
        ...


Blob: TypeAlias = bytes | Spilled
Spill: TypeAlias = Callable[[bytes], Blob]
"""Returns its argument or a replacement for it, and never raises."""


def keep_in_memory(data: bytes) -> Blob:
    return data


def spilled_bytes(blob: Blob | None) -> int:
    return 0 if blob is None or isinstance(blob, bytes) else len(blob)


def read_optional(blob: Blob | None) -> bytes | None:
    return None if blob is None else bytes(blob)
