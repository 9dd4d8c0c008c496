"""An application and its libraries in real files, whose errors have real tracebacks."""

import importlib
import sys
from contextlib import contextmanager

from raftq.app.errors.remote_error import RemoteError

FILES = {
    "shop_sdk": """
def request(depth, error):
    if depth:
        return LAYERS[depth](depth - 1, error)
    raise error

def post(error, depth=2):
    try:
        request(depth, OSError("connection reset"))
    except OSError as cause:
        raise error from cause

def get(error, depth=2):
    request(depth, error)

LAYERS = [None]
"""
    + "".join(
        f"def layer_{n}(depth, error):\n    request(depth, error)\nLAYERS.append(layer_{n})\n"
        for n in range(60)
    ),
    "shop_tracing": """
import functools

def traced(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)
    return wrapper
""",
    "shop_billing": """
import asyncio
import json
import shop_sdk
from shop_tracing import traced

def debit():
    shop_sdk.get(TimeoutError("no response"))

def refund():
    shop_sdk.get(TimeoutError("no response"))

def chained():
    shop_sdk.post(TimeoutError("no response"))

def deep():
    shop_sdk.get(TimeoutError("no response"), depth=59)

def parse():
    json.loads("{")

async def upload():
    shop_sdk.get(TimeoutError("no response"))

async def uploads():
    async with asyncio.TaskGroup() as group:
        group.create_task(upload())

def grouped():
    asyncio.run(uploads())

def charge(how):
    globals()[how]()

traced_charge = traced(charge)
""",
}


def stored_error(function, how):
    """Return the text that a worker stores when a task's function fails."""
    try:
        function(how)
    except Exception as error:
        return RemoteError.of(error.with_traceback(error.__traceback__.tb_next)).text
    raise AssertionError("the function did not fail")


@contextmanager
def shop_billing(directory, *, is_installed):
    """Import an application from a checkout or from `site-packages`, next to its libraries."""
    libraries, checkout = directory / "lib/python3.11/site-packages", directory / "checkout"
    for name, source in FILES.items():
        parent = checkout if name == "shop_billing" and not is_installed else libraries
        parent.mkdir(parents=True, exist_ok=True)
        (parent / f"{name}.py").write_text(source)
    paths = [str(libraries), str(checkout)]
    sys.path[:0] = paths
    try:
        yield importlib.import_module("shop_billing")
    finally:
        sys.path[:] = [path for path in sys.path if path not in paths]
        for name in FILES:
            sys.modules.pop(name, None)
