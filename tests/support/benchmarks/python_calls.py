"""Counts calls of raftq's Python functions. Resuming a coroutine or a generator counts as one."""

import sys
import threading
from contextlib import contextmanager
from functools import cache
from itertools import count
from pathlib import Path

import pysyncobj

import raftq

_DIRECTORIES = (*raftq.__path__, *pysyncobj.__path__)


@cache
def _is_product_file(path):
    return path.startswith(_DIRECTORIES) and "selftest" not in Path(path).parts


def is_product(code):
    """Exclude the standard library and other packages, whose calls change with their versions."""
    return _is_product_file(code.co_filename)


@contextmanager
def counting_calls():
    """Yield a function that returns the calls so far, in this thread and in threads started now."""
    calls = count()

    def on_call(frame, event, _argument):
        if event == "call" and is_product(frame.f_code):
            next(calls)

    threading.setprofile(on_call)
    sys.setprofile(on_call)
    try:
        yield calls.__next__
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
