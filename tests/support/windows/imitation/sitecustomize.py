"""Makes raftq see Windows in every Python process that has this directory on PYTHONPATH.

Each module of the standard library that raftq imports is replaced by a view of it, without the
names that mypy's stubs deny to `win32`. The standard library itself and other packages still see
the real system, because they could not work otherwise.
"""

import ast
import asyncio
import builtins
import ctypes
import errno
import io
import os
import stat
import sys
import time
import warnings
import zoneinfo
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace

_STUBS = Path(find_spec("mypy").origin).parent / "typeshed/stdlib"
_CLOCK_TICK_SECONDS = 1 / 64
_WSAECONNREFUSED = 10_061
_real_import = builtins.__import__


def _is_raftq(namespace):
    spec = (namespace or {}).get("__spec__")
    return spec is not None and spec.name.partition(".")[0] == "raftq"


def _declared(statements, platform):
    """Yield the names that a stub declares for a platform."""
    system = {"sys": SimpleNamespace(platform=platform, version_info=sys.version_info)}
    for statement in statements:
        match statement:
            case ast.If(test, body, orelse):
                holds = eval(ast.unparse(test), system)
                yield from _declared(body if holds else orelse, platform)
            case ast.FunctionDef(name) | ast.ClassDef(name) | ast.AnnAssign(ast.Name(name)):
                yield name
            case ast.Assign([ast.Name(name)]):
                yield name
            case ast.ImportFrom(names=aliases):
                yield from (alias.asname for alias in aliases if alias.asname)


@cache
def _names(module):
    """Return the names that a module has on Windows, and those that it has only elsewhere."""
    path = _STUBS.joinpath(*module.split("."))
    stub = next((x for x in (path.with_suffix(".pyi"), path / "__init__.pyi") if x.exists()), None)
    if stub is None or b"sys.platform" not in (source := stub.read_bytes()):
        return set(), set()
    statements = ast.parse(source).body
    windows, linux, macos = (set(_declared(statements, x)) for x in ("win32", "linux", "darwin"))
    return windows, (linux | macos) - windows


def _open(path, *args, **kwargs):
    if os.path.isdir(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)
    return os.open(path, *args, **kwargs)


def _not_for_sockets(function):
    def call(descriptor, *args):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            raise OSError(errno.EBADF, "Bad file descriptor")
        return function(descriptor, *args)

    return call


def _load_library(name, *args, **kwargs):
    if name is None:
        raise TypeError("argument of type 'NoneType' is not iterable")
    return ctypes.CDLL(name, *args, **kwargs)


_DIFFERENCES = {
    "ctypes": {"CDLL": _load_library},
    "errno": {"ECONNREFUSED": _WSAECONNREFUSED},
    "os": {
        "name": "nt",
        "open": _open,
        "read": _not_for_sockets(os.read),
        "write": _not_for_sockets(os.write),
        # The C library has no text for the errors of sockets, from ENOTSOCK on.
        "strerror": lambda code: "Unknown error" if code >= errno.ENOTSOCK else os.strerror(code),
    },
    "platform": {"system": lambda: "Windows"},
    "sys": {"platform": "win32"},
    "time": {"monotonic": lambda: time.monotonic() // _CLOCK_TICK_SECONDS * _CLOCK_TICK_SECONDS},
}
"""What the stubs do not show."""


@cache
def _view(module):
    missing, different = _names(module.__name__)[1], _DIFFERENCES.get(module.__name__, {})
    if not missing and not different:
        return module

    class View(ModuleType):
        def __getattribute__(self, name):
            if name in missing:
                raise AttributeError(f"module {module.__name__!r} has no {name!r} on Windows")
            return different[name] if name in different else getattr(module, name)

        def __setattr__(self, name, value):
            setattr(module, name, value)

    return View(module.__name__)


def _import(name, globals=None, locals=None, fromlist=(), level=0):
    module = _real_import(name, globals, locals, fromlist, level)
    if not _is_raftq(globals) or name.partition(".")[0] not in sys.stdlib_module_names:
        return module
    present, missing = _names(name)
    if missing and not present:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    return _view(module)


def _not_for_raftq(method):
    """The selector loop calls these methods itself, so they cannot be removed."""

    def call(*args, **kwargs):
        if _is_raftq(sys._getframe(1).f_globals):
            raise NotImplementedError(f"a proactor loop has no {method.__name__}")
        return method(*args, **kwargs)

    return call


def _imitate_proactor():
    for name in (
        *("add_reader", "add_writer", "remove_reader", "remove_writer"),
        *("add_signal_handler", "remove_signal_handler"),
        *("create_unix_connection", "create_unix_server"),
    ):
        method = getattr(asyncio.SelectorEventLoop, name)
        setattr(asyncio.SelectorEventLoop, name, _not_for_raftq(method))


builtins.__import__ = _import
_imitate_proactor()
zoneinfo.reset_tzpath([])  # Only the package `tzdata` has time zones.
for _stream in (sys.stdin, sys.stdout, sys.stderr):
    if isinstance(_stream, io.TextIOWrapper):
        _stream.reconfigure(encoding="cp1252", errors=_stream.errors)
# With PYTHONWARNDEFAULTENCODING, a file that would be opened in the code page is an error.
warnings.filterwarnings("ignore", category=EncodingWarning)
warnings.filterwarnings("error", category=EncodingWarning, module=r"raftq\.")
