"""The categories of the warnings that an App issues."""

from typing import Final

_RELEASED_MODULE: Final = "raftq.app.errors"
"""A filter can turn a warning into an error, whose stored text contains this module name."""


class AmbiguousKeyWarning(UserWarning):
    """A key may not use the intended argument: behind a decorator, in a chain or on a topic."""

    __module__ = _RELEASED_MODULE


class ArgumentChangedWarning(UserWarning):
    """An argument was enqueued, but the task will receive part of it as another type or value."""

    __module__ = _RELEASED_MODULE


class LostDataWarning(UserWarning):
    """In testing mode, a task has stored a value with a substitute in place of one of its fields.

    For example, a `SecretStr` is stored as asterisks. `App(strict_values=True)` fails the task.
    """

    __module__ = _RELEASED_MODULE
