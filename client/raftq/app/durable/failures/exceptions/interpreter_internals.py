"""The stack frames and the flags of CPython that recording and replaying an exception need.

Python passes no caller to an attribute read, so only the stack distinguishes a log from a handler.
A class that a function defines can be reached only through that function's variables.
"""

import sys
from traceback import walk_stack
from types import FrameType
from typing import Final, cast

_IS_IMMUTABLE_TYPE: Final = 1 << 8


def calling_frames() -> list[FrameType]:
    """Return this thread's frames, innermost first."""
    return [frame for frame, _ in walk_stack(sys._getframe(1))]


def calling_modules() -> list[str]:
    """Return the module of each of this thread's frames, innermost first."""
    return [str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe(1))]


def calling_package() -> str:
    """Return the top-level package of the caller's caller, such as "contextlib"."""
    frame = sys._getframe(2)
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def class_in_callers(same_named_classes: list[type]) -> type | None:
    """Return the one of several classes that the user's calling code has in a local variable.

    A `class` statement in a task's function creates a new class in each run. The class in this
    thread's stack is the one that the current run uses. Return None if the stack has none of them.
    """
    for frame, _ in walk_stack(sys._getframe(1)):
        if not str(frame.f_globals.get("__name__")).startswith("raftq."):
            for value in list(frame.f_locals.values()):
                if any(value is kind for kind in same_named_classes):
                    return cast(type, value)
    return None


def is_being_imported(module: object) -> bool:
    """Return whether a module's own code is still running, so that it may lack attributes."""
    return getattr(getattr(module, "__spec__", None), "_initializing", False)


def is_native(kind: type) -> bool:
    """Return whether a class is not written in Python, so that it may keep state in C."""
    has_native_new = type(vars(kind).get("__new__")) is type(object.__new__)
    return has_native_new or bool(kind.__flags__ & _IS_IMMUTABLE_TYPE)
