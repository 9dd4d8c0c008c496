"""Convert an exception to the text that is stored with a failed attempt, and back.

The text is meant for people (`raftq task show` prints it). It has the exception's type, its
message and the traceback in Python's format. Nothing in it is ever imported or executed.

The cluster has only that text, and takes a frame in `site-packages` for a library's. A worker knows
which packages define its tasks, and records their paths without that directory.
"""

import re
import sys
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import TracebackType
from typing import Final

from raftq.app.errors.groups import leaves, representative
from raftq.presentation.tracebacks import fold_to_fit
from raftq.protocol import limits

_TRACEBACK: Final = "Traceback (most recent call last):\n"
_HEADLINE: Final = r"(?:  \+ Exception Group )?Traceback \(most recent call last\):"
_SEPARATOR: Final = re.compile(rf"\n\n(?={_HEADLINE}\n)")
"""A blank line followed by the first line of a traceback."""
_LOOKALIKE: Final = re.compile(rf"\n{{2,}}(?={_HEADLINE}(?:\n|\Z))")
"""A part of a message that could be mistaken for the separator."""
_MESSAGE_CHARACTERS_MAX: Final = limits.ERROR_TEXT_CHARACTERS_MAX // 4
_GROUP_MEMBERS_MAX: Final = 5
"""The message of a group lists this many of its exceptions."""
_HEAD: Final = re.compile(r"([^\W\d]\w*(?:\.(?:[^\W\d]\w*|<locals>))*)(?:: |\Z)")
_INSTALLED: Final = re.compile(r"(.*/(?:site|dist)-packages/)([^/]+/?)")
_packages: Final[dict[str, str]] = {}
"""Maps the start of a frame in an installed package with tasks to its replacement."""


@dataclass(frozen=True, slots=True)
class RemoteError:
    """The error of a failed attempt."""

    type: str
    """The exception's qualified class name, or "" for other errors such as an expired lease."""
    message: str
    traceback: str = ""

    @classmethod
    def of(cls, error: BaseException) -> RemoteError:
        shown, message = headline(error)
        return cls(type_name(type(shown)), message, _traceback_of(error))

    def masked(self, mask: Callable[[str], str]) -> RemoteError:
        """Return this error with `mask` applied to its message and its traceback.

        The headline of the traceback is kept, because `parse` needs it.
        """
        first_line = re.match(_HEADLINE, self.traceback)
        kept = first_line.end() if first_line else 0
        frames = self.traceback[:kept] + mask(self.traceback[kept:])
        return RemoteError(self.type, mask(self.message), frames)

    @property
    def text(self) -> str:
        """The text to store, which has a bounded length and is valid Unicode."""
        message = _LOOKALIKE.sub("\n", self.message)  # The separator ends the message.
        head = _shortened(f"{self.type}: {message}", _MESSAGE_CHARACTERS_MAX)
        if self.traceback:
            available = limits.ERROR_TEXT_CHARACTERS_MAX - len(head) - 2
            head = f"{head}\n\n{_fitted(self.traceback, available)}"
        return head.encode(errors="replace").decode()

    @classmethod
    def parse(cls, text: str) -> RemoteError:
        """Parse a stored error text. Every string is accepted."""
        head, *frames = _SEPARATOR.split(text, maxsplit=1)
        match = _HEAD.match(head)
        if match is None:
            return cls("", text)
        return cls(match[1], head[match.end() :], *frames)


def headline(error: BaseException) -> tuple[BaseException, str]:
    """Return the exception whose type is recorded for `error`, and the message to record.

    That is `error` itself, unless it is a group with a `representative` member. Python's message of
    any other group only counts its exceptions, so the first few distinct ones are appended.
    """
    is_group = issubclass(type(error), BaseExceptionGroup)
    shown = representative(error) if is_group else error
    message = _message_of(shown)
    if is_group and shown is error:
        members = [f"{type_name(type(leaf))}: {_message_of(leaf)}" for leaf in leaves(shown)]
        distinct = list(dict.fromkeys(members))
        message += ": " + "; ".join(distinct[:_GROUP_MEMBERS_MAX])
    return shown, message


def type_name(kind: type[BaseException]) -> str:
    if kind.__module__ == "builtins":
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"


def local_exception(error: RemoteError, known: Iterable[type[Exception]]) -> Exception | None:
    """Recreate an exception if its class is in `known` and accepts a message.

    The class is found by comparing names, never by importing the name in the text.
    """
    for kind in known:
        if type_name(kind) == error.type:
            try:
                return kind(error.message)
            except Exception:
                return None  # Its constructor needs other arguments.
    return None


def _message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(the exception could not be converted to a string)"


def _traceback_of(error: BaseException) -> str:
    """Return the traceback from the task's function on, or "" if raftq itself raised the error."""
    frames = error.__traceback__
    while frames is not None and _is_raftq_frame(frames):
        frames = frames.tb_next
    if frames is None:
        return ""
    try:
        return with_own_paths("".join(traceback.format_exception(type(error), error, frames)))
    except Exception:
        return ""  # An exception in the chain cannot be formatted.


def _is_raftq_frame(frames: TracebackType) -> bool:
    module = str(frames.tb_frame.f_globals.get("__name__", ""))
    return module.startswith(("raftq.app.", "raftq.worker."))


def _shortened(text: str, characters_max: int) -> str:
    if len(text) <= characters_max:
        return text
    return text[: characters_max - 1] + "…"


def _fitted(text: str, characters_max: int) -> str:
    """Shorten a traceback by dropping the frames of libraries, and then its oldest frames."""
    if len(text) > characters_max:
        text = fold_to_fit(text, characters_max)
    if len(text) <= characters_max:
        return text
    head = _TRACEBACK + "  …\n"
    return head + text[len(text) - (characters_max - len(head)) :]


def add_package_of(module: str) -> None:
    """Count the top-level package of a module that defines a task as the application's code."""
    match = _INSTALLED.match(getattr(sys.modules.get(module), "__file__", None) or "")
    if match is not None and match[2] != "raftq/":
        _packages[f'File "{match[0]}'] = f'File "{match[2]}'


def with_own_paths(traceback: str) -> str:
    for installed, own in list(_packages.items()):  # Another thread may register a task.
        traceback = traceback.replace(installed, own)
    return traceback
