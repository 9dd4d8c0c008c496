"""The ways in which a value reaches other code, and the reports of what it loses on the way.

The work has already been done when a task stores a value, so a value that changes on the way is
stored and reported. Only an App with `strict_values` rejects one that loses data.
"""

import logging
from typing import Any, Final, NamedTuple, Protocol

from raftq.app.errors import (
    ArgumentChangedWarning,
    InvalidArguments,
    InvalidStep,
    LostDataWarning,
    UnstorableResult,
)
from raftq.app.serialization.annotations import is_untyped
from raftq.app.serialization.round_trip import (
    EXACT,
    Damage,
    ValueChange,
    is_kept,
)
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.typed_values import (
    TypedValues,
    with_class_tags,
)
from raftq.app.serialization.value_check import changes_as_own_class, encode_checked
from raftq.client.arguments.user_warnings import warn_caller

_log = logging.getLogger("raftq.app.serialization.stored_results")
"""Log configurations may name this logger."""
_logged_changes: Final[set[tuple[str, ...]]] = set()
"""The changes that this process has already reported."""
_SUBSTITUTES: Final = (Damage.SUBSTITUTED, Damage.RESET, Damage.MISTYPED)
_PLACES_SHOWN_MAX: Final = 8


class StoringApp(Protocol):
    """The part of an App that decides what a loss leads to."""

    @property
    def strict_values(self) -> bool: ...
    @property
    def _access(self) -> Any: ...


class StoringRun(Protocol):
    """The part of a task's `Context` that receives its losses."""

    @property
    def app(self) -> StoringApp | None: ...
    def _note_lost_data(self, text: str) -> None: ...


class ValueChannel(NamedTuple):
    """One way in which a value reaches other code."""

    subject: str
    """Describes a value, given the name of its task, step, item, signal or topic."""
    event: str = ""
    """The log event for a task's changed value. Without one, the caller receives a warning."""
    error: type[Exception] = InvalidArguments

    def encode(
        self,
        typed: TypedValues,
        value: object,
        bytes_max: int,
        name: str,
        task: str = "",
        run: StoringRun | None = None,
        app: StoringApp | None = None,
    ) -> bytes:
        """Encode and check a value. It has hints and tags only if they fit in `bytes_max`.

        A task passes its `run`, and any other sender its `app`.
        """
        try:
            if type(value) in EXACT or (not typed.has_integers and is_kept(value)):
                return typed.serializer.encode(value)
            stored, changes = self._encoded(typed, value, bytes_max)
        except Exception as error:  # A custom serializer may raise anything.
            problem = f"cannot be {'stored' if self.event else 'sent'}: {error}"
            raise self._rejection(name, f"({type(value).__qualname__}) {problem}") from None
        if changes:
            self._report(
                changes, type(value).__qualname__, name, task, run, run.app if run else app
            )
        return stored

    def _encoded(
        self, typed: TypedValues, value: object, bytes_max: int
    ) -> tuple[bytes, list[ValueChange]]:
        serializer = typed.serializer
        own = changes_as_own_class(serializer, value)
        if not isinstance(serializer, MsgpackSerializer):  # It decides which types it preserves.
            return serializer.encode(value), [x for x in own if x.damage in _SUBSTITUTES]
        if self is MESSAGE:
            return serializer.encode(value), [*own]
        stored, found = encode_checked(typed, value, bytes_max)
        if self in (SIGNAL, ITEM):
            # The reader's annotation may be a union of the value's classes, so name them.
            if not serializer.tag_results:
                tagged, _ = encode_checked(
                    typed, value, bytes_max, with_class_tags(serializer, value)
                )
                stored = tagged if len(tagged) <= bytes_max else stored
            return stored, [*own]
        rest = iter(found)
        if (first := next(rest, None)) is None:
            return stored, []
        if self is RESULT and (is_untyped(typed.annotation) or first.damage is Damage.UNREADABLE):
            rest = own  # The next task of a workflow reads a result by its own annotation.
        return stored, [first, *rest]

    def _report(
        self,
        changes: list[ValueChange],
        kind: str,
        name: str,
        task: str,
        run: StoringRun | None,
        app: StoringApp | None,
    ) -> None:
        # A task's annotation omits a field on purpose, as in `-> PublicUser`.
        harmful = _SUBSTITUTES if self.event else (*_SUBSTITUTES, Damage.OMITTED)
        losses = [change for change in changes if change.damage in harmful]
        problem = f"({kind}) {described([x.without_keys() for x in losses or changes[:1]])}"
        if losses and app is not None and app.strict_values:
            raise self._rejection(name, f"{problem} (the App has strict_values=True)")
        message = f"{self.subject.format(name)} {problem}"
        is_live = app is not None and app._access.is_live
        if not self.event:
            # Names can contain ids, so Python's own filter would let every message through.
            if not is_live or (self.subject, problem) not in _logged_changes:
                warn_caller(message, ArgumentChangedWarning)
                _logged_changes.add((self.subject, problem))
            return
        log_once(self.event, task, message, about=problem if losses else "")
        if losses and run is not None:
            run._note_lost_data(message)
        if losses and app is not None and not is_live:
            warn_caller(message, LostDataWarning)

    def _rejection(self, name: str, problem: str) -> Exception:
        if self is RESULT:
            return UnstorableResult(name, problem)
        return self.error(f"{self.subject.format(name)} {problem}")


RESULT: Final = ValueChannel("the result of task {!r}", "result_changes")
STEP: Final = ValueChannel("the value of step {!r}", "step_value_changes", InvalidStep)
PROGRESS: Final = ValueChannel("the progress", "progress_changes")
ITEM: Final = ValueChannel("the item {!r}", "item_changes")
SIGNAL: Final = ValueChannel("the value of signal {!r}")
MESSAGE: Final = ValueChannel("an argument for {!r}")


def described(changes: list[ValueChange]) -> str:
    """Describe the first change, and name the fields of the others."""
    _, *others = dict.fromkeys(change.without_keys().place for change in changes)
    also = ", ".join(others[:_PLACES_SHOWN_MAX])
    return f"{changes[0]}; this also affects {also}" if also else str(changes[0])


def log_once(event: str, task: str, reason: str, about: str = "") -> None:
    if (event, task, about) not in _logged_changes:
        _logged_changes.add((event, task, about))
        _log.warning(event, extra={"task_name": task, "reason": reason})
