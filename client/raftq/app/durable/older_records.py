"""The checks that remain for the records of a lower version, which a replay may skip or reorder."""

import inspect
from functools import partial
from typing import Any, Final
from zlib import crc32

from raftq.app.durable import digests
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation

_REPLACED_ADVICE: Final = (
    "if the late step replaces a skipped one, that work was done twice; declare such a change with "
    "run.patched or run.options(formerly=…), and check it with `raftq replay`"
)


def function_digest(function: Any) -> int:
    """Identify a step's function in a way that is equal in every process and release."""
    if hasattr(function, "__wrapped__"):
        function = inspect.unwrap(function)
    if isinstance(function, partial):
        bound: Any = function
        arguments = digests.of_arguments(bound.args, bound.keywords) or b""
        return crc32(arguments, function_digest(bound.func))
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    if name.endswith("<lambda>"):  # Only the names and strings that it uses distinguish it.
        code = function.__code__
        words = [*code.co_names, *code.co_freevars, *code.co_consts]
        name = ascii([word for word in words if isinstance(word, str)])
    return crc32(f"{getattr(function, '__module__', '')}.{name}".encode())


def check_new(journal: StepJournal, operation: DurableOperation) -> None:
    """Stop a new operation that would repeat a record, and note whether it is late."""
    for record in journal.replay.older:
        if not record.is_called and _is_same_work(operation.note, record.note):
            journal.state.diverge(
                f"the new step {operation.name!r} would repeat the recorded {record.name!r}"
            )
    operation.note.is_late = any(map(journal.replay.is_ahead, journal.replay.older))
    if operation.note.is_late:
        journal.replay.late_names.append(operation.name)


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
