"""Rebuilds an exception and the values that it refers to from their stored form.

`Unstored` replaces a value that the record lacks, and reports any use under its `origin`, the path
from the exception. An incomplete object gets a *stand-in*: a subclass whose *overrides* supply the
attributes that the real class cannot.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from enum import Enum, Flag
from types import MethodDescriptorType
from typing import Any, Final, NamedTuple, cast

from raftq.app.durable.failures.exceptions import format as stored
from raftq.app.durable.failures.exceptions.format import Value
from raftq.app.durable.failures.exceptions.loaded_classes import (
    ClassName,
    find_class,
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
    classes = _loaded_classes(error.mro, origin)
    parts = _read_parts(error, origin)
    overrides = _overrides_for_stand_in(classes, parts)
    # Several loaded classes may have the recorded name. Only a stand-in can be all of them at once.
    if classes.real_class is not None and len(classes.bases) == 1 and not overrides:
        rebuilt = parts.as_real_class(classes.real_class)
        if rebuilt is not None:
            return rebuilt
    return parts.as_stand_in(classes.bases, classes.real_class, overrides)


def _read_parts(error: stored.Error, origin: Origin) -> _ErrorParts:
    """Rebuild the values that a stored exception refers to, but not yet the exception itself."""
    return _ErrorParts(
        error,
        origin,
        attributes=_read_error_attributes(error, origin),
        str_and_repr=_read_attributes(error.texts, origin),
        group_members=[
            read_error(member, origin.at(f".exceptions[{index}]"))
            for index, member in enumerate(error.members)
        ],
        pydantic_errors=_read_value(error.pydantic_errors, origin.at(".errors")),
    )


def _overrides_for_stand_in(classes: _LoadedClasses, parts: _ErrorParts) -> dict[str, Any]:
    """Return the attributes that the loaded classes cannot supply for an exception.

    Those are the constants of classes that are not loaded, such as `status = 404`, and placeholders
    for the methods that cannot work.
    """
    constants = {
        name: value
        for name, value in classes.attributes_of_unloaded.items()
        if name not in parts.attributes  # The instance's own attribute takes precedence.
    }
    return constants | _unusable_methods(classes.bases[0], parts.pydantic_errors, parts.origin)


class _ErrorParts(NamedTuple):
    """The rebuilt values of one exception, from which its instance is assembled."""

    recorded: stored.Error
    origin: Origin
    attributes: dict[str, Any]
    """A reference to the exception itself is still a placeholder here."""
    str_and_repr: dict[str, Any]
    """What the original's `__str__` and `__repr__` returned, by the name of the method."""
    group_members: list[BaseException]
    pydantic_errors: Any
    """The result of `errors()` for pydantic's ValidationError."""

    def as_real_class(self, kind: type) -> BaseException | None:
        """Return an instance of `kind`, or None if that would differ from the original."""
        if hasattr(kind, "__del__"):  # It would release resources that only the original had.
            return None
        rebuilt = self._allocate(kind)
        with suppress(Exception):
            lacking_attributes = self._restore_attributes(rebuilt)
            if not lacking_attributes and self._has_recorded_str_and_repr(rebuilt):
                return rebuilt
        return None

    def _has_recorded_str_and_repr(self, rebuilt: BaseException) -> bool:
        return self.str_and_repr == {"__str__": str(rebuilt), "__repr__": repr(rebuilt)}

    def as_stand_in(
        self, bases: list[type], real_class: type | None, overrides: dict[str, Any]
    ) -> BaseException:
        """Return an instance of a new subclass of `bases`, with the recorded name, str and repr.

        Args:
            real_class: What the instance returns as its `__class__`, if that class is loaded.
            overrides: The attributes that the subclass supplies itself. It keeps this dict.
        """
        name = self.recorded.mro[0].name
        namespace: dict[str, object] = {
            method: _method_returning(text) for method, text in self.str_and_repr.items()
        }
        namespace |= {"__original__": real_class, "__overrides__": overrides}
        rebuilt = self._allocate(stand_in_class(name.module, name.qualname, bases, namespace))
        lacking_attributes = self._restore_attributes(rebuilt)
        overrides.update(lacking_attributes)  # The subclass now supplies these too.
        return rebuilt

    def _allocate(self, kind: Any) -> BaseException:
        """Create an instance without `__init__`. Groups and pydantic errors need arguments."""
        if self.group_members:
            message = self.attributes.get("message")
            message = message if type(message) is str else ""  # It may be a placeholder.
            group = stored.native_base(kind).__new__(kind, message, self.group_members)
            return cast(BaseException, group)
        if stored.is_pydantic_error(kind):
            invalid = _validation_error(kind, self.attributes["title"], self.pydantic_errors)
            return cast(BaseException, invalid)
        return cast(BaseException, stored.native_base(kind).__new__(kind))

    def _restore_attributes(self, rebuilt: BaseException) -> dict[str, Any]:
        """Set the recorded attributes on an exception, and return those that it still lacks."""
        # An attribute such as `error.all = [error]` can only be rebuilt now that `rebuilt` exists.
        stored_cycles = {
            name: value for name, value in self.recorded.state.items() if _refers_to_owner(value)
        }
        rebuilt_cycles = _read_attributes(stored_cycles, self.origin, owner=rebuilt)
        return _set_attributes_and_return_lacking(rebuilt, self.attributes | rebuilt_cycles)


def _read_error_attributes(error: stored.Error, origin: Origin) -> dict[str, Any]:
    """Rebuild the attributes of an exception, in the order in which they must be set."""
    attributes = _read_attributes(error.state, origin)
    # The writer omits a context that is the same object as the cause.
    attributes.setdefault("__context__", attributes.get("__cause__"))
    # Move this flag to the end of the dict, because setting `__cause__` would overwrite it.
    attributes["__suppress_context__"] = attributes.pop("__suppress_context__", False)
    return attributes


class _LoadedClasses(NamedTuple):
    """What this process has of the classes of a recorded exception."""

    real_class: type | None
    """The exception's own class, if it is loaded."""
    bases: list[type]
    """The loaded classes with the exception's name, or else its nearest loaded ancestors."""
    attributes_of_unloaded: dict[str, Any]
    """The recorded public attributes of the classes that are not loaded."""


def _loaded_classes(mro: list[stored.ErrorClass], origin: Origin) -> _LoadedClasses:
    """Return the loaded classes from which to rebuild an exception, given its recorded MRO.

    That is normally its real class, `mro[0]`. If `CardError(PaymentError)` is not loaded, it is
    `PaymentError`, together with the recorded class attributes of `CardError`.
    """
    real_name = mro[0].name
    if matches := find_classes(real_name):
        return _LoadedClasses(real_class=matches[0], bases=matches, attributes_of_unloaded={})
    if may_have_moved(real_name):
        # An `except` clause for the moved class would not match a substitute built from its bases.
        raise MissingClass(real_name)
    loaded_by_name = {recorded.name: find_classes(recorded.name) for recorded in mro}
    unloaded_names = {name for name, loaded in loaded_by_name.items() if not loaded}
    return _LoadedClasses(
        real_class=None,
        bases=_nearest_ancestors(loaded_by_name.values()),
        attributes_of_unloaded=_read_attributes(_attributes_from(unloaded_names, mro), origin),
    )


def _nearest_ancestors(loaded_mro: Iterable[list[type]]) -> list[type]:
    """Return the classes of an MRO, without those that an earlier one already inherits from.

    Each item of `loaded_mro` has the loaded classes with one name: usually one, or none.
    """
    nearest: list[type] = []
    for same_named_classes in loaded_mro:
        already_inherited = [ancestor for kind in nearest for ancestor in kind.__mro__]
        nearest += [kind for kind in same_named_classes if kind not in already_inherited]
    return nearest


def _attributes_from(class_names: set[ClassName], mro: list[stored.ErrorClass]) -> dict[str, Value]:
    """Return the class attributes that an instance with this MRO gets from the named classes."""
    attributes: dict[str, Value] = {}
    shadowed_names: set[str] = set()  # An earlier class in the MRO defines these.
    for recorded in mro:
        if recorded.name in class_names:
            attributes |= {
                name: value
                for name, value in recorded.members.items()
                if name not in shadowed_names
            }
        shadowed_names.update(recorded.members)
    return attributes


def _unusable_methods(kind: type, pydantic_errors: Any, origin: Origin) -> dict[str, Any]:
    """Return a placeholder for each method that cannot work on a rebuilt exception.

    The public methods of a class from a C extension read native state, which is not stored.
    """
    base: type = stored.native_base(kind)
    if base.__module__ == "builtins":
        return {}
    if stored.is_pydantic_error(kind) and _can_rebuild_pydantic_state(base, pydantic_errors):
        return {}
    return {
        name: Unstored(origin.at(f".{name}"))
        for name, member in vars(base).items()
        if type(member) is MethodDescriptorType and not name.startswith("_")
    }


def _can_rebuild_pydantic_state(kind: type, pydantic_errors: Any) -> bool:
    """Return whether a ValidationError can be created with all of its recorded `errors()`."""
    with suppress(Exception):
        rebuilt = _validation_error(kind, title="", pydantic_errors=pydantic_errors)
        return bool(rebuilt.error_count() == len(pydantic_errors))
    return False


def _validation_error(kind: Any, title: object, pydantic_errors: Any) -> Any:
    """Create pydantic's ValidationError from the recorded result of its `errors()`.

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
        lines = [with_known_type(line) for line in pydantic_errors]
        recorded_messages = [line["msg"] for line in pydantic_errors]
        # Some messages differ if the input was JSON. The record omits which it was, so try both.
        for input_type in ("python", "json"):
            error = kind.from_exception_data(title, lines, input_type)
            if [line["msg"] for line in error.errors()] == recorded_messages:
                return error
    return kind.from_exception_data(title, [])


def _method_returning(text: object) -> Callable[[object], str]:
    """Return a method that returns a recorded `__str__` or `__repr__`."""
    return lambda _: str(text)


def _refers_to_owner(value: Value) -> bool:
    """Return whether a stored value is or contains the exception that has it as an attribute."""
    if isinstance(value, stored.Builtin):
        return any(map(_refers_to_owner, value.parts))
    return isinstance(value, stored.Itself)


def _read_attributes(
    attributes: Mapping[str, Value], origin: Origin, owner: object = None
) -> dict[str, Any]:
    """Rebuild the attributes of an object. A stored `Itself` among them becomes `owner`."""
    return {
        name: _read_value(value, origin.at(f".{name}"), owner) for name, value in attributes.items()
    }


def _read_value(value: Value, origin: Origin, owner: object = None) -> Any:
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
                    [_read_value(part, origin.at("[…]"), owner) for part in parts]
                )
            case stored.Constant(class_name, name_or_flags):
                return _find_constant(class_name, name_or_flags)
            case stored.Instance():
                return _read_instance(value, origin)
            case stored.Opaque(attributes):
                return Unstored(origin, _read_attributes(attributes, origin))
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


def _find_constant(class_name: ClassName, name_or_flags: str | int) -> object:
    """Find a recorded enum member or constant among the loaded classes, or raise NotStorable."""
    try:
        if (kind := find_class(class_name)) is not None:
            return _constant_of_class(kind, name_or_flags)
    except LookupError, ValueError:
        pass  # The loaded class lacks this member, which is treated like a missing class.
    if class_name.is_global:  # A worker with newer code may have it, so report its name.
        raise MissingClass(class_name)
    raise NotStorable


def _constant_of_class(kind: Any, name_or_flags: str | int) -> object:
    """Return a combination of flags by its number, or an enum member or a constant by its name."""
    if issubclass(kind, Flag):
        return kind(name_or_flags)
    name = str(name_or_flags)
    return kind[name] if issubclass(kind, Enum) else _named_instance(kind, name)


def _named_instance(kind: type, name: str) -> object:
    """Return the instance of `kind` that is a constant of that class, or else of its module."""
    constants: dict[str, object] = {**vars(sys.modules[kind.__module__]), **vars(kind)}
    constant = constants[name]
    if type(constant) is not kind:  # The name now refers to something else than it did.
        raise NotStorable
    return constant


def _read_instance(instance: stored.Instance, origin: Origin) -> object:
    """Rebuild an object or, if that is impossible, a placeholder with its public attributes.

    `origin` is its path from the exception, under which a use of a missing part is reported.
    """
    attributes = _read_attributes(instance.attributes, origin)
    content = _read_value(instance.content, origin)  # For example, the items of a list subclass.
    kind = find_class(instance.class_name)
    if kind is None:
        if (
            instance.class_name.is_global
        ):  # A worker with other code may have it, so report its name.
            origin = origin.with_missing_class(str(instance.class_name))
        return Unstored(origin, _public(attributes))
    if stored.is_plain_struct(kind):  # Its constructor only sets the fields, so it is safe to call.
        return kind(**attributes)
    # The class may have changed since the record was written, so check it again.
    if stored.is_plain_data(kind) and type(content) is not Unstored:
        return _rebuild_without_init(kind, attributes, content)
    return Unstored(origin, _public(attributes))


def _public(attributes: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if not name.startswith("_")}


def _rebuild_without_init(kind: type, attributes: Mapping[str, Any], content: object) -> object:
    """Create an instance of `kind` with `attributes`, and with `content` in its built-in base.

    `content` is, for example, the items of a list subclass. If `response.raw` was not stored, the
    instance gets a subclass that raises when the task reads `raw`. A placeholder alone would let
    `response.raw is None` silently be false.
    """
    placeholders = {name: value for name, value in attributes.items() if is_missing(value)}
    if placeholders:
        namespace = {"__original__": kind, "__overrides__": placeholders}
        kind = stand_in_class(kind.__module__, kind.__qualname__, [kind], namespace)
    rebuilt = _allocate(kind, content)
    lacking_attributes = _set_attributes_and_return_lacking(rebuilt, attributes)
    rejected_names = lacking_attributes.keys() - placeholders.keys()
    if rejected_names:  # They were stored, but could not be set.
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


def _set_attributes_and_return_lacking(
    target: object, attributes: Mapping[str, Any]
) -> dict[str, Any]:
    """Set `attributes` on `target`, and return those that it still lacks.

    It lacks one that was not stored, or whose field rejects the value. No `__setattr__` or property
    of the class runs.
    """
    fields = stored.native_fields(type(target))
    lacking = {name: value for name, value in attributes.items() if is_missing(value)}
    for name, value in attributes.items():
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
