"""Converts an exception and the values that it refers to into their stored form.

`Opaque` stands for a value that is left out, and `_OMITTED` is stored as that. A *copyable* object
is plain data, which the reader can rebuild. `depth` counts the objects between error and value.
"""

import re
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum, Flag
from types import FunctionType, MemberDescriptorType, ModuleType, UnionType
from typing import Any, Final, NamedTuple, cast

from raftq.app.durable.failures.exceptions import format as stored
from raftq.app.durable.failures.exceptions.format import Opaque, Value
from raftq.app.durable.failures.exceptions.loaded_classes import name_of
from raftq.app.durable.failures.exceptions.unstored import (
    NotStorable,
    StandIn,
    Unstored,
    original_class,
)
from raftq.app.serialization.standard_types import real_class

_VALUES_MAX: Final = 30_000
"""Bounds the work of one attempt at writing a record."""
_NESTING_MAX: Final = 24
_OMITTED: Final = object()
_CREDENTIAL: Final = re.compile(
    r"[\w-]{0,40}(auth|authorization|cookies?|credentials?|passw(or)?d|secret(_value)?|token"
    r"|(api|access|private|secret)[_-]?key)",
    re.IGNORECASE,
)
"""Values with such a name are left out of the objects that an exception refers to, which include
requests and clients."""
_QUOTED_CREDENTIAL: Final = re.compile(rf"'{_CREDENTIAL.pattern}': ", re.IGNORECASE)
_CACHED_HASH: Final = re.compile(r"_(\w*cached_)?hash")
"""A hash is different in another process."""
_GROUP_MESSAGE_LENGTH_MAX: Final = 256
"""`except*` copies a group's message in native code, so a short one is always kept."""
_LIBPQ_RESULTS: Final = ("psycopg_binary.pq", "psycopg_c.pq", "psycopg.pq.pq_ctypes")
_LIBPQ_FIELDS: Final = b"SVCMDHPpqWstcdnFLR"
"""The codes of the fields of an error in PostgreSQL's protocol."""


class Detail(NamedTuple):
    """The size limits for the values in a record. A value that exceeds one is left out."""

    depth: int
    """How many levels of objects are kept below an exception."""
    length: int
    """The greatest length of a string."""
    items: int
    """The greatest length of a collection."""


class ErrorWriter:
    """Writes one record, within the size limits in `detail`."""

    def __init__(self, detail: Detail) -> None:
        self._detail = detail
        self._value_count = 0
        self._ancestors: list[object] = []
        """The values that are being converted, outermost first, which reveal a cycle."""
        self._classes: dict[type, list[stored.ErrorClass]] = {}
        """The cache of `_classes_of`."""

    def error(self, error: BaseException, depth: int = 0) -> stored.Error:
        """Convert an exception, and track it so that a reference back to it ends the recursion.

        `depth` is the number of objects between the recorded exception and this one.
        """
        self._ancestors.append(error)
        try:
            return self._convert_error(error, depth)
        finally:
            self._ancestors.pop()

    def _convert_error(self, error: BaseException, depth: int) -> stored.Error:
        """Convert an exception's classes, attributes, `str` and `repr`, and a group's members."""
        kind, state = _type_of(error), _attributes_to_store(error)
        members: tuple[BaseException, ...] = ()
        if _is_a(kind, BaseExceptionGroup):
            # Read the native field, because a subclass may override `exceptions`.
            members = vars(BaseExceptionGroup)["exceptions"].__get__(error)
        written = stored.Error(
            self._classes_of(kind),
            {name: self._value(value, depth) for name, value in state.items()},
            {
                "__str__": self._result_of(str, error),
                "__repr__": self._result_of(_repr_unless_secret, error),
            },
            [self.error(member, depth) for member in members],
        )
        message = state.get("message")
        if members and type(message) is str and len(message) <= _GROUP_MESSAGE_LENGTH_MAX:
            written.state["message"] = _text(message)  # `except*` needs it, so it is never cut.
        if stored.is_pydantic_error(kind):
            written.line_errors = self._result_of(lambda failure: failure.errors(), error)
        return written

    def _result_of(self, function: Callable[[Any], object], error: BaseException) -> Value:
        """Convert what a function such as `str` returns for an error, unless it raises."""
        try:
            result = function(error)
        except Exception:
            return Opaque()
        return self._value(result, 0)

    def _classes_of(self, kind: type) -> list[stored.ErrorClass]:
        """Describe a class's MRO, so that a reader that lacks the class can use its bases."""
        if kind not in self._classes:
            self._classes[kind] = [
                stored.ErrorClass(name_of(base), self._members_of(base))
                for base in original_class(kind).__mro__
                if base not in (object, StandIn)
            ]
        return self._classes[kind]

    def _members_of(self, kind: type) -> dict[str, Value]:
        """Convert a class's public attributes, for a reader that has not loaded the class."""
        if kind.__module__ == "builtins":
            return {}
        depth_max = self._detail.depth  # At this depth, `code = 404` is kept, but no plain object.
        return {
            name: self._value(member, depth_max)
            for name, member in vars(kind).items()
            if not name.startswith("_")
        }

    def _value(self, value: Any, depth: int) -> Value:
        """Convert any value. One that is cyclic, too deep or unreadable becomes `Opaque`.

        Raises:
            NotStorable: The whole record has too many values, and needs a lower level of detail.
        """
        self._value_count += 1
        if self._value_count > _VALUES_MAX:
            raise NotStorable
        if _is_msgpack_scalar(value):
            return cast(Value, value)
        kind = _type_of(value)
        if self._is_self_reference(value) and _is_a(kind, BaseException):
            return stored.Itself()  # This is the only kind of cycle that the reader can rebuild.
        is_cycle = id(value) in map(id, self._ancestors)
        if is_cycle or len(self._ancestors) > _NESTING_MAX:
            return Opaque()
        self._ancestors.append(value)
        try:
            if _is_a(kind, BaseException):
                return self._convert_error(value, depth)
            if self._detail.length == 0:  # The lowest level keeps only scalars and exceptions.
                return Opaque()
            return self._compound(value, kind, depth)
        except Exception:
            if self._value_count > _VALUES_MAX:
                raise  # A nested value has exceeded the limit, so the whole record is too large.
            return Opaque()  # For example, another thread has changed a collection.
        finally:
            self._ancestors.pop()

    def _is_self_reference(self, value: object) -> bool:
        """Return whether `value` is the very object whose attribute is being converted.

        Lists and other standard types in between do not count, so this is true for the inner
        `error` of `error.all = [error]`.
        """
        objects = [outer for outer in self._ancestors if type(outer) not in stored.BUILTINS]
        return bool(objects) and objects[-1] is value

    def _compound(self, value: Any, kind: type, depth: int) -> Value:
        """Convert a string, a collection or an object. Code and oversized values are left out."""
        if kind in (str, bytes) and len(value) > self._detail.length:
            return Opaque()
        if kind is bytes:
            return stored.Binary(value)
        if kind is str:
            return _text(value)
        # A task may read `error.diag.constraint_name`, which psycopg keeps in native memory. Copy
        # such fields out. psycopg 3 accepts a dict of them in place of its native result.
        if _is_libpq_result(kind):
            fields = [part for code in _LIBPQ_FIELDS for part in (code, value.error_field(code))]
            return stored.Builtin("dict", [self._value(part, depth) for part in fields])
        if (kind.__module__, kind.__name__) == ("psycopg2.extensions", "Diagnostics"):
            return Opaque({key: self._value(text, depth) for key, text in _state_of(value).items()})
        kind = real_class(kind)  # A date of freezegun counts as a date.
        if kind in stored.BUILTINS:
            return self._builtin(value, kind, depth)
        if _is_a(kind, type | ModuleType | FunctionType | Unstored):
            return Opaque()
        return _constant(value, kind) or self._object(value, original_class(kind), depth)

    def _builtin(self, value: Any, kind: type, depth: int) -> Value:
        """Convert a value of a standard type, such as a list or a date, part by part."""
        if kind in (list, tuple, set, frozenset, dict) and len(value) > self._detail.items:
            return Opaque()
        # Omit credentials in objects such as a request, but not in the error's own attributes.
        is_inside_object = depth > 0
        if is_inside_object:
            value = _without_credentials(value)
        parts = stored.BUILTINS[kind].split(value)
        return stored.Builtin(kind.__name__, [self._value(part, depth) for part in parts])

    def _object(self, value: Any, kind: type, depth: int) -> Value:
        """Convert plain data fully, and keep only the public attributes of any other object."""
        if stored.is_copyable(kind):
            copy_content = stored.CONTENTS[stored.native_base(kind)]
            return self._plain_data(value, kind, depth, content=copy_content(value))
        if stored.is_plain_struct(kind):
            return self._plain_data(value, kind, depth, content=None)
        return self._public_attributes(value, depth)

    def _plain_data(self, value: Any, kind: type, depth: int, content: object) -> Value:
        """Convert an object that the reader can rebuild, unless it is too deeply nested.

        `content` is what its built-in base holds, such as the items of a list subclass, or None for
        an ordinary class. An object with content is kept at any `depth`, as a list would be.
        """
        if content is None and depth >= self._detail.depth:
            return Opaque()
        state = {
            name: self._attribute(name, field, depth) for name, field in _state_of(value).items()
        }
        return stored.Instance(name_of(kind), state, self._value(content, depth))

    def _public_attributes(self, value: Any, depth: int) -> Opaque:
        """Convert the public attributes of an object that the reader cannot rebuild."""
        if depth >= self._detail.depth - 1:  # Such objects get one level less than plain data.
            return Opaque()
        state = {
            name: self._attribute(name, field, depth)
            for name, field in _state_of(value, read_getters=False).items()
            if not name.startswith("_")
        }
        return Opaque(state)

    def _attribute(self, name: str, value: object, object_depth: int) -> Value:
        """Convert one attribute of an object, unless it is a credential or a cached hash."""
        return Opaque() if _is_left_out(name, value) else self._value(value, object_depth + 1)


def _attributes_to_store(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an exception that belong in its record.

    One that the reader can derive is removed. One that must not be stored becomes `_OMITTED`, so
    that a replay raises if the task reads it.
    """
    kind, state = _type_of(error), _state_of(error)
    if _is_a(kind, BaseExceptionGroup):
        state.pop("exceptions", None)  # They are stored separately, as `Error.members`.
    if _is_a(kind, AttributeError) and state.get("obj") is not None:
        state["obj"] = _OMITTED  # It can be any object that the step was working with.
    if state.get("__context__") is state.get("__cause__"):
        state.pop("__context__", None)  # The reader copies it from `__cause__`.
    if _is_libpq_result(_type_of(state.get("_info"))):
        state["pgresult"] = _OMITTED  # Otherwise a replay would silently read None from it.
    return state


def _is_msgpack_scalar(value: Any) -> bool:
    """Return whether a value is None, a bool, a float or a signed 64-bit integer."""
    kind = _type_of(value)
    return value is None or kind in (bool, float) or (kind is int and -(2**63) <= value < 2**63)


def _type_of(value: object) -> type:
    """Return the class of a value without making the type checkers narrow the value."""
    return type(value)


def _is_a(kind: type, base: type | UnionType) -> bool:
    """Test a value's class. `isinstance` would read `__class__`, which evaluates a lazy proxy."""
    return issubclass(kind, base)


def _is_libpq_result(kind: type) -> bool:
    """Return whether a class is psycopg's native result of a query."""
    return kind.__name__ == "PGresult" and kind.__module__ in _LIBPQ_RESULTS


def _state_of(value: Any, *, read_getters: bool = True) -> dict[str, Any]:
    """Return an object's `__dict__`, slots and native fields, without running its Python code.

    `read_getters` also calls the getters written in C, which may block in an unknown class.
    """
    kind = _type_of(value)
    state: dict[str, Any] = {}
    with suppress(AttributeError):
        state.update(object.__getattribute__(value, "__dict__"))
    for name, field in stored.native_fields(kind).items():
        is_slot = type(field) is MemberDescriptorType
        if is_slot or read_getters:
            with suppress(AttributeError):  # A slot may be empty.
                state[name] = field.__get__(value)
    if _is_a(kind, StandIn):  # An object that a replay has rebuilt keeps attributes in its class.
        state.update(vars(kind)["__overrides__"])
    return state


def _constant(value: Any, kind: type) -> stored.Constant | None:
    """Return a reference to an enum member, or to a constant of its class or module, or None."""
    if _is_a(kind, Enum):
        return stored.Constant(name_of(kind), value.value if _is_a(kind, Flag) else value.name)
    for owner in (kind, sys.modules.get(kind.__module__)):
        for name, member in list(getattr(owner, "__dict__", {}).items()):
            if member is value and name.isupper():
                return stored.Constant(name_of(kind), name)
    return None


def _text(text: str) -> Value:
    """Return a string as it is or, if MessagePack would reject it, as bytes."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return stored.Builtin("str", [stored.Binary(text.encode(errors="surrogatepass"))])
    return text


def _repr_unless_secret(error: BaseException) -> str:
    """Return `repr(error)`, or raise NotStorable if storing it would reveal a credential.

    For example, the `repr` of an aiohttp error can show `'Authorization': …` among its headers. If
    `str(error)` shows a credential too, the `repr` is kept, since that string is stored anyway.
    """
    text = repr(error)
    if _QUOTED_CREDENTIAL.search(text) and not _QUOTED_CREDENTIAL.search(str(error)):
        raise NotStorable
    return text


def _is_left_out(name: str, value: object) -> bool:
    """Return whether an attribute must not be stored, as a credential or a cached hash."""
    if value is None or type(value) is bool:  # For example, `token=None` reveals no secret.
        return False
    return _is_credential_name(name) or _CACHED_HASH.fullmatch(name) is not None


def _without_credentials(collection: Any) -> object:
    """Return a collection with `_OMITTED` in place of each secret, as in `{"token": secret}`."""
    kind = _type_of(collection)
    create: Callable[[Iterable[object]], object] = cast(Any, kind)
    if kind in (dict, OrderedDict):
        return create(
            (key, _OMITTED if _is_credential_name(key) else item)
            for key, item in collection.items()
        )
    # In a header such as `("Cookie", secret)`, keep the name and omit the value.
    if kind in (list, tuple) and collection and _is_credential_name(collection[0]):
        return create(item if _is_credential_name(item) else _OMITTED for item in collection)
    return collection


def _is_credential_name(name: object) -> bool:
    """Return whether a key or a header name suggests that its value is a secret."""
    text = name.decode("latin-1") if type(name) is bytes else name
    return type(text) is str and _CREDENTIAL.fullmatch(text) is not None
