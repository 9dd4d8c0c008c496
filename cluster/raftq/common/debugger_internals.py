"""Adapter for pydevd, the debugger inside debugpy and PyCharm. It has no effect without it."""

import sys
import threading
from contextlib import AbstractContextManager, nullcontext


def keep_running_at_breakpoints(thread: threading.Thread) -> None:
    """Exempt a thread that has not started from the suspension of all threads at a breakpoint."""
    vars(thread)["pydev_do_not_trace"] = True


def without_debugger() -> AbstractContextManager[object]:
    """Keep the debugger from attaching to the block's subprocesses, which would wait for it."""
    return getattr(sys.modules.get("pydevd"), "skip_subprocess_arg_patch", nullcontext)()
