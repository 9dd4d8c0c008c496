"""Rebuilds an exception and the values that it refers to from their stored form.

An `Unstored` placeholder replaces a value that the record lacks, and reports any use under the
value's path from the exception. An incomplete object gets a generated *substitute class*, which
supplies the attributes that the real class cannot.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from enum import Enum, Flag
from types import MethodDescriptorType
from typing import Any, Final, NamedTuple, cast

from raftq.app.durable.failures.exceptions import format as stored_format
from raftq.app.durable.failures.exceptions.format import Value
from raftq.app.durable.failures.exceptions.loaded_classes import (
    ClassName,
    find_class,
    find_classes,
    may_have_moved,
)
from raftq.app.durable.failures.exceptions.unstored import (
    CannotRebuild,
    MissingClass,
    Unstored,
    ValuePath,
    create_substitute_class,
    is_empty_placeholder,
)

_BUILTIN_FROM_PARTS: Final = {
    kind.__name__: conversion.join for kind, conversion in stored_format.BUILTINS.items()
}


def read_error(error: stored_format.Error, path: ValuePath) -> BaseException:
    """Rebuild an exception as an instance of its real class, or else of a generated substitute.

    A substitute class is needed if the real class is not loaded, or if an instance of the real
    class would behave differently from the original exception.

    Args:
        path: The name, such as `HTTPError`, under which the use of a missing part is reported.

    Raises:
        Exception: The exception cannot be rebuilt.
    """
    classes = _loaded_classes(error.mro, path)
    parts = _ErrorParts(
        error,
        path,
        attributes=_read_error_attributes(error, path),
        str_and_repr=_read_attributes(error.texts, path),
        group_members=[
            read_error(member, path.extended(f".exceptions[{index}]"))
            for index, member in enumerate(error.members)
        ],
        pydantic_errors=_read_value(error.pydantic_errors, path.extended(".errors")),
    )
    missing_class_attributes = _attributes_that_loaded_classes_lack(classes, parts)
    # If several loaded classes have the recorded name, only a substitute can inherit from them all.
    is_ambiguous = len(classes.bases) != 1
    if classes.real_class is not None and not is_ambiguous and not missing_class_attributes:
        rebuilt = parts.rebuild_if_identical(classes.real_class)
        if rebuilt is not None:
            return rebuilt
    return parts.rebuild_with_substitute_class(classes, missing_class_attributes)


def _attributes_that_loaded_classes_lack(
    classes: _LoadedClasses, parts: _ErrorParts
) -> dict[str, Any]:
    """Return the class attributes that a generated class must supply for a rebuilt exception.

    These are the constants of classes that this process has not loaded, such as `status = 404`,
    and placeholders for the methods of a C extension, whose internal state was not recorded.
    """
    constants = {
        name: value
        for name, value in classes.attributes_of_unloaded.items()
        if name not in parts.attributes  # The instance's own attribute takes precedence.
    }
    return constants | _placeholders_for_c_methods(classes.bases[0], parts)


class _ErrorParts(NamedTuple):
    """The rebuilt values of one exception, from which its instance is assembled."""

    recorded: stored_format.Error
    path: ValuePath
    attributes: dict[str, Any]
    """A reference to the exception itself is still a placeholder here."""
    str_and_repr: dict[str, Any]
    """What the original's `__str__` and `__repr__` returned, by the name of the method."""
    group_members: list[BaseException]
    pydantic_errors: Any
    """The result of `errors()` for pydantic's ValidationError."""

    def rebuild_if_identical(self, kind: type) -> BaseException | None:
        """Return an instance of `kind`, or None if that would differ from the original."""
        if hasattr(kind, "__del__"):  # The finalizer would release the original's resources again.
            return None
        rebuilt = self._allocate(kind)
        with suppress(Exception):
            unavailable_attributes = self._set_attributes_and_return_unavailable(rebuilt)
            if not unavailable_attributes and self._has_recorded_str_and_repr(rebuilt):
                return rebuilt
        return None

    def _has_recorded_str_and_repr(self, rebuilt: BaseException) -> bool:
        return self.str_and_repr == {"__str__": str(rebuilt), "__repr__": repr(rebuilt)}

    def rebuild_with_substitute_class(
        self, classes: _LoadedClasses, missing_class_attributes: Mapping[str, Any]
    ) -> BaseException:
        """Rebuild the exception with a generated class that has the recorded name, str and repr.

        The generated class inherits from the loaded classes. It intercepts reads of the class
        attributes that they lack, and of the instance attributes that cannot be restored.
        """
        name = self.recorded.mro[0].name
        substitute_class = create_substitute_class(
            name.module,
            name.qualname,
            classes.bases,
            real_class=classes.real_class,
            intercepted_attributes=missing_class_attributes,
            methods={method: _method_returning(text) for method, text in self.str_and_repr.items()},
        )
        rebuilt = self._allocate(substitute_class)
        unavailable_attributes = self._set_attributes_and_return_unavailable(rebuilt)
        substitute_class.__intercepted_attributes__.update(unavailable_attributes)
        return rebuilt

    def _allocate(self, kind: Any) -> BaseException:
        """Create an instance without `__init__`. Groups and pydantic errors get their items now."""
        if self.group_members:
            message = self.attributes.get("message")
            message = message if type(message) is str else ""  # It may be a placeholder.
            group = stored_format.native_base(kind).__new__(kind, message, self.group_members)
            return cast(BaseException, group)
        if stored_format.is_pydantic_error(kind):
            invalid = _validation_error(kind, self.attributes["title"], self.pydantic_errors)
            return cast(BaseException, invalid)
        return cast(BaseException, stored_format.native_base(kind).__new__(kind))

    def _set_attributes_and_return_unavailable(self, rebuilt: BaseException) -> dict[str, Any]:
        """Set an exception's attributes, and return any that were not recorded or cannot be set."""
        # An attribute such as `error.all = [error]` can only be rebuilt now that `rebuilt` exists.
        stored_cycles = {
            name: value for name, value in self.recorded.state.items() if _refers_to_owner(value)
        }
        attributes = self.attributes | _read_attributes(stored_cycles, self.path, owner=rebuilt)
        placeholders = _empty_placeholders_among(attributes)
        rejected_attributes = _set_attributes_and_return_rejected(rebuilt, attributes)
        return placeholders | rejected_attributes


def _read_error_attributes(error: stored_format.Error, path: ValuePath) -> dict[str, Any]:
    """Rebuild the attributes of an exception, in the order in which they must be set."""
    attributes = _read_attributes(error.state, path)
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


def _loaded_classes(mro: list[stored_format.ErrorClass], path: ValuePath) -> _LoadedClasses:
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
        bases=_most_derived_classes(loaded_by_name.values()),
        attributes_of_unloaded=_read_attributes(_attributes_from(unloaded_names, mro), path),
    )


def _most_derived_classes(classes_per_name: Iterable[list[type]]) -> list[type]:
    """Choose the bases for a rebuilt exception, omitting those that an earlier one inherits from.

    `[[PaymentError], [Exception], [BaseException]]` gives `[PaymentError]`.

    Args:
        classes_per_name: For each name in the recorded MRO, the loaded classes with that name.
            There are several if, for example, each boto3 session has generated its own.
    """
    chosen: list[type] = []
    for same_named_classes in classes_per_name:
        chosen += [kind for kind in same_named_classes if not _is_inherited(kind, by=chosen)]
    return chosen


def _is_inherited(kind: type, *, by: list[type]) -> bool:
    return any(kind in subclass.__mro__ for subclass in by)


def _attributes_from(
    class_names: set[ClassName], mro: list[stored_format.ErrorClass]
) -> dict[str, Value]:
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


def _placeholders_for_c_methods(error_class: type, parts: _ErrorParts) -> dict[str, Any]:
    """Return a placeholder for each public method that an exception inherits from a C extension.

    Such a method reads internal state that was not recorded. Its placeholder raises when the task
    uses it, so that the task cannot continue with a wrong result.
    """
    c_base: type = stored_format.native_base(error_class)
    if c_base.__module__ == "builtins":  # Their state is in recorded fields, such as `errno`.
        return {}
    is_pydantic_error = stored_format.is_pydantic_error(error_class)
    if is_pydantic_error and _can_rebuild_pydantic_state(c_base, parts.pydantic_errors):
        return {}
    return {
        name: Unstored(parts.path.extended(f".{name}"))
        for name, member in vars(c_base).items()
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

    If the recorded messages cannot be reproduced exactly, the result has an empty list of errors.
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
    if isinstance(value, stored_format.Builtin):
        return any(map(_refers_to_owner, value.parts))
    return isinstance(value, stored_format.Itself)


def _read_attributes(
    attributes: Mapping[str, Value], path: ValuePath, owner: object = None
) -> dict[str, Any]:
    """Rebuild the attributes of an object. A stored `Itself` among them becomes `owner`."""
    return {
        name: _read_value(value, path.extended(f".{name}"), owner)
        for name, value in attributes.items()
    }


def _read_value(value: Value, path: ValuePath, owner: object = None) -> Any:
    """Rebuild one value, or return an `Unstored` placeholder, which reports any use of it.

    Args:
        path: The value's name in that report, such as `HTTPError.response`.
        owner: The exception that a stored `Itself` refers to, or None if it does not exist yet.
    """
    try:
        match value:
            case stored_format.Binary(data):
                return data
            case stored_format.Builtin(kind, parts):
                return _BUILTIN_FROM_PARTS[kind](
                    [_read_value(part, path.extended("[…]"), owner) for part in parts]
                )
            case stored_format.Constant(class_name, name_or_bits):
                return _find_constant(class_name, name_or_bits)
            case stored_format.Instance():
                return _read_instance(value, path)
            case stored_format.Opaque(attributes):
                return Unstored(path, _read_attributes(attributes, path))
            case stored_format.Error():
                return read_error(value, path)
            case stored_format.Itself():
                return Unstored(path) if owner is None else owner
            case _:  # None, a bool, a number or a string.
                return value
    except MissingClass as missing:
        return Unstored(path.with_missing_class(str(missing)))
    except Exception:
        return Unstored(path)


def _find_constant(class_name: ClassName, name_or_bits: str | int) -> object:
    """Find a recorded enum member or constant. `name_or_bits` is a number only for a `Flag`."""
    try:
        if (kind := find_class(class_name)) is not None:
            return _constant_of_class(kind, name_or_bits)
    except LookupError, ValueError:
        pass  # The loaded class lacks this member, which is treated like a missing class.
    if class_name.is_global:  # The task can wait for a worker whose module has the class.
        raise MissingClass(class_name)
    raise CannotRebuild


def _constant_of_class(kind: Any, name_or_bits: str | int) -> object:
    """Return a combination of flags by its number, or an enum member or a constant by its name."""
    if issubclass(kind, Flag):
        return kind(name_or_bits)
    name = str(name_or_bits)
    return kind[name] if issubclass(kind, Enum) else _named_instance(kind, name)


def _named_instance(kind: type, name: str) -> object:
    """Return the instance of `kind` that is a constant of that class, or else of its module."""
    constants: dict[str, object] = {**vars(sys.modules[kind.__module__]), **vars(kind)}
    constant = constants[name]
    if type(constant) is not kind:  # The name now refers to an object of another class.
        raise CannotRebuild
    return constant


def _read_instance(instance: stored_format.Instance, path: ValuePath) -> object:
    """Rebuild an object or, if that is impossible, a placeholder with its public attributes.

    `path` is the object's name, such as `HTTPError.response`, for reporting a missing part.
    """
    attributes = _read_attributes(instance.attributes, path)
    content = _read_value(instance.content, path)  # For example, the items of a list subclass.
    kind = find_class(instance.class_name)
    if kind is None:
        # Name a module-level class, so that the task can wait for a worker whose code has it.
        if instance.class_name.is_global:
            path = path.with_missing_class(str(instance.class_name))
        return Unstored(path, _public(attributes))
    if stored_format.is_plain_struct(kind):
        return kind(**attributes)  # The constructor only sets the fields, so it is safe to call.
    # The class may have changed since the record was written, so check it again.
    if stored_format.is_plain_data(kind) and type(content) is not Unstored:
        return _rebuild_without_init(kind, attributes, content)
    return Unstored(path, _public(attributes))


def _public(attributes: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if not name.startswith("_")}


def _rebuild_without_init(kind: type, attributes: Mapping[str, Any], content: object) -> object:
    """Create an instance of `kind` with the recorded attributes, without calling `__init__`.

    Args:
        content: The data of a built-in base, such as the items of a list subclass, or None.

    Raises:
        CannotRebuild: A recorded value cannot be set.
    """
    placeholders = _empty_placeholders_among(attributes)
    if placeholders:
        # If `response.raw` returned its placeholder, `response.raw is None` would silently be
        # false. So generate a subclass that intercepts reads of such attributes, and raises.
        kind = create_substitute_class(
            kind.__module__,
            kind.__qualname__,
            bases=[kind],
            real_class=kind,
            intercepted_attributes=placeholders,
            methods={},
        )
    rebuilt = _allocate(kind, content)
    rejected_attributes = _set_attributes_and_return_rejected(rebuilt, attributes)
    # A rejected placeholder is harmless, because the subclass intercepts reads of its name.
    if any(name not in placeholders for name in rejected_attributes):
        raise CannotRebuild
    return rebuilt


def _empty_placeholders_among(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of which nothing was recorded, each with its placeholder."""
    return {name: value for name, value in attributes.items() if is_empty_placeholder(value)}


def _allocate(kind: type, content: Any) -> object:
    """Create an instance without running code of `kind`, and fill its built-in base, if it has one.

    `content` is, for example, the items of a list subclass. It is None for an ordinary class.
    """
    base = stored_format.native_base(kind)
    instance = base.__new__(kind) if content is None else base.__new__(kind, content)
    # `__new__` has filled an immutable base, such as tuple. A dict, list or set is still empty.
    if isinstance(content, dict):
        for key, item in cast("dict[object, object]", content).items():
            base.__setitem__(instance, key, item)
    elif base.__name__ in ("list", "set"):
        base.__init__(instance, content)
    return instance


def _set_attributes_and_return_rejected(
    target: object, attributes: Mapping[str, Any]
) -> dict[str, Any]:
    """Set `attributes` on `target`, and return the attributes that could not be set.

    This bypasses `__setattr__` and properties, so that no Python code of the class runs.
    """
    slots_and_c_fields = stored_format.native_fields(type(target))
    rejected: dict[str, Any] = {}
    for name, value in attributes.items():
        try:
            if name in slots_and_c_fields:
                _set_field_if_different(slots_and_c_fields[name], target, value)
            else:
                object.__getattribute__(target, "__dict__")[name] = value
        except Exception:  # The field is read-only, or it does not accept this type of value.
            rejected[name] = value
    return rejected


def _set_field_if_different(field: Any, target: object, value: object) -> None:
    """Set a slot or a C field of `target` through its descriptor, unless it has `value` already.

    A redundant write can have an effect: `OSError.filename = None` changes the error's message.
    """
    with suppress(AttributeError):  # A slot may be empty.
        current = field.__get__(target)
        if current is value or (type(value) is str and current == value):
            return
    field.__set__(target, value)
