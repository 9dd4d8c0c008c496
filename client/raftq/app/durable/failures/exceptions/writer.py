"""Encodes an exception and the values that it refers to in their stored form.

`object_depth` counts the objects between the exception and a value: it is 0 for `error.response`,
and 1 for `error.response.status`. Lists and other standard types do not count.
"""

import re
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum, Flag
from types import FunctionType, MemberDescriptorType, ModuleType, UnionType
from typing import Any, Final, NamedTuple, cast

from raftq.app.durable.failures.exceptions import format as stored_format
from raftq.app.durable.failures.exceptions.format import Opaque, Value
from raftq.app.durable.failures.exceptions.loaded_classes import name_of
from raftq.app.durable.failures.exceptions.unstored import (
    NotStorable,
    SubstituteBase,
    Unstored,
    class_behind_substitute,
)
from raftq.app.serialization.standard_types import real_class

_VALUES_MAX: Final = 30_000
"""Bounds the work of writing a record at one level of detail."""
_NESTING_MAX: Final = 24
_LEFT_OUT: Final = Opaque()
"""The stored form of a value that is left out. A replay stops if the task uses it."""
_REDACTED: Final = object()
"""Replaces a value before the encoding, so that it is left out."""
_CREDENTIAL: Final = re.compile(
    r"[\w-]{0,40}(auth|authorization|cookies?|credentials?|passw(or)?d|secret(_value)?|token"
    r"|(api|access|private|secret)[_-]?key)",
    re.IGNORECASE,
)
"""Values with such a name are left out of the objects that an exception refers to, which include
requests and clients."""
_QUOTED_CREDENTIAL: Final = re.compile(rf"'{_CREDENTIAL.pattern}': ", re.IGNORECASE)
_CACHED_HASH: Final = re.compile(r"_(\w*cached_)?hash")
_GROUP_MESSAGE_LENGTH_MAX: Final = 256
"""`except*` copies a group's message in native code, so a short one is always kept."""
_LIBPQ_RESULTS: Final = ("psycopg_binary.pq", "psycopg_c.pq", "psycopg.pq.pq_ctypes")
_LIBPQ_FIELDS: Final = b"SVCMDHPpqWstcdnFLR"
"""The codes of the fields of an error in PostgreSQL's protocol."""


class SizeLimits(NamedTuple):
    """The size limits for the values in a record. A value that exceeds one is left out."""

    object_depth_max: int
    """How many levels of objects are kept below an exception."""
    string_length_max: int
    items_max: int
    """The greatest length of a collection."""

    @property
    def keeps_only_scalars_and_exceptions(self) -> bool:
        return self.string_length_max == 0


class ErrorWriter:
    """Writes one record, and leaves out the values that exceed `limits`."""

    def __init__(self, limits: SizeLimits) -> None:
        self._limits = limits
        self._value_count = 0
        self._enclosing_values: list[object] = []
        """The values that are being encoded, outermost first, which reveal a cycle."""
        self._encoded_mro_by_class: dict[type, list[stored_format.ErrorClass]] = {}

    def encode_error(self, error: BaseException, object_depth: int = 0) -> stored_format.Error:
        """Encode an exception, and track it so that a reference back to it ends the recursion.

        `object_depth` is the number of objects between the recorded exception and this one.
        """
        self._enclosing_values.append(error)
        try:
            return self._encode_error_parts(error, object_depth)
        finally:
            self._enclosing_values.pop()

    def _encode_error_parts(self, error: BaseException, object_depth: int) -> stored_format.Error:
        """Encode an exception's classes, attributes, `str` and `repr`, and a group's members."""
        kind, attributes = _type_of(error), _attributes_to_store(error)
        group_members = _group_members(error)
        encoded = stored_format.Error(
            mro=self._encode_mro(kind),
            state={
                name: self._encode_value(value, object_depth) for name, value in attributes.items()
            },
            texts={
                "__str__": self._encode_result_of(str, error),
                "__repr__": self._encode_result_of(_repr_unless_secret, error),
            },
            members=[self.encode_error(member, object_depth) for member in group_members],
        )
        # `except*` copies a group's message, so a short one is kept at every level of detail.
        message = attributes.get("message")
        if group_members and type(message) is str and len(message) <= _GROUP_MESSAGE_LENGTH_MAX:
            encoded.state["message"] = _encode_text(message)
        if stored_format.is_pydantic_error(kind):
            encoded.pydantic_errors = self._encode_result_of(
                lambda invalid: invalid.errors(), error
            )
        return encoded

    def _encode_result_of(self, function: Callable[[Any], object], error: BaseException) -> Value:
        """Encode `function(error)`, such as `str(error)`, or leave it out if the call raises."""
        try:
            result = function(error)
        except Exception:
            return _LEFT_OUT
        return self._encode_value(result, object_depth=0)

    def _encode_mro(self, kind: type) -> list[stored_format.ErrorClass]:
        """Describe a class's MRO, so that a worker that lacks the class can use its bases."""
        if kind not in self._encoded_mro_by_class:
            self._encoded_mro_by_class[kind] = [
                stored_format.ErrorClass(name_of(base), self._encode_class_attributes(base))
                for base in class_behind_substitute(kind).__mro__
                if base not in (object, SubstituteBase)
            ]
        return self._encoded_mro_by_class[kind]

    def _encode_class_attributes(self, kind: type) -> dict[str, Value]:
        """Encode a class's constants, such as `code = 404`, for a worker that lacks the class."""
        if kind.__module__ == "builtins":  # Every worker has this class.
            return {}
        return {
            name: self._encode_without_objects(member)
            for name, member in vars(kind).items()
            if not name.startswith("_")
        }

    def _encode_without_objects(self, value: object) -> Value:
        """Encode a value such as a number, a string or a list, but leave out ordinary objects."""
        # Objects are left out at the depth limit, so treat the value as if it were already there.
        return self._encode_value(value, object_depth=self._limits.object_depth_max)

    def _encode_value(self, value: Any, object_depth: int) -> Value:
        """Return a value's stored form. A cyclic, too deeply nested or unreadable one is left out.

        Raises:
            NotStorable: The whole record has too many values, and needs a lower level of detail.
        """
        self._value_count += 1
        if self._has_too_many_values:
            raise NotStorable
        if _is_msgpack_scalar(value):
            return cast(Value, value)
        if self._is_self_reference(value) and _is_exception(value):
            # This is the only kind of cycle that a replay can rebuild.
            return stored_format.Itself()
        if self._is_cyclic_or_too_nested(value):
            return _LEFT_OUT
        self._enclosing_values.append(value)
        try:
            return self._encode_by_type(value, object_depth)
        except Exception:
            if self._has_too_many_values:
                raise  # This is the NotStorable from above, raised for a part of `value`.
            return _LEFT_OUT  # For example, another thread has changed a collection.
        finally:
            self._enclosing_values.pop()

    @property
    def _has_too_many_values(self) -> bool:
        return self._value_count > _VALUES_MAX

    def _is_cyclic_or_too_nested(self, value: object) -> bool:
        is_inside_itself = id(value) in map(id, self._enclosing_values)
        return is_inside_itself or len(self._enclosing_values) > _NESTING_MAX

    def _is_self_reference(self, value: object) -> bool:
        """Return whether `value` is the very object whose attribute is being encoded.

        Lists and other standard types in between do not count, so this is true for the inner
        `error` of `error.all = [error]`.
        """
        objects = [
            outer for outer in self._enclosing_values if type(outer) not in stored_format.BUILTINS
        ]
        return bool(objects) and objects[-1] is value

    def _encode_by_type(self, value: Any, object_depth: int) -> Value:
        """Encode any value other than None, a bool or a small number, according to its type."""
        if _is_exception(value):
            return self._encode_error_parts(value, object_depth)
        if self._limits.keeps_only_scalars_and_exceptions:
            return _LEFT_OUT
        kind = _type_of(value)
        if kind in (str, bytes):
            return self._encode_string(value)
        if _is_libpq_result(kind):
            return self._encode_libpq_result(value, object_depth)
        if _is_psycopg2_diagnostics(kind):
            return self._encode_psycopg2_diagnostics(value, object_depth)
        kind = real_class(kind)  # This maps freezegun's FakeDate and FakeDatetime to the built-ins.
        if kind in stored_format.BUILTINS:
            return self._encode_builtin(value, kind, object_depth)
        if _is_subclass(kind, type | ModuleType | FunctionType | Unstored):
            return _LEFT_OUT  # It is code, or it was already missing from an earlier record.
        if (constant := _reference_to_constant(value, kind)) is not None:
            return constant
        # If an earlier replay has rebuilt `value` with a generated class, store the original class.
        return self._encode_object(value, class_behind_substitute(kind), object_depth)

    def _encode_string(self, value: str | bytes) -> Value:
        if len(value) > self._limits.string_length_max:
            return _LEFT_OUT
        return stored_format.Binary(value) if isinstance(value, bytes) else _encode_text(value)

    def _encode_libpq_result(self, result: Any, object_depth: int) -> Value:
        """Encode psycopg 3's native result as a dict of its fields, which psycopg accepts too.

        A task may read them, for example as `error.diag.constraint_name`.
        """
        keys_and_values = [
            part for code in _LIBPQ_FIELDS for part in (code, result.error_field(code))
        ]
        return stored_format.Builtin(
            "dict", [self._encode_value(part, object_depth) for part in keys_and_values]
        )

    def _encode_psycopg2_diagnostics(self, diagnostics: object, object_depth: int) -> Value:
        """Copy the native fields of psycopg2's `error.diag`, such as `constraint_name`."""
        fields = _state_of(diagnostics)
        return Opaque(
            public_attributes={
                name: self._encode_value(text, object_depth) for name, text in fields.items()
            }
        )

    def _encode_builtin(self, value: Any, kind: type, object_depth: int) -> Value:
        """Encode a value of a standard type, such as a list or a date, part by part."""
        if kind in (list, tuple, set, frozenset, dict) and len(value) > self._limits.items_max:
            return _LEFT_OUT
        # Omit credentials in objects such as a request, but not in the error's own attributes.
        is_inside_object = object_depth > 0
        if is_inside_object:
            value = _without_credentials(value)
        parts = stored_format.BUILTINS[kind].split(value)
        return stored_format.Builtin(
            kind.__name__, [self._encode_value(part, object_depth) for part in parts]
        )

    def _encode_object(self, value: Any, kind: type, object_depth: int) -> Value:
        """Encode plain data fully, and keep only the public attributes of any other object."""
        if stored_format.is_plain_data(kind):
            copy_content = stored_format.COPIER_BY_BUILTIN_BASE[stored_format.native_base(kind)]
            return self._encode_plain_data(value, kind, object_depth, content=copy_content(value))
        if stored_format.is_plain_struct(kind):
            return self._encode_plain_data(value, kind, object_depth, content=None)
        return self._encode_public_attributes(value, object_depth)

    def _encode_plain_data(
        self, value: Any, kind: type, object_depth: int, content: object
    ) -> Value:
        """Encode an object that a replay can rebuild, unless it is too deeply nested.

        `content` is what its built-in base holds, such as the items of a list subclass, or None for
        an ordinary class. An object with content is kept at any depth, as a list would be.
        """
        is_ordinary_object = content is None
        if is_ordinary_object and object_depth >= self._limits.object_depth_max:
            return _LEFT_OUT
        attributes = {
            name: self._encode_attribute(name, attribute, owner_depth=object_depth)
            for name, attribute in _state_of(value).items()
        }
        return stored_format.Instance(
            name_of(kind), attributes, self._encode_value(content, object_depth)
        )

    def _encode_public_attributes(self, value: Any, object_depth: int) -> Opaque:
        """Encode only the public attributes of an object that a replay cannot rebuild.

        Such an object is left out one level of depth sooner than plain data. Its getters are
        skipped, because the C code of an unknown class may block.
        """
        if object_depth >= self._limits.object_depth_max - 1:
            return _LEFT_OUT
        public_attributes = {
            name: self._encode_attribute(name, attribute, owner_depth=object_depth)
            for name, attribute in _state_of(value, read_getters=False).items()
            if not name.startswith("_")
        }
        return Opaque(public_attributes=public_attributes)

    def _encode_attribute(self, name: str, value: object, owner_depth: int) -> Value:
        """Encode an attribute of the object at `owner_depth`, unless it must not be stored."""
        if value is not None and type(value) is not bool:  # `token=None` reveals no secret.
            if _is_credential_name(name):
                return _LEFT_OUT
            if _CACHED_HASH.fullmatch(name):  # `hash()` has another result in another process.
                return _LEFT_OUT
        return self._encode_value(value, owner_depth + 1)


def _group_members(error: BaseException) -> tuple[BaseException, ...]:
    """Return the exceptions of a group, or nothing for any other exception."""
    if not _is_subclass(_type_of(error), BaseExceptionGroup):
        return ()
    # Read the native field, because a subclass may override `exceptions`.
    members: tuple[BaseException, ...] = vars(BaseExceptionGroup)["exceptions"].__get__(error)
    return members


def _attributes_to_store(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an exception that belong in its record.

    An attribute that a replay can derive is removed. An attribute that must not be stored becomes
    `_REDACTED`, so that a replay raises if the task reads it.
    """
    kind, state = _type_of(error), _state_of(error)
    if _is_subclass(kind, BaseExceptionGroup):
        state.pop("exceptions", None)  # They are stored separately, as `Error.members`.
    if _is_subclass(kind, AttributeError) and state.get("obj") is not None:
        state["obj"] = _REDACTED  # It can be any object that the step was working with.
    if state.get("__context__") is state.get("__cause__"):
        state.pop("__context__", None)  # A replay copies it from `__cause__`.
    # psycopg's property `error.pgresult` returns `error._info` if that is a native query result.
    # A replay rebuilds `_info` as a dict, so the property would silently return None.
    if _is_libpq_result(_type_of(state.get("_info"))):
        state["pgresult"] = _REDACTED
    return state


def _is_msgpack_scalar(value: Any) -> bool:
    """Return whether a value is None, a bool, a float or a signed 64-bit integer."""
    kind = _type_of(value)
    return value is None or kind in (bool, float) or (kind is int and -(2**63) <= value < 2**63)


def _type_of(value: object) -> type:
    """Return the class of a value without making the type checkers narrow the value."""
    return type(value)


def _is_subclass(kind: type, base: type | UnionType) -> bool:
    """Test a value's class. `isinstance` would read `__class__`, which evaluates a lazy proxy."""
    return issubclass(kind, base)


def _is_exception(value: object) -> bool:
    return _is_subclass(_type_of(value), BaseException)


def _is_psycopg2_diagnostics(kind: type) -> bool:
    return (kind.__module__, kind.__name__) == ("psycopg2.extensions", "Diagnostics")


def _is_libpq_result(kind: type) -> bool:
    """Return whether a class is psycopg's native result of a query."""
    return kind.__name__ == "PGresult" and kind.__module__ in _LIBPQ_RESULTS


def _state_of(value: Any, *, read_getters: bool = True) -> dict[str, Any]:
    """Return an object's `__dict__`, slots and native fields, without running its Python code.

    With `read_getters`, this also calls getters written in C, which may block in an unknown class.
    """
    kind = _type_of(value)
    state: dict[str, Any] = {}
    with suppress(AttributeError):
        state.update(object.__getattribute__(value, "__dict__"))
    for name, field in stored_format.native_fields(kind).items():
        is_slot = type(field) is MemberDescriptorType
        if is_slot or read_getters:
            with suppress(AttributeError):  # A slot may be empty.
                state[name] = field.__get__(value)
    if _is_subclass(kind, SubstituteBase):  # A replay keeps some attributes in a generated class.
        state.update(vars(kind)["__intercepted_attributes__"])
    return state


def _reference_to_constant(value: Any, kind: type) -> stored_format.Constant | None:
    """Return a reference to `value` if it is an enum member or an upper-case constant, else None.

    A task may compare such a value with `is`, so a replay must get the same object, not a copy.
    """
    if _is_subclass(kind, Enum):
        is_flag = _is_subclass(kind, Flag)  # A combination of flags is stored as its number.
        return stored_format.Constant(name_of(kind), value.value if is_flag else value.name)
    for owner in (kind, sys.modules.get(kind.__module__)):
        for name, member in list(getattr(owner, "__dict__", {}).items()):
            if member is value and name.isupper():
                return stored_format.Constant(name_of(kind), name)
    return None


def _encode_text(text: str) -> Value:
    """Return a string as it is or, if MessagePack would reject it, as bytes."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return stored_format.Builtin(
            "str", [stored_format.Binary(text.encode(errors="surrogatepass"))]
        )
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


def _without_credentials(collection: Any) -> object:
    """Return a collection with `_REDACTED` in place of each secret, as in `{"token": secret}`."""
    kind = _type_of(collection)
    create: Callable[[Iterable[object]], object] = cast(Any, kind)
    if kind in (dict, OrderedDict):
        return create(
            (key, _REDACTED if _is_credential_name(key) else item)
            for key, item in collection.items()
        )
    # A sequence such as `("Cookie", secret)` is a header. Names such as "Cookie" are not secret
    # themselves, so they are kept. Every other item may be the secret.
    if kind in (list, tuple) and collection and _is_credential_name(collection[0]):
        return create(item if _is_credential_name(item) else _REDACTED for item in collection)
    return collection


def _is_credential_name(name: object) -> bool:
    """Return whether a key or a header name suggests that its value is a secret."""
    text = name.decode("latin-1") if type(name) is bytes else name
    return type(text) is str and _CREDENTIAL.fullmatch(text) is not None
