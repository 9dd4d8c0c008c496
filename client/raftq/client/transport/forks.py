"""Keeps a forked child from using its parent's state, even if Python did not notice the fork.

A server that forks in C, such as uWSGI, skips the handlers of `os.register_at_fork`. Code that is
about to use a connection, a client's thread or buffered randomness therefore calls `notice_fork`.
"""

import os
import sys
import threading
from collections.abc import Callable
from os import getpid
from typing import Final, Generic, TypeVar

T = TypeVar("T")
_handlers: Final[list[Callable[[], None]]] = []
_locks: Final[dict[int, threading.RLock]] = {}
"""By process id, because an inherited lock may be held by a thread that no longer exists."""
_pid = getpid()

after_fork: Final = _handlers.append
"""Register a function that resets inherited state in a forked child."""


class PerProcess(Generic[T]):
    """A value that each process creates on first use.

    It compares process ids, because servers that fork in C, such as uWSGI, may skip Python's fork
    hooks. A child keeps its parent's value, so that no finalizer touches the parent's resources.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[int, T] = {}

    def get(self) -> T:
        process = getpid()
        if process not in self._values:
            self._values.setdefault(process, self._create())
        return self._values[process]

    def all(self) -> list[T]:
        """Return the values of this process and of its ancestors."""
        return list(self._values.values())


def notice_fork() -> None:
    """Run the handlers if this is a forked child in which they have not run yet."""
    if _pid != getpid():
        with _locks.setdefault(getpid(), threading.RLock()):
            if _pid != getpid():
                _run_handlers()


def must_not_keep_threads() -> bool:
    """Return whether this is the master of a uWSGI without `enable-threads`.

    It never releases the GIL, and its later forks deadlock if a thread is waiting for it.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return False
    return not getattr(uwsgi, "has_threads", False) and uwsgi.worker_id() == 0


def _run_handlers() -> None:
    global _pid
    for handler in _handlers:
        handler()
    _pid = getpid()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_run_handlers)
