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
    """Identifies a class in a record, so that another process can look it up."""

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
    """Return the loaded classes that a recorded name may refer to. Usually there is one, or none.

    There are several if, for example, each of two boto3 sessions has created its own `NoSuchKey`.
    """
    # First read `module.qualname` as an attribute, so that an alias finds a renamed or moved class.
    found_in_module = [
        kind for kind in _global_classes(name.module, name.qualname) if issubclass(kind, name.root)
    ]
    if name.is_global and found_in_module:
        return found_in_module

    # A class that a function has created is no such attribute, so search all loaded classes.
    found_anywhere = [
        kind for kind in _namesakes(name) if _names(kind) == (name.module, name.qualname)
    ]
    if not found_anywhere:
        return found_in_module
    if len(found_anywhere) == 1:
        return found_anywhere
    return _choose_among_duplicates(found_anywhere, name)


def _choose_among_duplicates(duplicates: list[type], name: ClassName) -> list[type]:
    """Choose from several loaded classes, newest first, that all have the recorded `name`."""
    is_defined_in_function = "<locals>" in name.qualname
    is_from_class_statement = is_defined_in_function or name.is_global
    if is_from_class_statement:
        # The statement has run several times, for example once in each attempt of a task.
        # Prefer the copy that the running task has in a local variable to the newest one.
        return [class_in_callers(duplicates) or duplicates[0]]
    # A factory has created them. For example, each session of boto3 has its own exceptions. The
    # reader creates a subclass of them all, which matches any session's `except` clause.
    return [kind for kind in duplicates if not _is_base_of_any(kind, duplicates)]


def _is_base_of_any(kind: type, others: list[type]) -> bool:
    return any(kind in other.__mro__[1:] for other in others)


def may_have_moved(name: ClassName) -> bool:
    """Return whether a class that was not found may have been renamed or moved.

    The record names `shop.errors.Declined`. If `shop.errors` is loaded without that class, or no
    longer exists, the task may now catch the class under another name. If `shop.errors` merely has
    not been imported yet, the class is probably still there.
    """
    if not name.is_global:  # A function creates the class, and may not have run yet.
        return False
    if name.module in sys.modules:  # Another thread may be in the middle of importing it.
        return not is_being_imported(sys.modules[name.module])
    if not _is_importable(name.module):
        return True
    # The module still exists, but a class of the same name in its package suggests a move.
    package = _top_package(name.module)
    loaded_in_modules = (_names(kind)[0] for kind in _namesakes(name))
    return any(_top_package(module) == package for module in loaded_in_modules)


def _top_package(module: str) -> str:
    """Return "shop" for "shop.billing.errors"."""
    return module.partition(".")[0]


def _names(kind: type) -> tuple[str, str]:
    """Return a class's module, as another process would import it, and its qualified name."""
    if kind is LimitReached:  # It presents itself under the name of its base class.
        return "raftq.app.errors", "LimitReached"
    return importable_name(str(kind.__module__)) or "__main__", kind.__qualname__


def _global_classes(module: str, qualname: str) -> list[type]:
    """Return the classes that the dotted path `module.qualname` leads to, without importing.

    There is at most one, unless a script imports itself: it is then also loaded as `__main__`.
    """
    main_aliases = [main for main in MAIN_MODULES if importable_name(main) == module]
    kinds: list[type] = []
    for module_name in (module, *main_aliases):
        member: object = sys.modules.get(module_name)
        for part in qualname.split("."):
            # `getattr` would call a module's `__getattr__`, which often imports.
            member = getattr(member, "__dict__", {}).get(part)
        if issubclass(type(member), type):  # `isinstance` would evaluate a lazy proxy.
            kinds.append(cast(type, member))
    return list(dict.fromkeys(kinds))  # Remove duplicates, and keep the order.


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
    package, *submodules = module.split(".")
    # `path` has the directories in which to search for the next part of the dotted name.
    path = getattr(sys.modules.get(package), "__path__", None)
    if path is None:
        if package in sys.modules:  # It is loaded and is not a package, so it has no submodules.
            return False
        spec = find_spec(package)
        if spec is None:
            return False
        path = spec.submodule_search_locations
    # `find_spec` would import the parents of a submodule.
    for part in submodules:
        spec = PathFinder.find_spec(part, list(path)) if path else None
        if spec is None:
            return False
        path = spec.submodule_search_locations
    return True
