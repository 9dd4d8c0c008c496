"""State that a forked child must not share with its parent."""

import os
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PerProcess(Generic[T]):
    """A value that each process creates on first use.

    It compares process ids, because servers that fork in C, such as uWSGI, may skip Python's fork
    hooks. A child keeps its parent's value, so that no finalizer touches the parent's resources.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[int, T] = {}

    def get(self) -> T:
        process = os.getpid()
        if process not in self._values:
            self._values.setdefault(process, self._create())
        return self._values[process]

    def all(self) -> list[T]:
        """Return the values of this process and of its ancestors."""
        return list(self._values.values())
