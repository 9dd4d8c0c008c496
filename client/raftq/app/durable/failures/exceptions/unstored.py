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

_is_probing: Final = ContextVar("raftq_is_probing", default=False)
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
def probing() -> Generator[None]:
    """Make the use of a placeholder raise NotStorable, instead of being reported."""
    token = _is_probing.set(True)
    try:
        yield
    finally:
        _is_probing.reset(token)


class Origin(NamedTuple):
    """Where a value was in the original exception, as a dotted name such as `error.response`."""

    path: str
    on_unstored: OnUnstored
    """Called with `path` when code uses a value that is missing. It raises."""
    on_missing_class: Callable[[str], None]
    """Called before that with `missing_class`, if there is one."""
    missing_class: str = ""
    """The class without which the value cannot be rebuilt, although it was recorded."""

    def at(self, suffix: str) -> Origin:
        """Return the origin of an attribute or an item of this value."""
        return self._replace(path=self.path + suffix)

    def lacking(self, class_name: str) -> Origin:
        """Return this origin with the class whose absence makes the value unusable."""
        return self._replace(missing_class=class_name)

    def report(self) -> NoReturn:
        """Raise, because code has used the missing value. A task's use ends or repeats its run."""
        if _is_probing.get():  # raftq itself has used it, while writing or reading a record.
            raise MissingClass(self.missing_class) if self.missing_class else NotStorable
        if self.missing_class:
            self.on_missing_class(self.missing_class)
        self.on_unstored(self.path)

    def read(self, shown: object) -> Any:
        """Raise for a read of the missing value, or return `shown` to a log or a traceback."""
        is_only_displayed = not _is_probing.get() and _is_called_for_display()
        if not is_only_displayed:
            self.report()
        return shown

    def text(self) -> str:
        """Report the use of the value as a string, or return a substitute for a log."""
        text: str = self.read(f"<{self.path} was not recorded>")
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
            return checked(known[name])
        if name.startswith("__") and name not in ("__class__", "__dict__"):
            raise AttributeError(name)  # Python probes for protocols such as `__notes__`.
        shown_in_logs = Unstored if name == "__class__" else None  # Outside logs, `read` raises.
        return _origin_of(self).at(f".{name}").read(shown_in_logs)

    def __repr__(self) -> str:
        return _origin_of(self).text()

    def __format__(self, _: str) -> str:
        return _origin_of(self).text()


def _origin_of(placeholder: Unstored) -> Origin:
    """Read a placeholder's origin without triggering its `__getattribute__`."""
    origin: Origin = object.__getattribute__(placeholder, "origin")
    return origin


def _report_use(placeholder: Unstored, *_: object, **__: object) -> NoReturn:
    """Implement each operator of a placeholder by reporting its use."""
    _origin_of(placeholder).report()


for _operation in _OPERATIONS.split():
    setattr(Unstored, f"__{_operation}__", _report_use)


def is_missing(value: object) -> bool:
    """Return whether a value is a placeholder without any recorded attributes."""
    return type(value) is Unstored and not object.__getattribute__(value, "known")


def checked(value: Any) -> Any:
    """Return an attribute's value, or report that it is missing."""
    return _origin_of(value).read(None) if is_missing(value) else value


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
        """Look in `__overrides__` first, and return the original class as `__class__`.

        Reading an override whose value was not recorded raises, except in a log.
        """
        kind = type(self)
        if name in kind.__overrides__:
            # raftq and `ExitStack` follow `__cause__` and `__context__` only to search for a raised
            # exception. A missing link must not stop the run, so they get the ordinary attribute.
            is_chain_search = name in _CHAIN_LINKS and calling_package() in ("raftq", "contextlib")
            if not is_chain_search:
                return checked(kind.__overrides__[name])
        if name == "__class__":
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
