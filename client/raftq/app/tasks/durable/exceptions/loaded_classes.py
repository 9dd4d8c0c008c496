"""Names classes, and finds them again among those that are loaded. Nothing is imported."""

import inspect
import sys
from collections.abc import Iterator
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any, Final, cast

from msgspec import Struct

from raftq.app.errors import LimitReached
from raftq.app.tasks.durable.exceptions.unstored import StandIn

_SCRIPTS: Final = ("__main__", "__mp_main__")
"""A script's classes have another module name in a process that imports the script."""


class ClassName(Struct, frozen=True, array_like=True):
    module: str
    qualname: str
    is_global: bool
    """Whether the name led to the class. It does not if the class was created by a function."""
    is_exception: bool

    def __str__(self) -> str:
        return f"{self.module}.{self.qualname}"


def name_of(kind: type) -> ClassName:
    module, qualname = _names(kind)
    is_global = _global_class(module, qualname) is kind
    return ClassName(module, qualname, is_global, issubclass(kind, BaseException))


def find_classes(name: ClassName) -> list[type]:
    """Return the loaded class with a name, or several if it is unclear which one handlers use.

    A module's attribute has precedence, so an alias finds a class that was renamed or moved.
    """
    root = BaseException if name.is_exception else object
    aliased = _global_class(name.module, name.qualname)
    aliases = [aliased] if aliased is not None and issubclass(aliased, root) else []
    if aliases and name.is_global:
        return aliases
    found = [kind for kind in _subclasses(root) if _has_name(kind, name)]
    if len(found) <= 1:
        return found or aliases
    found = list(dict.fromkeys(found))
    if "<locals>" in name.qualname or name.is_global:
        return [_in_callers(found) or found[0]]
    # A factory has created them. For example, each session of boto3 has its own exceptions.
    return [kind for kind in found if not any(kind in other.__mro__[1:] for other in found)]


def _in_callers(kinds: list[type]) -> type | None:
    """Return the class that a calling function uses. Concurrent attempts each define their own."""
    frame = inspect.currentframe()
    while frame is not None:
        if not str(frame.f_globals.get("__name__")).startswith("raftq."):
            for value in list(frame.f_locals.values()):
                if any(value is kind for kind in kinds):
                    return cast(type, value)
        frame = frame.f_back
    return None


def was_removed(name: ClassName) -> bool:
    """Return whether a class that is not loaded is also gone from where it was defined.

    If its module merely has not been imported yet, no `except` clause can refer to the class.
    """
    return name.is_global and (name.module in sys.modules or not _is_importable(name.module))


def _names(kind: type) -> tuple[str, str]:
    if kind is LimitReached:  # It presents itself under the name of its base class.
        return "raftq.app.errors", "LimitReached"
    return str(kind.__module__), kind.__qualname__


def _has_name(kind: type, name: ClassName) -> bool:
    if kind.__qualname__ != name.qualname:
        return False
    module, qualname = _names(kind)
    return qualname == name.qualname and (
        module == name.module or module in _SCRIPTS or name.module in _SCRIPTS
    )


def _global_class(module: str, qualname: str) -> type | None:
    found: Any = sys.modules.get(module)
    for part in qualname.split("."):
        # `getattr` would call a module's `__getattr__`, which often imports.
        found = getattr(found, "__dict__", {}).get(part)
    return found if issubclass(type(found), type) else None  # pyright: ignore[reportUnknownArgumentType]


def _subclasses(root: type) -> Iterator[type]:
    """Yield the subclasses of each class from the newest to the oldest."""
    yield root
    for kind in reversed(type.__subclasses__(root)):
        if StandIn not in kind.__bases__:
            yield from _subclasses(kind)


def _is_importable(module: str) -> bool:
    package, _, _ = module.partition(".")
    path = getattr(sys.modules.get(package), "__path__", None)
    if path is None:
        spec = None if package in sys.modules else find_spec(package)
        if spec is None:
            return False
        path = spec.submodule_search_locations
    # `find_spec` would import the parents of a submodule.
    for part in module.split(".")[1:]:
        spec = PathFinder.find_spec(part, list(path)) if path else None
        if spec is None:
            return False
        path = spec.submodule_search_locations
    return True
