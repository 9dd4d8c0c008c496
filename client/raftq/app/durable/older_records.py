"""The checks that remain for the records of a lower version, which a replay may skip or reorder."""

import inspect
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FunctionType
from typing import Any, Final, cast
from zlib import crc32

from raftq.app.durable import digests
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import Replay

_COMPOUND: Final = frozenset({dict, tuple, FunctionType})
_PARTS_MAX: Final = 16
_REPLACED_ADVICE: Final = (
    "if the late step replaces a skipped one, that work was done twice; declare such a change with "
    "run.patched or run.options(formerly=…), and check it with `raftq replay`"
)


def function_digest(function: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> int:
    """Identify a step's function, with what `Note.arguments` omits, in every process alike.

    Objects are left out, so a doubtful step stops the task instead of repeating an effect.
    """
    if hasattr(function, "__wrapped__"):
        function = inspect.unwrap(function)
    values = [*args, *map(kwargs.get, sorted(kwargs))]
    if sys.exception() is None:  # In a handler, `Note.arguments` omits the scalars too.
        values = [value for value in values if type(value) in _COMPOUND]
    while isinstance(function, partial):
        bound = cast(Any, function)
        values += [*bound.args, bound.keywords]
        function = bound.func
    if type(function) is FunctionType and "<" in function.__qualname__:
        values += function.__defaults__ or ()
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                if type(cell.cell_contents) is not dict:  # Steps often share and change one.
                    values.append(cell.cell_contents)
    details = (
        digests.of_scalars([x for value in values for x in _parts(value)], {}) if values else b""
    )
    return crc32(_name_of(function).encode() + details)


def _parts(value: Any) -> Iterable[object]:
    """Omit lists, which a step may have changed, and strings that may be tracebacks."""
    kind = type(cast(object, value))
    if kind is FunctionType:
        return [_name_of(value)]
    if kind in _COMPOUND:
        return islice(value.values() if kind is dict else value, _PARTS_MAX)
    return [] if kind is str and "\n" in value else [value]


def _name_of(function: Any) -> str:
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if type(function) is FunctionType and function.__name__ == "<lambda>":
        code = function.__code__  # Only the names and strings that it uses distinguish it.
        name = ascii([x for x in (*code.co_names, *code.co_consts) if isinstance(x, str)])
    return f"{getattr(function, '__module__', '')}.{name}"


def check_new(journal: StepJournal, operation: DurableOperation) -> None:
    """Stop a new operation that would repeat a record, and note whether it is late."""
    replay = journal.replay
    ahead = [record for record in operation.older_ahead if not record.is_called]
    same = [record for record in replay.older if _is_same_work(operation.note, record.note)]
    # If the task has made this call under several names, skipping one of them proves nothing.
    is_routine = any(record.is_called for record in same)
    for record in same:
        if record in ahead or not is_routine:
            journal.state.diverge(
                f"the new step {operation.name!r} would repeat the recorded {record.name!r}"
            )
    operation.note.is_late = bool(ahead) or _precedes_older_tries(replay)
    if operation.note.is_late:
        if patch := journal.patches.undecidable:
            journal.state.diverge(f"a lower version may have taken the other branch of {patch!r}")
        replay.late_names.append(operation.name)


def _precedes_older_tries(replay: Replay) -> bool:
    """Only the first try of a version above 1 has a note, so the names decide."""
    current = {x.name for x in replay.tries if max(x.note.version, 1) >= replay.version}
    is_retried = any(x.is_called and x.name not in current for x in replay.tries)
    return not is_retried and any(x.name not in current for x in replay.tries_ahead())


def _is_same_work(new: Note, old: Note) -> bool:
    if new.children and old.children:
        return not digests.of_any_job(new).isdisjoint(digests.of_any_job(old))
    return bool(new.function) and (new.function, new.arguments) == (old.function, old.arguments)


def warn_if_replaced(journal: StepJournal, *, has_returned: bool) -> None:
    if skipped := journal.replay.skipped_names(has_returned):
        late = journal.replay.late_names[0]
        journal.attempt.warn(
            "steps_replaced", late=late, skipped=skipped[0], advice=_REPLACED_ADVICE
        )
