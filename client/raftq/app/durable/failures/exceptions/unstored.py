"""Placeholders for the parts of an exception that its record lacks.

A replay must not continue with a different value, so any use of such a part is reported.
"""

from abc import ABCMeta
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, ClassVar, Final, NamedTuple, NoReturn

from raftq.app.durable.failures.exceptions.interpreter_internals import (
    calling_modules,
    calling_package,
)

_is_internal_access: Final = ContextVar("raftq_is_internal_access", default=False)
_DISPLAY_MODULES: Final = frozenset({"logging", "traceback", "raftq.app.errors.remote_error"})
"""What these modules read is only shown to people, so it cannot change the path of a task."""
_OPERATORS: Final = (
    "bool len iter reversed next contains getitem setitem delitem call hash eq ne lt le gt ge int "
    "float index bytes fspath enter exit add radd sub rsub mul rmul truediv mod and or neg"
)


class NotStorable(Exception):
    """A value cannot be recorded, or raftq has used a value that a record lacks."""


class CannotRebuild(Exception):
    """A recorded value cannot be rebuilt in this process."""


class MissingClass(CannotRebuild):
    """A worker with other code may be able to rebuild a value. The argument is its class's name."""


@contextmanager
def internal_access() -> Generator[None]:
    """Mark a block in which raftq itself, not the task, may touch values that were not stored.

    For example, raftq calls `str(error)` to write a record. If `__str__` uses a missing value, it
    gets an ordinary exception, which raftq catches. Outside this block, the run would be stopped.
    """
    token = _is_internal_access.set(True)
    try:
        yield
    finally:
        _is_internal_access.reset(token)


class ValuePath(NamedTuple):
    """Where a value was in the original exception, and how to report that a replay lacks it."""

    dotted_name: str
    """For example, `HTTPError.response`."""
    stop_run_and_raise: Callable[[str], NoReturn]
    """Is called with `dotted_name` when the task uses a value that is missing."""
    remember_missing_class: Callable[[str], None]
    """Is called before `stop_run_and_raise`, with `missing_class_name` unless that is empty."""
    missing_class_name: str = ""
    """The class without which the value cannot be rebuilt, although it was recorded."""

    def extended(self, suffix: str) -> ValuePath:
        """Return the path of an attribute or an item of this value, such as `.status` or `[0]`."""
        return self._replace(dotted_name=self.dotted_name + suffix)

    def with_missing_class(self, class_name: str) -> ValuePath:
        """Return this path with the name of the class that is needed to rebuild the value."""
        return self._replace(missing_class_name=class_name)

    def raise_value_missing(self) -> NoReturn:
        """Raise, because code has used a part of a replayed exception that is not available."""
        is_raftq_reading_or_writing_record = _is_internal_access.get()
        if is_raftq_reading_or_writing_record:  # raftq catches these errors, and the run continues.
            raise MissingClass(self.missing_class_name) if self.missing_class_name else NotStorable
        # The task has used the value. Stop the replay before it differs from the first run.
        if self.missing_class_name:  # The task can then wait for a worker that has the class.
            self.remember_missing_class(self.missing_class_name)
        self.stop_run_and_raise(self.dotted_name)


def _is_formatting_log() -> bool:
    """Return whether this thread is formatting a log message or a traceback for people to read.

    A dummy value in such text cannot change what the task does.
    """
    if _is_internal_access.get():  # raftq is writing or reading a record, which needs real values.
        return False
    return not _DISPLAY_MODULES.isdisjoint(calling_modules())


class Unstored:
    """A placeholder for a value that a record lacks, which raises when code uses it.

    Args:
        path: Where the value was in the exception, and how to report its use.
        recorded_attributes: The only attributes of the value that can be read.
    """

    __slots__ = ("_path", "_recorded_attributes")

    def __init__(
        self, path: ValuePath, recorded_attributes: Mapping[str, object] | None = None
    ) -> None:
        self._path = path
        self._recorded_attributes = recorded_attributes or {}

    def __getattribute__(self, name: str) -> object:
        """Return a recorded attribute. Reading any other attribute raises, except in a log."""
        recorded_attributes = object.__getattribute__(self, "_recorded_attributes")
        if name in recorded_attributes:
            return _value_or_raise_if_missing(recorded_attributes[name])
        # Python probes for optional attributes such as `__notes__`, which must not stop the run.
        # But `isinstance` reads `__class__`, and `vars` reads `__dict__`, which are real uses.
        is_protocol_probe = name.startswith("__") and name not in ("__class__", "__dict__")
        if is_protocol_probe:
            raise AttributeError(name)
        if _is_formatting_log():  # A log gets a harmless dummy value.
            return Unstored if name == "__class__" else None
        _path_of(self).extended(f".{name}").raise_value_missing()

    def __repr__(self) -> str:
        return _text_for_log_or_raise(self)

    def __format__(self, _: str) -> str:
        return _text_for_log_or_raise(self)


def _text_for_log_or_raise(placeholder: Unstored) -> str:
    """Describe a value that was not recorded to a log. Raise if the task itself wants the text."""
    path = _path_of(placeholder)
    if _is_formatting_log():
        return f"<{path.dotted_name} was not recorded>"
    path.raise_value_missing()


def _path_of(placeholder: Unstored) -> ValuePath:
    """Read a placeholder's path without triggering its `__getattribute__`."""
    path: ValuePath = object.__getattribute__(placeholder, "_path")
    return path


def _raise_for_operator(placeholder: Unstored, *_: object, **__: object) -> NoReturn:
    """Implement `len(placeholder)`, `placeholder == 1` and the other operators by raising."""
    _path_of(placeholder).raise_value_missing()


for _operator in _OPERATORS.split():
    setattr(Unstored, f"__{_operator}__", _raise_for_operator)


def is_empty_placeholder(value: object) -> bool:
    """Return whether a value is a placeholder without any recorded attributes."""
    return type(value) is Unstored and not object.__getattribute__(value, "_recorded_attributes")


def _value_or_raise_if_missing(value: Any) -> Any:
    """Return an attribute's value, or raise if it is a placeholder for a value that was not stored.

    A log message must not stop the run, so logging gets None for such a value.
    """
    if not is_empty_placeholder(value):
        return value
    if _is_formatting_log():
        return None
    _path_of(value).raise_value_missing()


class SubstituteBase:
    """The first base of a substitute class, generated for one object that was partly recorded."""

    __slots__ = ()
    __real_class__: ClassVar[type | None]
    """The object's own class, if it is loaded. `__class__` returns it, for comparisons."""
    __intercepted_attributes__: ClassVar[dict[str, Any]]
    """The recorded values and the placeholders that the class returns on behalf of its object."""

    def __init_subclass__(cls) -> None:
        """Keep the other bases from registering or rejecting the subclass."""

    def __getattribute__(self, name: str) -> Any:
        """Read an attribute of a rebuilt object, and raise if its value was not recorded.

        If `error.response` was not recorded, the object's generated class intercepts reads of
        `response` with a placeholder.
        """
        generated_class = type(self)
        intercepted = generated_class.__intercepted_attributes__
        if name in intercepted:
            # raftq and `ExitStack` merely search an exception's causes, so a missing cause must not
            # stop the run when they read it.
            is_cause = name in ("__cause__", "__context__")
            is_search_of_causes = is_cause and calling_package() in ("raftq", "contextlib")
            if not is_search_of_causes:
                return _value_or_raise_if_missing(intercepted[name])
        if name == "__class__":  # Pose as the real class, for `error.__class__ is HTTPError`.
            return class_behind_substitute(generated_class)
        return super().__getattribute__(name)

    def __setattr__(self, name: str, value: object) -> None:
        """Set an attribute, and stop intercepting its reads, so that they return the new value."""
        super().__setattr__(name, value)
        # The class was generated for this object alone, so changing it affects no other object.
        type(self).__intercepted_attributes__.pop(name, None)

    def __del__(self) -> None:
        """Skip the real class's finalizer, because only the original object had resources."""


def create_substitute_class(
    module: str,
    qualname: str,
    bases: list[type],
    *,
    real_class: type | None,
    intercepted_attributes: Mapping[str, Any],
    methods: Mapping[str, object],
) -> type[SubstituteBase]:
    """Create a class for one partly recorded object, without running any of the user's hooks.

    Args:
        real_class: What the object returns as its `__class__`, or None if that is not loaded.
        intercepted_attributes: The values and placeholders that answer reads of these names.
    """
    metaclass = _most_derived_metaclass(bases)
    # Bypass the metaclass's own `__new__`. Only ABCMeta's must run, as `isinstance` needs its data.
    create: Any = ABCMeta.__new__ if issubclass(metaclass, ABCMeta) else type.__new__
    namespace = {
        **methods,
        "__real_class__": real_class,
        "__intercepted_attributes__": dict(intercepted_attributes),
        "__module__": module,
        "__qualname__": qualname,
    }
    name = qualname.rpartition(".")[2]
    # SubstituteBase is first, so that its empty `__init_subclass__` hides those of the bases.
    kind: type[SubstituteBase] = create(metaclass, name, (SubstituteBase, *bases), namespace)
    return kind


def _most_derived_metaclass(bases: list[type]) -> type:
    """Return the metaclass that a `class` statement with these bases would use."""
    metaclass: type = type
    for base in bases:
        if issubclass(type(base), metaclass):
            metaclass = type(base)
    return metaclass


def class_behind_substitute(kind: type) -> type:
    """Return the real class that a substitute class poses as. Return any other class unchanged."""
    # `__real_class__` is None if the real class is not loaded, so only the substitute exists.
    return (kind.__real_class__ or kind) if issubclass(kind, SubstituteBase) else kind
