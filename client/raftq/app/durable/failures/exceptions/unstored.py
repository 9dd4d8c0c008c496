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
_OPERATIONS: Final = (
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
    on_unstored: OnUnstored
    """Called with `path` when code uses a value that is missing. It raises."""
    on_missing_class: Callable[[str], None]
    """Called before that with `missing_class_name`, if there is one."""
    missing_class: str = ""
    """The class without which the value cannot be rebuilt, although it was recorded."""

    def at(self, suffix: str) -> Origin:
        """Return the origin of an attribute or an item of this value."""
        return self._replace(path=self.path + suffix)

    def with_missing_class(self, class_name: str) -> Origin:
        """Return this origin with the class whose absence makes the value unusable."""
        return self._replace(missing_class=class_name)

    def raise_for_use(self) -> NoReturn:
        """Raise, because code has used the value at `path`, which is missing from this replay.

        If the task has used it, the callbacks stop the run, so that it cannot take another path
        than it did the first time.
        """
        # raftq itself has used it, while writing or reading a record.
        if _is_internal_access.get():
            raise MissingClass(self.missing_class) if self.missing_class else NotStorable
        if self.missing_class:
            self.on_missing_class(self.missing_class)
        self.on_unstored(self.path)

    def substitute_or_raise(self, substitute: object) -> Any:
        """Return `substitute` for the missing value if it is only being displayed, or else raise.

        Suppose that `error.response.raw` was not stored. If the task reads it, this raises. If
        `logging` reads it to format a message, a substitute cannot change what the task does.
        """
        # While raftq writes or reads a record, a substitute could be mistaken for the real value.
        needs_real_value = _is_internal_access.get() or not _is_called_for_display()
        if needs_real_value:
            self.raise_for_use()
        return substitute

    def text_or_raise(self) -> str:
        """Return a text for a log or a traceback to show. Raise if other code wants a string."""
        text: str = self.substitute_or_raise(f"<{self.path} was not recorded>")
        return text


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
        known = object.__getattribute__(self, "known")
        if name in known:
            return value_or_raise(known[name])
        if name.startswith("__") and name not in ("__class__", "__dict__"):
            raise AttributeError(name)  # Python probes for protocols such as `__notes__`.
        shown_in_logs = Unstored if name == "__class__" else None
        return _origin_of(self).at(f".{name}").substitute_or_raise(shown_in_logs)

    def __repr__(self) -> str:
        return _origin_of(self).text_or_raise()

    def __format__(self, _: str) -> str:
        return _origin_of(self).text_or_raise()


def _origin_of(placeholder: Unstored) -> Origin:
    """Read a placeholder's origin without triggering its `__getattribute__`."""
    origin: Origin = object.__getattribute__(placeholder, "origin")
    return origin


def _raise_for_operator(placeholder: Unstored, *_: object, **__: object) -> NoReturn:
    """Implement `len(placeholder)`, `placeholder == 1` and the other operators by raising."""
    _origin_of(placeholder).raise_for_use()


for _operation in _OPERATIONS.split():
    setattr(Unstored, f"__{_operation}__", _raise_for_operator)


def is_missing(value: object) -> bool:
    """Return whether a value is a placeholder without any recorded attributes."""
    return type(value) is Unstored and not object.__getattribute__(value, "known")


def value_or_raise(value: Any) -> Any:
    """Return `value`, unless it is an empty placeholder: then raise, or return None to a log."""
    return _origin_of(value).substitute_or_raise(None) if is_missing(value) else value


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
                return value_or_raise(kind.__overrides__[name])
        if name == "__class__":  # Pose as the real class, for `error.__class__ is HTTPError`.
            return original_class(kind)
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
    metaclass: Any = type
    for base in bases:  # Find the most derived metaclass, as a `class` statement does.
        if issubclass(type(base), metaclass):
            metaclass = type(base)
    # Bypass the metaclass's own `__new__`. Only ABCMeta's must run, as `isinstance` needs its data.
    create: Any = ABCMeta.__new__ if issubclass(metaclass, ABCMeta) else type.__new__
    body = {**members, "__module__": module, "__qualname__": qualname}
    name = qualname.rpartition(".")[2]
    kind: type = create(metaclass, name, (StandIn, *bases), body)
    return kind


def original_class(kind: type) -> type:
    """Return the class that a stand-in poses as, or else the class itself."""
    return (kind.__original__ or kind) if issubclass(kind, StandIn) else kind
