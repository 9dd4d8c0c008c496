"""Adapter for the C functions that Python does not wrap: the memory allocators and `prctl`."""

import ctypes
import os
import re
import signal
import sys
from collections.abc import Callable
from typing import Final

_LIBC = ctypes.CDLL(None)
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_SET_PARENT_DEATH_SIGNAL: Final = 1
"""PR_SET_PDEATHSIG of Linux' prctl(2)."""


def find_trim() -> Callable[[int], int] | None:
    """Return glibc's malloc_trim, which releases freed pages, or None with another C library."""
    return getattr(_LIBC, "malloc_trim", None)


def set_malloc_thresholds(*, mmap_bytes: int, trim_bytes: int) -> None:
    """Set the sizes from which glibc maps a block on its own, and releases the top of the heap."""
    _LIBC.mallopt(_M_MMAP_THRESHOLD, mmap_bytes)
    _LIBC.mallopt(_M_TRIM_THRESHOLD, trim_bytes)


def use_one_arena() -> None:
    """Make new threads share glibc's main heap, the only one whose top malloc_trim releases."""
    if find_trim() is not None:
        _LIBC.mallopt(_M_ARENA_MAX, 1)


class _HeapInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = (("fields", ctypes.c_size_t * 10),)


def free_heap_bytes() -> int:
    """Return the memory that malloc has mapped and can reuse, or 0 without glibc 2.33 or newer."""
    if (mallinfo := getattr(_LIBC, "mallinfo2", None)) is None:
        return 0
    mallinfo.restype = _HeapInfo
    return int(mallinfo().fields[8])  # This is `fordblks`, the total size of the free blocks.


def free_pool_bytes() -> int:
    """Return the memory that Python keeps for future small objects, or 0 if that is unknown."""
    return _pool_figure(b"unused pools|available blocks")


def unused_pool_bytes() -> int:
    """Return the part of `free_pool_bytes` whose pages hold no object."""
    return _pool_figure(b"unused pools")


def _pool_figure(labels: bytes) -> int:
    """Return the sum of the figures whose labels match a pattern.

    Only the report of `sys._debugmallocstats` has them. That function writes to stderr, so
    this calls its C implementation, as memory profilers do.
    """
    write_report = getattr(ctypes.pythonapi, "_PyObject_DebugMallocStats", None)
    report = ctypes.create_string_buffer(16_384)
    _LIBC.fmemopen.restype = ctypes.c_void_p
    if write_report and (file := _LIBC.fmemopen(report, ctypes.c_size_t(len(report)), b"w")):
        write_report(ctypes.c_void_p(file))
        _LIBC.fclose(ctypes.c_void_p(file))
    # For example, "18 unused pools * 16384 bytes = 294,912".
    sizes = re.findall(rb"(?:%b).*= +([\d,]+)" % labels, report.value)
    return sum([int(size.replace(b",", b"")) for size in sizes])


def die_with(parent: int) -> None:
    """Have the kernel kill this process when its parent dies."""
    if sys.platform == "linux":
        _LIBC.prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    if os.getppid() != parent:  # The parent died before the prctl call.
        os._exit(1)
