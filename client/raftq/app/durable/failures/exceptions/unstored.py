"""Placeholders for the parts of an exception that its record lacks.

A replay must not continue with a different value, so any use of such a part is reported.
"""

from abc import ABCMeta
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, ClassVar, Final, NamedTuple, NoReturn, TypeAlias

from raftq.app.durable.failures.exceptions.interpreter_internals import (
    calling_modules,
    calling_package,
)

OnUnstored: TypeAlias = Callable[[str], NoReturn]

_is_internal_access: Final = ContextVar("raftq_is_internal_access", default=False)
_DISPLAY_MODULES: Final = frozenset({"logging", "traceback", "raftq.app.errors.remote_error"})
"""What these modules read is only shown to people, so it cannot change the path of a task."""
_CHAIN_LINKS: Final = ("__cause__", "__context__")
_OPERATORS: Final = (
    "bool len iter reversed next contains getitem setitem delitem call hash eq ne lt le gt ge int "
    "float index bytes fspath enter exit add radd sub rsub mul rmul truediv mod and or neg"
)


class NotStorable(Exception):
    """A value cannot be recorded, or cannot be rebuilt in this process."""


class MissingClass(NotStorable):
    """Other code may be able to rebuild a value. The argument is the name of its class."""


@contextmanager
def internal_access() -> Generator[None]:
    """Mark a block in which raftq itself, not the task, may touch values that were not stored.

    For example, raftq calls `str(error)` to write a record. If that touches such a value, it raises
    NotStorable, which raftq catches. The same use by the task would stop its run.
    """
    token = _is_internal_access.set(True)
    try:
        yield
    finally:
        _is_internal_access.reset(token)


class Origin(NamedTuple):
    """Where a value was in the original exception, as a dotted name such as `error.response`."""

    path: str
    raise_unstored: OnUnstored
    """Stops the run. It is called with `path` when the task uses a value that is missing."""
    remember_missing_class: Callable[[str], None]
    """Called before that with `missing_class_name`, if there is one. It returns normally."""
    missing_class_name: str = ""
    """The class without which the value cannot be rebuilt, although it was recorded."""

    def at(self, suffix: str) -> Origin:
        """Return the origin of an attribute or an item of this value."""
        return self._replace(path=self.path + suffix)

    def with_missing_class(self, class_name: str) -> Origin:
        """Return this origin with the class whose absence makes the value unusable."""
        return self._replace(missing_class_name=class_name)

    def raise_for_use(self) -> NoReturn:
        """Raise, because code has used the value at `path`, which is missing from this replay."""
        if _is_internal_access.get():  # raftq is writing or reading a record, and catches these.
            if self.missing_class_name:
                raise MissingClass(self.missing_class_name)
            raise NotStorable
        # The task has used it. Stop the run, before it takes another path than the first time.
        if self.missing_class_name:
            self.remember_missing_class(self.missing_class_name)
        self.raise_unstored(self.path)

    def raise_unless_logging(self) -> None:
        """Raise for a use of the missing value, unless a log or a traceback is being formatted.

        Suppose that `error.response.raw` was not stored. If the task reads it, this raises. If
        `logging` reads it to format a message, a substitute cannot change what the task does.
        """
        # While raftq writes or reads a record, a substitute could be mistaken for the real value.
        needs_real_value = _is_internal_access.get() or not _is_called_for_display()
        if needs_real_value:
            self.raise_for_use()


def _is_called_for_display() -> bool:
    """Return whether logging or the formatting of an error is anywhere on this thread's stack."""
    return not _DISPLAY_MODULES.isdisjoint(calling_modules())


class Unstored:
    """A placeholder for a value that a record lacks, which raises when code uses it.

    Args:
        origin: Where the value was in the exception, and how to report its use.
        known: Those of the value's attributes that were recorded. Only they can be read.
    """

    __slots__ = ("known", "origin")

    def __init__(self, origin: Origin, known: Mapping[str, object] | None = None) -> None:
        self.origin = origin
        self.known = known or {}

    def __getattribute__(self, name: str) -> object:
        """Return a recorded attribute. Reading any other one raises, except in a log."""
        known_attributes = object.__getattribute__(self, "known")
        if name in known_attributes:
            # The attribute may be a placeholder too.
            return _value_or_raise_if_missing(known_attributes[name])
        # Python probes for protocols such as `__notes__`. `isinstance` and `vars` are real uses.
        if name.startswith("__") and name not in ("__class__", "__dict__"):
            raise AttributeError(name)
        _origin_of(self).at(f".{name}").raise_unless_logging()
        return Unstored if name == "__class__" else None  # A log gets a harmless substitute.

    def __repr__(self) -> str:
        return _text_for_log_or_raise(self)

    def __format__(self, _: str) -> str:
        return _text_for_log_or_raise(self)


def _text_for_log_or_raise(placeholder: Unstored) -> str:
    origin = _origin_of(placeholder)
    origin.raise_unless_logging()
    return f"<{origin.path} was not recorded>"


def _origin_of(placeholder: Unstored) -> Origin:
    """Read a placeholder's origin without triggering its `__getattribute__`."""
    origin: Origin = object.__getattribute__(placeholder, "origin")
    return origin


def _raise_for_operator(placeholder: Unstored, *_: object, **__: object) -> NoReturn:
    """Implement `len(placeholder)`, `placeholder == 1` and the other operators by raising."""
    _origin_of(placeholder).raise_for_use()


for _operator in _OPERATORS.split():
    setattr(Unstored, f"__{_operator}__", _raise_for_operator)


def is_missing(value: object) -> bool:
    """Return whether a value is a placeholder without any recorded attributes."""
    return type(value) is Unstored and not object.__getattribute__(value, "known")


def _value_or_raise_if_missing(value: Any) -> Any:
    """Return `value`, but raise for an empty placeholder. A log gets None for that instead."""
    if not is_missing(value):
        return value
    _origin_of(value).raise_unless_logging()
    return None


class StandIn:
    """The first base of a class that stands in for the class of an incomplete object."""

    __slots__ = ()
    __original__: ClassVar[type | None]
    """The object's own class, if it is loaded. `__class__` returns it, for comparisons."""
    __overrides__: ClassVar[dict[str, Any]]
    """The attributes that the object cannot supply. Each object has a class of its own."""

    def __init_subclass__(cls) -> None:
        """Keep the other bases from registering or rejecting the subclass."""

    def __getattribute__(self, name: str) -> Any:
        """Return an attribute, from `__overrides__` if it is there, and otherwise as usual.

        If `error.response` was not stored, `__overrides__` has a placeholder for it, and reading it
        raises, except in a log.
        """
        kind = type(self)
        if name in kind.__overrides__:
            # raftq and `ExitStack` follow `__cause__` and `__context__` only to search for a raised
            # exception. A missing link must not stop the run, so they get the ordinary attribute.
            is_chain_search = name in _CHAIN_LINKS and calling_package() in ("raftq", "contextlib")
            if not is_chain_search:
                return _value_or_raise_if_missing(kind.__overrides__[name])
        if name == "__class__":  # Pose as the real class, for `error.__class__ is HTTPError`.
            return class_behind_stand_in(kind)
        return super().__getattribute__(name)

    def __setattr__(self, name: str, value: object) -> None:
        """Set an attribute, which from then on replaces its override."""
        super().__setattr__(name, value)
        type(self).__overrides__.pop(name, None)

    def __del__(self) -> None:
        """Only the original had resources to release."""


def stand_in_class(
    module: str, qualname: str, bases: list[type], members: Mapping[str, object]
) -> type:
    """Create a subclass of StandIn without running the code of a base or of its metaclass."""
    metaclass = _most_derived_metaclass(bases)
    # Bypass the metaclass's own `__new__`. Only ABCMeta's must run, as `isinstance` needs its data.
    create: Any = ABCMeta.__new__ if issubclass(metaclass, ABCMeta) else type.__new__
    namespace = {**members, "__module__": module, "__qualname__": qualname}
    name = qualname.rpartition(".")[2]
    kind: type = create(metaclass, name, (StandIn, *bases), namespace)
    return kind


def _most_derived_metaclass(bases: list[type]) -> type:
    """Return the metaclass that a `class` statement with these bases would use."""
    metaclass: type = type
    for base in bases:
        if issubclass(type(base), metaclass):
            metaclass = type(base)
    return metaclass


def class_behind_stand_in(kind: type) -> type:
    """Return the class that a stand-in poses as, or else the class itself."""
    return (kind.__original__ or kind) if issubclass(kind, StandIn) else kind
