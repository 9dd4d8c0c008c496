"""Adapter for the caller's frames. Nothing else shows that a call comes from a finalizer."""

import sys
import weakref
from types import FrameType
from typing import Final

_FINALIZE: Final = weakref.finalize.__call__.__code__  # pyright: ignore[reportUnknownMemberType] - generic


def is_called_by_finalizer() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "__del__" and frame.f_code is not _FINALIZE:
        frame = frame.f_back
    return frame is not None
