"""Handles exceptions that reject assignments, such as frozen dataclasses.

The interpreter sets an exception's traceback and context directly, but Python code that does so
calls the class's `__setattr__`. `contextlib.contextmanager` restores `__traceback__` in that way,
so it replaces a frozen exception with the error that rejects the assignment. raftq uses this module
wherever it changes an application's exception, or lets one pass through a context manager.
"""

import contextlib
from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractContextManager
from functools import partial, wraps
from types import TracebackType
from typing import Final, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


def set_context(error: BaseException, context: BaseException | None) -> None:
    try:
        error.__context__ = context
    except Exception:
        object.__setattr__(error, "__context__", context)


def add_note(error: BaseException, note: str) -> None:
    if not hasattr(error, "__notes__"):  # `add_note` assigns the list only if it is missing.
        object.__setattr__(error, "__notes__", [])
    error.add_note(note)


def replaced_by(error: BaseException) -> BaseException | None:
    """Return the frozen exception that `error` has replaced in a context manager, if there is one.

    A class can reject an assignment with any error, so this repeats the assignment and compares.
    """
    if (original := error.__context__) is None:
        return None
    try:
        original.__traceback__ = original.__traceback__
    except Exception as rejection:
        if type(rejection) is type(error) and str(rejection) == str(error):
            return original
    return None


def _exit(context: AbstractContextManager[object], error: BaseException | None) -> bool:
    """Exit a context that may use `contextlib`, and return whether it has suppressed `error`."""
    if error is None:
        context.__exit__(None, None, None)
        return False
    frames = error.__traceback__
    try:
        return bool(context.__exit__(type(error), error, frames))
    except Exception as raised:
        if replaced_by(raised) is not error:
            raise
    BaseException.with_traceback(error, frames)
    return False


class _Preserving(Generic[T]):
    """A context manager, which also works as a decorator."""

    __slots__ = ("_context", "_make")

    def __init__(self, make: Callable[[], AbstractContextManager[T]]) -> None:
        self._make: Final = make
        self._context: Final = make()

    def __enter__(self) -> T:
        return self._context.__enter__()

    def __exit__(
        self, _: object, error: BaseException | None, __: TracebackType | None
    ) -> bool | None:
        return _exit(self._context, error)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        @wraps(function)
        def surrounded(*args: P.args, **kwargs: P.kwargs) -> R:
            with _Preserving(self._make):
                return function(*args, **kwargs)

        return surrounded


def contextmanager(function: Callable[P, Generator[T]]) -> Callable[P, _Preserving[T]]:
    """The equivalent of `contextlib.contextmanager` that lets a frozen exception pass."""
    make = contextlib.contextmanager(function)

    @wraps(function)
    def preserving(*args: P.args, **kwargs: P.kwargs) -> _Preserving[T]:
        return _Preserving(partial(make, *args, **kwargs))

    return preserving


class entered:
    """Enter contexts in order, without letting any of them suppress the block's exception.

    This replaces `ExitStack`, which assigns `__context__` to the exceptions of its contexts.
    """

    __slots__ = ("_contexts", "_open")

    def __init__(self, contexts: Iterable[AbstractContextManager[object]]) -> None:
        self._contexts: Final = contexts
        self._open: Final[list[AbstractContextManager[object]]] = []

    def __enter__(self) -> None:
        try:
            for context in self._contexts:
                if not (hasattr(context, "__enter__") and hasattr(context, "__exit__")):
                    kind = type(context).__qualname__
                    raise TypeError(f"a hook must return a context manager, but returned {kind}")
                context.__enter__()
                self._open.append(context)
        except BaseException as error:
            self._unwind(error)
            raise

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        self._unwind(error)

    def _unwind(self, error: BaseException | None) -> bool:
        """Exit the open contexts as nested `with` statements do. Return whether `error` is gone."""
        while self._open:
            try:
                if _exit(self._open.pop(), error):
                    error = None
            except BaseException as own:
                if not self._unwind(own):
                    raise
                return True
        return error is None
