"""Makes `breakpoint()` fail with advice in processes that have no terminal to prompt on."""

import os
import sys
from typing import Final

_VARIABLE: Final = "PYTHONBREAKPOINT"


def explain_breakpoints() -> None:
    """Replace Python's default hook, unless the user has chosen another.

    Call this before the App is imported, and again once it has started and may have chosen one.
    """
    if sys.breakpointhook in (sys.__breakpointhook__, _explain):
        sys.breakpointhook = sys.__breakpointhook__ if os.environ.get(_VARIABLE) else _explain


def _explain(*args: object, **kwargs: object) -> object:
    if os.environ.get(_VARIABLE):  # A task has set it.
        return sys.__breakpointhook__(*args, **kwargs)
    raise RuntimeError(
        "breakpoint() has no terminal in this process: start `raftq worker` or `raftq dev` with "
        "--debug"
    )
