"""Adapter for the interpreter's exit, which joins all threads before it calls the exit handlers."""

import atexit
import os
import sys
from contextlib import suppress
from typing import NoReturn


def exit_without_joining_threads(code: int) -> NoReturn:
    """Call the exit handlers, such as those that send logs and error reports, and exit."""
    try:
        atexit._run_exitfuncs()
        for stream in filter(None, (sys.stdout, sys.stderr)):
            with suppress(OSError, ValueError):
                stream.flush()
    finally:
        os._exit(code)
