"""Rebuilds an exception and the values that it refers to from their stored form.

`Unstored` replaces a value that the record lacks, and reports any use under its `origin`, the path
from the exception. An incomplete object gets a *stand-in*: a subclass whose *overrides* supply the
attributes that the real class cannot.
"""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum, Flag
from types import MethodDescriptorType
from typing import Any, Final, cast

from raftq.app.durable.failures.exceptions import format as stored
from raftq.app.durable.failures.exceptions.format import Value
from raftq.app.durable.failures.exceptions.loaded_classes import (
    ClassName,
    find_classes,
    may_have_moved,
)
from raftq.app.durable.failures.exceptions.unstored import (
    MissingClass,
    NotStorable,
    Origin,
    Unstored,
    is_missing,
    stand_in_class,
)

_JOINS: Final = {kind.__name__: conversion.join for kind, conversion in stored.BUILTINS.items()}


def read_error(error: stored.Error, origin: Origin) -> BaseException:
    """Rebuild an exception. It has its exact class, unless that would behave differently.

    Raises:
        Exception: It cannot be rebuilt.
    """
    name = error.classes[0].name
    bases, has_own_class, class_attributes = _loaded_bases(error.classes, origin)
    state = _read_state(error.state, origin)
    state.setdefault("__context__", state.get("__cause__"))
    # Move this flag to the end of the dict, because setting `__cause__` would overwrite it.
    state["__suppress_context__"] = state.pop("__suppress_context__", False)
    overrides = {key: value for key, value in class_attributes.items() if key not in state}
    texts = _read_state(error.texts, origin)
    members = [
        read_error(member, origin.at(f".exceptions[{index}]"))
        for index, member in enumerate(error.members)
    ]
    line_errors = _read(error.line_errors, origin.at(".errors"))

    def allocate(kind: Any) -> BaseException:
        """Create an instance without `__init__`. Groups and pydantic errors need arguments."""
        if members:
            message = state.get("message")
            message = message if type(message) is str else ""
            return cast(BaseException, stored.native_base(kind).__new__(kind, message, members))
        if stored.is_pydantic_error(kind):
            return cast(BaseException, _validation_error(kind, state["title"], line_errors))
        return cast(BaseException, stored.native_base(kind).__new__(kind))

    def fill(rebuilt: BaseException) -> dict[str, Any]:
        """Set the attributes, including self-references. Return those that need an override."""
        cyclic = {key: value for key, value in error.state.items() if _has_itself(value)}
        return _fill(rebuilt, state | _read_state(cyclic, origin, rebuilt))

    overrides |= _unusable_methods(bases[0], line_errors, origin)
    is_complete = has_own_class and len(bases) == 1 and not overrides
    # A finalizer would release resources that only the original had.
    if is_complete and not hasattr(bases[0], "__del__"):
        rebuilt = allocate(bases[0])
        with suppress(Exception):
            unset = fill(rebuilt)
            if not unset and texts == {"__str__": str(rebuilt), "__repr__": repr(rebuilt)}:
                return rebuilt
    # The real class is missing or would behave differently, so a stand-in replaces it.
    body: dict[str, object] = {method: _returning(text) for method, text in texts.items()}
    body |= {"__original__": bases[0] if has_own_class else None, "__overrides__": overrides}
    rebuilt = allocate(stand_in_class(name.module, name.qualname, bases, body))
    overrides |= fill(rebuilt)  # This updates the stand-in's `__overrides__` in place.
    return rebuilt


def _loaded_bases(
    classes: list[stored.ErrorClass], origin: Origin
) -> tuple[list[type], bool, dict[str, Any]]:
    """Find the loaded classes of a recorded MRO, which begins with the exception's own class.

    Return the nearest ones, whether the own class is loaded, and the attributes of missing classes.
    """
    if kinds := find_classes(classes[0].name):
        return kinds, True, {}
    if may_have_moved(classes[0].name):
        # An `except` clause for the moved class would not match a stand-in.
        raise MissingClass(classes[0].name)
    bases: list[type] = []
    members: dict[str, Value] = {}
    shadowed: set[str] = set()  # The attributes that an earlier class in the MRO defines.
    for recorded in classes:
        kinds = find_classes(recorded.name)
        if not kinds:
            members |= {
                key: value for key, value in recorded.members.items() if key not in shadowed
            }
        shadowed.update(recorded.members)
        bases += [kind for kind in kinds if not any(kind in base.__mro__ for base in bases)]
    return bases, False, _read_state(members, origin)


def _unusable_methods(kind: type, line_errors: Any, origin: Origin) -> dict[str, Any]:
    """Return placeholders for a C extension's public methods, as its native state is not stored."""
    base: type = stored.native_base(kind)
    if base.__module__ == "builtins":
        return {}
    if stored.is_pydantic_error(kind):
        with suppress(Exception):  # Its native state is `line_errors`, the result of `errors()`.
            rebuilt = _validation_error(base, title="", line_errors=line_errors)
            if rebuilt.error_count() == len(line_errors):
                return {}  # All of them can be rebuilt, so its methods work.
    return {
        name: Unstored(origin.at(f".{name}"))
        for name, member in vars(base).items()
        if type(member) is MethodDescriptorType and not name.startswith("_")
    }


def _validation_error(kind: Any, title: object, line_errors: Any) -> Any:
    """Create pydantic's ValidationError, which keeps its errors in native code."""
    custom = sys.modules["pydantic_core"].PydanticCustomError
    title = title if type(title) is str else ""
    with suppress(Exception):
        lines = [
            line
            if "url" in line
            else line | {"type": custom(line["type"], line["msg"], line.get("ctx"))}
            for line in line_errors
        ]
        for input_type in ("python", "json"):  # Some messages depend on it.
            error = kind.from_exception_data(title, lines, input_type)
            if [line["msg"] for line in error.errors()] == [line["msg"] for line in line_errors]:
                return error
    return kind.from_exception_data(title, [])


def _returning(text: object) -> Callable[[object], str]:
    """Return a method that returns a recorded `__str__` or `__repr__`."""
    return lambda _: str(text)


def _has_itself(value: Value) -> bool:
    """Return whether a stored value is or contains a reference to its own exception."""
    if isinstance(value, stored.Builtin):
        return any(map(_has_itself, value.parts))
    return isinstance(value, stored.Itself)


def _read_state(state: Mapping[str, Value], origin: Origin, owner: object = None) -> dict[str, Any]:
    """Rebuild the attributes of an object."""
    return {name: _read(value, origin.at(f".{name}"), owner) for name, value in state.items()}


def _read(value: Value, origin: Origin, owner: object = None) -> Any:
    """Rebuild one value, or return a placeholder. `owner` is the exception that it belongs to."""
    try:
        match value:
            case stored.Binary(data):
                return data
            case stored.Builtin(kind, parts):
                return _JOINS[kind]([_read(part, origin.at("[…]"), owner) for part in parts])
            case stored.Constant(kind, name):
                return _constant(kind, name)
            case stored.Instance():
                return _instance(value, origin)
            case stored.Opaque(state):
                return Unstored(origin, _read_state(state, origin))
            case stored.Error():
                return read_error(value, origin)
            case stored.Itself():
                return Unstored(origin) if owner is None else owner
            case _:
                return value
    except MissingClass as missing:
        return Unstored(origin.lacking(str(missing)))
    except Exception:
        return Unstored(origin)


def _constant(kind: ClassName, name: str | int) -> object:
    """Find a recorded enum member or constant among the loaded classes."""
    try:
        return _member(find_classes(kind)[0], name)
    except LookupError, ValueError:  # Newer code may have the class, or more members in it.
        raise MissingClass(kind) if kind.is_global else NotStorable from None


def _member(kind: Any, name: str | int) -> object:
    """Look up a flag by value, or an enum member or a class's or module's constant by name."""
    if issubclass(kind, Flag):
        return kind(name)
    if issubclass(kind, Enum):
        return kind[str(name)]
    members: dict[str, object] = {**vars(sys.modules[kind.__module__]), **vars(kind)}
    value = members[str(name)]
    if type(value) is not kind:
        raise NotStorable
    return value


def _instance(instance: stored.Instance, origin: Origin) -> object:
    """Rebuild an object or, if that is impossible, a placeholder with its public attributes."""
    state, content = _read_state(instance.state, origin), _read(instance.content, origin)
    kinds = find_classes(instance.kind)[:1]
    if kinds and stored.is_plain_struct(kinds[0]):
        return kinds[0](**state)
    if not kinds and instance.kind.is_global:
        origin = origin.lacking(str(instance.kind))
    if not kinds or not stored.is_copyable(kinds[0]) or type(content) is Unstored:
        return Unstored(origin, {name: value for name, value in state.items() if name[:1] != "_"})
    # An override reports any read. A plain placeholder attribute would pass `is None` unnoticed.
    overrides = {name: value for name, value in state.items() if is_missing(value)}
    kind = kinds[0]
    if overrides:
        body = {"__original__": kind, "__overrides__": overrides}
        kind = stand_in_class(kind.__module__, kind.__qualname__, [kind], body)
    rebuilt = _allocate(kind, content)
    if _fill(rebuilt, state).keys() - overrides.keys():
        raise NotStorable  # An attribute could not be set, and no override supplies it.
    return rebuilt


def _allocate(kind: type, content: Any) -> object:
    """Create an instance with the content of its built-in base, using only that base's code."""
    base = stored.native_base(kind)
    instance = base.__new__(kind) if content is None else base.__new__(kind, content)
    if isinstance(content, dict):  # `__new__` fills only immutable types, such as tuple and str.
        for key, item in cast("dict[object, object]", content).items():
            base.__setitem__(instance, key, item)
    elif base.__name__ in ("list", "set"):
        base.__init__(instance, content)
    return instance


def _fill(target: object, state: Mapping[str, Any]) -> dict[str, Any]:
    """Set attributes without running the class's code. Return those that it cannot supply."""
    fields = stored.native_fields(type(target))
    lacking = {name: value for name, value in state.items() if is_missing(value)}
    for name, value in state.items():
        try:
            if name not in fields:
                object.__getattribute__(target, "__dict__")[name] = value
            elif not _has_value(fields[name], target, value):
                fields[name].__set__(target, value)
        except Exception:  # The field is read-only, or it rejects a placeholder.
            lacking[name] = value
    return lacking


def _has_value(field: Any, target: object, value: object) -> bool:
    """Return whether a native field already has a value, so that it must not be set again.

    For example, setting the unset `filename` of an OSError to None would change its message.
    """
    with suppress(AttributeError):
        current = field.__get__(target)
        return current is value or (type(value) is str and current == value)
    return False
