"""Names classes, and finds them again among those that are loaded. Nothing is imported."""

import sys
from collections.abc import Iterator
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any, cast

from msgspec import Struct

from raftq.app.durable.failures.exceptions.interpreter_internals import (
    class_in_callers,
    is_being_imported,
)
from raftq.app.durable.failures.exceptions.unstored import StandIn
from raftq.app.errors import LimitReached
from raftq.common.interpreter import MAIN_MODULES, importable_name


class ClassName(Struct, frozen=True, array_like=True):
    module: str
    qualname: str
    is_global: bool
    """Whether the name led to the class. It does not if the class was created by a function."""
    is_exception: bool

    @property
    def root(self) -> type:
        """The class below which to search for this one."""
        return BaseException if self.is_exception else object

    def __str__(self) -> str:
        return f"{self.module}.{self.qualname}"


def name_of(kind: type) -> ClassName:
    """Return the name under which a class is recorded."""
    module, qualname = _names(kind)
    is_global = kind in _global_classes(module, qualname)
    return ClassName(module, qualname, is_global, issubclass(kind, BaseException))


def find_classes(name: ClassName) -> list[type]:
    """Return the loaded class with a name, or several if it is unclear which one handlers use.

    A module's attribute has precedence, so an alias finds a class that was renamed or moved.
    """
    root = name.root
    module_attributes = [
        kind for kind in _global_classes(name.module, name.qualname) if issubclass(kind, root)
    ]
    if module_attributes and name.is_global:
        return module_attributes
    kinds = [kind for kind in _namesakes(name) if _names(kind) == (name.module, name.qualname)]
    if len(kinds) <= 1:
        return kinds or module_attributes
    if "<locals>" in name.qualname or name.is_global:
        return [class_in_callers(kinds) or kinds[0]]  # This attempt's own, or else the newest.
    # A factory has created them. For example, each session of boto3 has its own exceptions.
    # Return the most derived ones: a subclass of them all matches any session's `except` clause.
    return [kind for kind in kinds if not any(kind in other.__mro__[1:] for other in kinds)]


def may_have_moved(name: ClassName) -> bool:
    """Return whether a class that was not found may have been renamed or moved.

    If its module merely has not been imported yet, no `except` clause can refer to the class.
    """
    if not name.is_global:
        return False
    if name.module in sys.modules:  # Another thread may be in the middle of importing it.
        return not is_being_imported(sys.modules[name.module])
    # It has moved if its module is gone, or if its package has another class of the same name.
    package = name.module.partition(".")[0]
    return not _is_importable(name.module) or any(
        _names(kind)[0].partition(".")[0] == package for kind in _namesakes(name)
    )


def _names(kind: type) -> tuple[str, str]:
    """Return a class's module, as another process would import it, and its qualified name."""
    if kind is LimitReached:  # It presents itself under the name of its base class.
        return "raftq.app.errors", "LimitReached"
    return importable_name(str(kind.__module__)) or "__main__", kind.__qualname__


def _global_classes(module: str, qualname: str) -> list[type]:
    """Return the classes at `module.qualname`. A script that imports itself has two copies."""
    kinds: dict[type, None] = {}
    for loaded in (module, *(main for main in MAIN_MODULES if importable_name(main) == module)):
        member: object = sys.modules.get(loaded)
        for part in qualname.split("."):
            # `getattr` would call a module's `__getattr__`, which often imports.
            member = getattr(member, "__dict__", {}).get(part)
        if issubclass(type(member), type):  # `isinstance` would evaluate a lazy proxy.
            kinds[cast(type, member)] = None
    return list(kinds)


def _namesakes(name: ClassName) -> list[type]:
    """Return the loaded classes with the same qualified name, in whichever module."""
    kinds = (kind for kind in _subclasses(name.root) if kind.__qualname__ == name.qualname)
    return list(dict.fromkeys(kinds))


def _subclasses(root: type) -> Iterator[type]:
    """Yield `root` and its descendants, newest first, without raftq's own stand-in classes."""
    yield root
    subclasses: list[Any] = type.__subclasses__(root)
    for kind in reversed(subclasses):
        if not issubclass(kind, StandIn):
            yield from _subclasses(kind)


def _is_importable(module: str) -> bool:
    """Return whether a module can be found, without importing it or its parents."""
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
