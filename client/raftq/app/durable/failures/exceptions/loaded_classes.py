"""Names classes, and finds them again among those that are loaded. Nothing is imported."""

import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any, NamedTuple, cast

from msgspec import Struct

from raftq.app.durable.failures.exceptions.interpreter_internals import (
    class_in_callers,
    is_being_imported,
)
from raftq.app.durable.failures.exceptions.unstored import SubstituteBase
from raftq.app.errors import LimitReached
from raftq.common.interpreter import MAIN_MODULES, importable_name


class ClassName(Struct, frozen=True, array_like=True):
    """Identifies a class in a record, so that another process can look it up."""

    module: str
    qualname: str
    is_global: bool
    """Whether `module.qualname` led to the class, which is false for a function's local class."""
    is_exception: bool

    @property
    def known_base(self) -> type:
        """A class from which this one is known to inherit."""
        return BaseException if self.is_exception else object

    @property
    def is_from_class_statement(self) -> bool:
        """Whether it is a module attribute, or a `class` statement in a function defined it."""
        # Only the statement adds "<locals>" to the name of a class that a function creates.
        return "<locals>" in self.qualname or self.is_global

    def __str__(self) -> str:
        return f"{self.module}.{self.qualname}"


class _ClassPath(NamedTuple):
    module: str
    qualname: str


def name_of(kind: type) -> ClassName:
    """Return the name under which a class is recorded."""
    module, qualname = _path_of(kind)
    is_global = kind in _global_classes(module, qualname)
    return ClassName(module, qualname, is_global, issubclass(kind, BaseException))


def find_class(name: ClassName) -> type | None:
    """Return the loaded class with a recorded name, or the preferred one of several."""
    return next(iter(find_classes(name)), None)


def find_classes(name: ClassName) -> list[type]:
    """Return the loaded classes that a recorded name may refer to. Usually there is one, or none.

    There are several if, for example, each of two boto3 sessions has created its own `NoSuchKey`.
    """
    # Reading `module.qualname` as an attribute lets an alias find a renamed or moved class.
    module_attributes = [
        kind
        for kind in _global_classes(name.module, name.qualname)
        if issubclass(kind, name.known_base)
    ]
    if name.is_global and module_attributes:
        return module_attributes
    # A class that a function has created is not in its module, so search all loaded classes. If
    # none has the name, the class may have become an attribute of the module since it was recorded.
    return _search_all_classes(name) or module_attributes


def _search_all_classes(name: ClassName) -> list[type]:
    """Search all loaded classes for a recorded name, and return the classes to rebuild it with."""
    path = _ClassPath(name.module, name.qualname)
    newest_first = [kind for kind in _classes_with_same_qualname(name) if _path_of(kind) == path]
    if len(newest_first) <= 1:
        return newest_first
    if name.is_from_class_statement:
        return [_class_used_by_running_task(newest_first)]
    # A library has generated the classes, as each boto3 session does. The rebuilt exception must
    # inherit from all of them, so that it matches the `except` clause of any session.
    return _without_base_classes(newest_first)


def _class_used_by_running_task(newest_first: list[type]) -> type:
    """Choose among the classes that one `class` statement has created, for example once per run.

    Prefer the class that the running task has in a local variable. Otherwise, take the newest.
    """
    return class_in_callers(newest_first) or newest_first[0]


def _without_base_classes(kinds: list[type]) -> list[type]:
    """Return `kinds` without each class from which another of them already inherits."""
    return [kind for kind in kinds if not _is_base_of_any(kind, kinds)]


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
    if name.module in sys.modules:
        # The module lacks the class, which is normal only while a thread is still importing it.
        return not is_being_imported(sys.modules[name.module])
    return not _is_importable(name.module) or _is_loaded_elsewhere_in_package(name)


def _is_loaded_elsewhere_in_package(name: ClassName) -> bool:
    """Return whether, for `shop.errors.Declined`, any module of `shop` has loaded a `Declined`."""
    package = _top_package(name.module)
    return any(
        _top_package(_path_of(kind).module) == package for kind in _classes_with_same_qualname(name)
    )


def _top_package(module: str) -> str:
    """Return "shop" for "shop.billing.errors"."""
    return module.partition(".")[0]


def _path_of(kind: type) -> _ClassPath:
    """Return a class's module, as another process would import it, and its qualified name."""
    if kind is LimitReached:  # Its `__qualname__` is that of its base, TimeLimitExceeded.
        return _ClassPath("raftq.app.errors", "LimitReached")
    return _ClassPath(importable_name(str(kind.__module__)) or "__main__", kind.__qualname__)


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
    return list(dict.fromkeys(kinds))


def _classes_with_same_qualname(name: ClassName) -> list[type]:
    """Return the loaded classes with the same qualified name, in whichever module."""
    kinds = (kind for kind in _subclasses(name.known_base) if kind.__qualname__ == name.qualname)
    return list(dict.fromkeys(kinds))


def _subclasses(root: type) -> Iterator[type]:
    """Yield `root` and its descendants, newest first, without the classes that replays generate."""
    yield root
    subclasses: list[Any] = type.__subclasses__(root)
    for kind in reversed(subclasses):
        if not issubclass(kind, SubstituteBase):
            yield from _subclasses(kind)


def _is_importable(module: str) -> bool:
    """Return whether a module that is not loaded exists, without importing it or its parents."""
    package, *submodules = module.split(".")
    if (directories := getattr(sys.modules.get(package), "__path__", None)) is not None:
        return _has_submodule(directories, submodules)
    if package in sys.modules:
        return False  # For "shop.errors", "shop" is loaded as a plain module, without submodules.
    spec = find_spec(package)
    return spec is not None and _has_submodule(spec.submodule_search_locations, submodules)


def _has_submodule(directories: Iterable[str] | None, name_parts: list[str]) -> bool:
    """Return whether a package's directories contain a module such as `["billing", "errors"]`."""
    for part in name_parts:
        # Unlike `importlib.util.find_spec`, this does not import the parents of a submodule.
        spec = PathFinder.find_spec(part, list(directories)) if directories else None
        if spec is None:
            return False
        directories = spec.submodule_search_locations
    return True
