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
from typing import Any, Final, NamedTuple, cast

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

_BUILTIN_FROM_PARTS: Final = {
    kind.__name__: conversion.join for kind, conversion in stored.BUILTINS.items()
}


def read_error(error: stored.Error, origin: Origin) -> BaseException:
    """Rebuild an exception as an instance of its real class, or else of a stand-in class.

    A stand-in is a generated subclass. It is needed if the real class is not loaded, or if an
    instance of it would behave differently from the original.

    Args:
        origin: The path of this exception, under which a use of a missing part is reported.

    Raises:
        Exception: It cannot be rebuilt.
    """
    bases, has_real_class, class_attributes = _loaded_bases(error.classes, origin)
    parts = _ErrorParts(
        error,
        origin,
        state=_read_error_state(error, origin),
        texts=_read_state(error.texts, origin),
        members=[
            read_error(member, origin.at(f".exceptions[{index}]"))
            for index, member in enumerate(error.members)
        ],
        line_errors=_read(error.line_errors, origin.at(".errors")),
    )
    # A stand-in must supply the constants of classes that are not loaded, such as `status = 404`,
    # and placeholders for the methods that cannot work.
    overrides = {key: value for key, value in class_attributes.items() if key not in parts.state}
    overrides |= _unusable_methods(bases[0], parts.line_errors, origin)

    real_class = bases[0] if has_real_class else None
    needs_stand_in = len(bases) != 1 or bool(overrides)
    if real_class is not None and not needs_stand_in:
        rebuilt = parts.as_real_class(real_class)
        if rebuilt is not None:
            return rebuilt
    return parts.as_stand_in(bases, real_class, overrides)


class _ErrorParts(NamedTuple):
    """The rebuilt values of one exception, from which its instance is assembled."""

    recorded: stored.Error
    origin: Origin
    state: dict[str, Any]
    """The attributes. A reference to the exception itself is still a placeholder."""
    texts: dict[str, Any]
    """What the original's `__str__` and `__repr__` returned, by the name of the method."""
    members: list[BaseException]
    """The exceptions of a group."""
    line_errors: Any
    """The result of `errors()` for pydantic's ValidationError."""

    def as_real_class(self, kind: type) -> BaseException | None:
        """Return an instance of `kind`, or None if that would differ from the original."""
        if hasattr(kind, "__del__"):  # It would release resources that only the original had.
            return None
        rebuilt = self._allocate(kind)
        with suppress(Exception):
            unset = self._set_attributes(rebuilt)
            if not unset and self.texts == {"__str__": str(rebuilt), "__repr__": repr(rebuilt)}:
                return rebuilt
        return None

    def as_stand_in(
        self, bases: list[type], real_class: type | None, overrides: dict[str, Any]
    ) -> BaseException:
        """Return an instance of a new subclass of `bases`, with the recorded name, str and repr.

        Args:
            real_class: What the instance returns as its `__class__`, if that class is loaded.
            overrides: The attributes that the subclass supplies itself. It keeps this dict.
        """
        name = self.recorded.classes[0].name
        body: dict[str, object] = {method: _returning(text) for method, text in self.texts.items()}
        body |= {"__original__": real_class, "__overrides__": overrides}
        rebuilt = self._allocate(stand_in_class(name.module, name.qualname, bases, body))
        unset = self._set_attributes(rebuilt)
        overrides.update(unset)  # The subclass now supplies these too.
        return rebuilt

    def _allocate(self, kind: Any) -> BaseException:
        """Create an instance without `__init__`. Groups and pydantic errors need arguments."""
        if self.members:
            message = self.state.get("message")
            message = message if type(message) is str else ""  # It may be a placeholder.
            group = stored.native_base(kind).__new__(kind, message, self.members)
            return cast(BaseException, group)
        if stored.is_pydantic_error(kind):
            invalid = _validation_error(kind, self.state["title"], self.line_errors)
            return cast(BaseException, invalid)
        return cast(BaseException, stored.native_base(kind).__new__(kind))

    def _set_attributes(self, rebuilt: BaseException) -> dict[str, Any]:
        """Set the attributes, and return those that are missing or that could not be set."""
        # An attribute such as `error.all = [error]` can only be rebuilt now that `rebuilt` exists.
        cyclic = {key: value for key, value in self.recorded.state.items() if _has_itself(value)}
        return _fill(rebuilt, self.state | _read_state(cyclic, self.origin, owner=rebuilt))


def _read_error_state(error: stored.Error, origin: Origin) -> dict[str, Any]:
    """Rebuild the attributes of an exception, in the order in which they must be set."""
    state = _read_state(error.state, origin)
    # The writer omits a context that is the same object as the cause.
    state.setdefault("__context__", state.get("__cause__"))
    # Move this flag to the end of the dict, because setting `__cause__` would overwrite it.
    state["__suppress_context__"] = state.pop("__suppress_context__", False)
    return state


class _LoadedBases(NamedTuple):
    """What this process has of the classes of a recorded exception."""

    bases: list[type]
    """The exception's real class if it is loaded, and otherwise its nearest loaded ancestors."""
    has_real_class: bool
    class_attributes: dict[str, Any]
    """The recorded public attributes of the classes that are not loaded."""


def _loaded_bases(mro: list[stored.ErrorClass], origin: Origin) -> _LoadedBases:
    """Return the loaded classes from which to rebuild an exception, given its recorded MRO.

    That is normally its real class, `mro[0]`. If `CardError(PaymentError)` is not loaded, it is
    `PaymentError`, together with the recorded class attributes of `CardError`.
    """
    real_name = mro[0].name
    if kinds := find_classes(real_name):
        return _LoadedBases(kinds, has_real_class=True, class_attributes={})
    if may_have_moved(real_name):
        # An `except` clause for the moved class would not match a substitute built from its bases.
        raise MissingClass(real_name)
    bases: list[type] = []
    attributes: dict[str, Value] = {}
    shadowed: set[str] = set()  # The attributes that an earlier class in the MRO defines.
    for recorded in mro:
        if kinds := find_classes(recorded.name):
            inherited = [ancestor for base in bases for ancestor in base.__mro__]
            bases += [kind for kind in kinds if kind not in inherited]
        else:
            attributes |= {
                key: value for key, value in recorded.members.items() if key not in shadowed
            }
        shadowed.update(recorded.members)
    class_attributes = _read_state(attributes, origin)
    return _LoadedBases(bases, has_real_class=False, class_attributes=class_attributes)


def _unusable_methods(kind: type, line_errors: Any, origin: Origin) -> dict[str, Any]:
    """Return a placeholder for each method that cannot work on a rebuilt exception.

    The public methods of a class from a C extension read native state, which is not stored.
    pydantic's ValidationError is a special case: that state can usually be created again from
    `line_errors`, the recorded result of its `errors()`.
    """
    base: type = stored.native_base(kind)
    if base.__module__ == "builtins":
        return {}
    if stored.is_pydantic_error(kind):
        with suppress(Exception):
            rebuilt = _validation_error(base, title="", line_errors=line_errors)
            if rebuilt.error_count() == len(line_errors):
                return {}  # All of them can be rebuilt, so its methods work.
    return {
        name: Unstored(origin.at(f".{name}"))
        for name, member in vars(base).items()
        if type(member) is MethodDescriptorType and not name.startswith("_")
    }


def _validation_error(kind: Any, title: object, line_errors: Any) -> Any:
    """Create pydantic's ValidationError from `line_errors`, the recorded result of `errors()`.

    If their messages cannot be reproduced exactly, the result has an empty list of errors.
    """
    custom_error = sys.modules["pydantic_core"].PydanticCustomError
    title = title if type(title) is str else ""  # It may be a placeholder.

    def with_known_type(line: Any) -> Any:
        is_builtin_type = "url" in line  # Only pydantic's own types link to its documentation.
        if is_builtin_type:  # pydantic finds it by name. A custom type must be created again.
            return line
        return line | {"type": custom_error(line["type"], line["msg"], line.get("ctx"))}

    with suppress(Exception):
        lines = [with_known_type(line) for line in line_errors]
        # Some messages differ if the input was JSON. The record omits which it was, so try both.
        for input_type in ("python", "json"):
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
    """Rebuild the attributes of an object. A stored `Itself` among them becomes `owner`."""
    return {name: _read(value, origin.at(f".{name}"), owner) for name, value in state.items()}


def _read(value: Value, origin: Origin, owner: object = None) -> Any:
    """Rebuild one value, or return an `Unstored` placeholder, which reports any use of it.

    Args:
        origin: The value's path from the exception, such as `HTTPError.response`, for that report.
        owner: The exception that a stored `Itself` refers to, or None if it does not exist yet.
    """
    try:
        match value:
            case stored.Binary(data):
                return data
            case stored.Builtin(kind, parts):
                return _BUILTIN_FROM_PARTS[kind](
                    [_read(part, origin.at("[…]"), owner) for part in parts]
                )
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
            case _:  # None, a bool, a number or a string.
                return value
    except MissingClass as missing:
        return Unstored(origin.with_missing_class(str(missing)))
    except Exception:
        return Unstored(origin)


def _constant(kind: ClassName, name: str | int) -> object:
    """Find a recorded enum member or constant among the loaded classes."""
    try:
        return _member(find_classes(kind)[0], name)
    except LookupError, ValueError:  # The class is not loaded, or it lacks this member.
        # A worker with newer code may have both. Report the class if it has an importable name.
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
    state = _read_state(instance.state, origin)
    content = _read(instance.content, origin)  # For example, the items of a list subclass.
    kinds = find_classes(instance.kind)
    if not kinds:
        if instance.kind.is_global:  # A worker with other code may have it, so report its name.
            origin = origin.with_missing_class(str(instance.kind))
        return Unstored(origin, _public(state))
    kind = kinds[0]
    if stored.is_plain_struct(kind):
        return kind(**state)
    if not stored.is_copyable(kind) or type(content) is Unstored:
        return Unstored(origin, _public(state))
    return _copy_of(kind, state, content)


def _public(state: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in state.items() if not name.startswith("_")}


def _copy_of(kind: type, state: Mapping[str, Any], content: object) -> object:
    """Create an instance of `kind` with the attributes in `state`, and `content` in its base.

    `content` is, for example, the items of a list subclass. If `response.raw` was not stored, the
    instance gets a subclass that raises when the task reads `raw`. A placeholder alone would let
    `response.raw is None` silently be false.
    """
    overrides = {name: value for name, value in state.items() if is_missing(value)}
    if overrides:
        body = {"__original__": kind, "__overrides__": overrides}
        kind = stand_in_class(kind.__module__, kind.__qualname__, [kind], body)
    rebuilt = _allocate(kind, content)
    unset = _fill(rebuilt, state)
    lost_attributes = unset.keys() - overrides.keys()  # They were stored, but could not be set.
    if lost_attributes:
        raise NotStorable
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
    """Set the attributes in `state` on `target`, and return those that it still lacks.

    It lacks one that was not stored, or whose field rejects the value. No `__setattr__` or property
    of the class runs.
    """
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
