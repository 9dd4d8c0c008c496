"""Records the Python API of a release, which tests/tidy/api_changes.py compares with today's.

    python -m tests.generators.public_api COMMIT

This writes tests/fixtures/api/COMMIT.txt, which has a line for each import path. A public function
or class also has its parameters, and a class is followed by its bases and members.

The names are read from the imported package, because griffe's loader sees neither the lazy exports
nor the aliases, which exist only at run time. Griffe finds the attributes that constructors set.
"""

import ast
import inspect
import os
import re
import subprocess
import sys
import sysconfig
import tempfile
import textwrap
import typing
from contextlib import suppress
from functools import cache
from inspect import Parameter
from pathlib import Path
from pkgutil import resolve_name

import griffe

ROOT = Path(__file__).parents[2]
FIXTURES = ROOT / "tests/fixtures/api"
SOURCES = ("cluster", "storage", "client")
PUBLIC_MODULES = (
    "raftq",
    "raftq.app",
    "raftq.client",
    "raftq.worker",
    "raftq.testing",
    "raftq.django",
    "raftq.dramatiq",
    "raftq.codecs",
    "raftq.sqlalchemy",
)
"""The modules whose `__all__` is public. docs/reference/public-api.md lists them too."""
_INTERNAL_PAGES = {"decisions", "development", "internals"}
MISSING = object()


def lookup(path):
    try:
        return resolve_name(path)
    except ImportError, AttributeError:
        return MISSING


def signature(thing):
    """Return the parameters of a callable as source code, or "" for anything else."""
    if not (inspect.isroutine(thing) or inspect.isclass(thing)) or hasattr(thing, "__members__"):
        return ""
    try:
        declared = inspect.signature(thing).parameters.values()
    except ValueError, NameError:  # A built-in constructor, or a struct with a forward reference.
        return ""
    parameters = []
    for parameter in declared:
        if parameter.kind is Parameter.VAR_KEYWORD and (keys := _typed_keywords(thing)):
            taken = {other.name for other in declared}
            parameters += [
                Parameter(key, Parameter.KEYWORD_ONLY, default=...) for key in sorted(keys - taken)
            ]
        elif parameter.name != "self":
            default = parameter.default
            if type(default).__name__ == "_Unshared":  # It stands for an equal int.
                default = int(default)
            if default is not Parameter.empty and type(default) not in (int, float, str, bool):
                default = None if default is None else ...
            parameters.append(parameter.replace(annotation=Parameter.empty, default=default))
    text = str(inspect.Signature(parameters)).replace("=Ellipsis", "=...").replace("=inf", "=...")
    return text + (" async" if inspect.iscoroutinefunction(thing) else "")


def _typed_keywords(function):
    """Return the keys of `**options: Unpack[…]`, which may be declared by an overload."""
    overloads = [function, *typing.get_overloads(function)]
    return {
        key
        for overload in overloads
        for hint in getattr(overload, "__annotations__", {}).values()
        if typing.get_origin(hint) is typing.Unpack
        for key in typing.get_args(hint)[0].__annotations__
    }


@cache
def _source(file):
    return griffe.visit("source", Path(file), Path(file).read_text())


@cache
def members(cls):
    """Return the signatures of a class's public members by name. A base appears as `<Name>`."""
    names = set(getattr(cls, "__members__", ()))
    for base in cls.__mro__:
        if base.__module__.startswith("raftq"):
            names |= {*vars(base), *getattr(base, "__annotations__", ())}
            code = getattr(vars(base).get("__init__"), "__code__", None)
            if code is not None and code.co_filename.endswith(".py"):
                with suppress(KeyError):  # The constructor is generated.
                    names |= set(_source(code.co_filename)[base.__name__].members)
    for name in list(names):  # An alias from `released_names` only works while its target exists.
        target = getattr(inspect.getattr_static(cls, name, None), "target", name)
        if target not in names:
            names.remove(name)
    bases = cls.__mro__[1:-1] if issubclass(cls, BaseException) else ()
    return {f"<{base.__name__}>": "" for base in bases} | {
        name: signature(getattr(cls, name, None)) for name in sorted(names) if name[0] != "_"
    }


# ------------------------------------------------------------ recording


def _exports(release):
    """Yield every path in an `__all__`, and the old paths that the release itself kept working."""
    for source in SOURCES:
        for file in (release / source / "raftq").rglob("*.py"):
            parts = file.relative_to(release / source).with_suffix("").parts
            module = ".".join(parts).removesuffix(".__init__")
            for names in re.findall(r"^__all__ = (\[.*?\])", file.read_text(), re.M | re.S):
                yield from (f"{module}.{name}" for name in ast.literal_eval(names))
    yield from getattr(lookup("raftq._aliases"), "MOVED_MODULES", ())


def _documented(release):
    """Yield the paths that the manual and the examples import or mention."""
    pages = [*release.glob("docs/**/*.md"), *release.glob("docs/**/*.py"), release / "README.md"]
    for page in pages:
        text = page.read_text()
        for module, names in re.findall(r"from (raftq[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
            yield from (f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))
        if not _INTERNAL_PAGES & set(page.parts):
            yield from re.findall(r"(?<![\w/.-])raftq(?:\.\w+)+", text)


def record(release):
    """Yield the lines of the fixture. `raftq` must be imported from the directory `release`."""
    # With Django 6, raftq 0.3.0 reads a setting when its backend is imported.
    resolve_name("django.conf:settings").configure()
    exported = set(_exports(release))
    public = {path for path in exported if path.rpartition(".")[0] in PUBLIC_MODULES}
    public |= set(_documented(release))
    first_paths = {}
    for path in sorted(exported | public, key=lambda path: path.rpartition(".")[::2]):
        thing = lookup(path)
        if thing is MISSING:  # For example, the file name raftq.toml.
            assert path not in exported, f"cannot import {path}"
        elif path not in public or not (inspect.isroutine(thing) or inspect.isclass(thing)):
            yield path
        elif first_paths.setdefault(thing, path) != path:
            yield f"{path} = {first_paths[thing]}"
        else:
            yield path + signature(thing)
            own = members(thing) if inspect.isclass(thing) else {}
            attributes = " ".join(name for name, parameters in own.items() if not parameters)
            yield from (f"    {line}" for line in textwrap.wrap(attributes, 96))
            yield from (f"    {name}{parameters}" for name, parameters in own.items() if parameters)


def write_fixture(commit):
    with tempfile.TemporaryDirectory() as release:
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
        subprocess.run(["tar", "-x", "-C", release], input=archive, check=True)
        paths = [*(f"{release}/{source}" for source in SOURCES), sysconfig.get_path("purelib")]
        lines = subprocess.check_output(  # Without `site`, today's raftq is not on the path.
            [sys.executable, "-S", "-P", __file__, "--record", release],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
        )
    (FIXTURES / f"{commit}.txt").write_bytes(lines)


if __name__ == "__main__":
    if sys.argv[1] == "--record":
        print(*record(Path(sys.argv[2])), sep="\n")
    else:
        write_fixture(sys.argv[1])
