"""Adapter that reads the frames of other threads and of suspended coroutines.

No public function does that: `Task.get_stack` stops at the outermost coroutine.
"""

import asyncio
import gc
import sys
import traceback
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any, Final, NamedTuple, cast

from raftq.app.execution.interrupting import Limited

_RESUMABLE: Final = (CoroutineType, GeneratorType, AsyncGeneratorType)


class SourceLine(NamedTuple):
    path: str
    number: int
    function: str


def thread_lines(thread_id: int) -> list[SourceLine]:
    frame = sys._current_frames().get(thread_id)
    return [_line(outer) for outer, _ in traceback.walk_stack(frame)][::-1] if frame else []


def _frame_and_inner(awaitable: Any) -> tuple[FrameType | None, Any]:
    """Return an awaitable's frame, if it has one, and the awaitable that it is suspended on.

    The latter is None if `awaitable` is running, has finished, or is of an unknown type.
    """
    kind = type(cast(object, awaitable))
    if kind is CoroutineType:
        frame = awaitable.cr_frame
        inner = None if awaitable.cr_running else awaitable.cr_await
        return frame, inner
    if kind is GeneratorType:
        frame = awaitable.gi_frame
        inner = None if awaitable.gi_running else awaitable.gi_yieldfrom
        return frame, inner
    if kind is AsyncGeneratorType:
        frame = awaitable.ag_frame
        # `ag_running` is also true during an `await`, but only a running frame has a caller.
        inner = awaitable.ag_await if frame and frame.f_back is None else None
        return frame, inner
    if kind is Limited:  # This is raftq's wrapper around the coroutine of a task.
        return None, awaitable.work
    if kind.__module__ == "builtins":
        # The wrappers of `async for` and `__await__` have no attribute for what they resume.
        resumables = (x for x in gc.get_referents(awaitable) if type(x) in _RESUMABLE)
        return None, next(resumables, None)
    return None, None


def awaiting_lines(awaited: Any) -> list[SourceLine]:
    """Return the source lines along a chain of `await`s, up to any coroutine that is running."""
    lines: list[SourceLine] = []
    while awaited is not None and not asyncio.isfuture(awaited):
        frame, awaited = _frame_and_inner(awaited)
        if frame is not None:
            lines.append(_line(frame))
    return lines


def _line(frame: FrameType) -> SourceLine:
    return SourceLine(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name)
