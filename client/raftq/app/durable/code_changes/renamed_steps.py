"""Finds the record of a step that was renamed with `run.options(formerly=…)`."""

from typing import NamedTuple

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord


class RecordedNames(NamedTuple):
    """The names that a step's record has, or will have."""

    name: str
    original_name: str
    """The name that the step had before `name`, or "" if `name` is its first."""


def recorded_names(
    records: LoadedRecords, cursor: ReplayCursor, name: str, formerly: str
) -> RecordedNames:
    """Return the names in a step's existing record, or else those that this code declares.

    Suppose that "pay" was renamed to "charge", with `formerly="pay"`. A task that has recorded the
    step as "pay" keeps that name in the new code, and one with "charge" keeps it after a rollback.

    Args:
        name: The step's name in this code.
        formerly: The former name that this code declares for it, or "".
    """
    may_be_renamed = bool(formerly or records.new_name_by_original_name)
    if may_be_renamed:
        for candidate in _candidate_names(records, name, formerly):
            if record := cursor.next_record(candidate) or _unfinished_record(records, candidate):
                return RecordedNames(candidate, record.note.original_name)
    return RecordedNames(name, formerly)


def _candidate_names(records: LoadedRecords, name: str, formerly: str) -> list[str]:
    """Return the names under which a step may have been recorded, the preferred one first."""
    candidates = [name, formerly] if formerly else [name]
    # Other code may have renamed it. After a rollback, "pay" may be recorded as "charge".
    original_name = formerly or name
    if name_in_other_code := records.new_name_by_original_name.get(original_name):
        candidates.append(name_in_other_code)
    return candidates


def _unfinished_record(records: LoadedRecords, name: str) -> StepRecord | None:
    """Return the record that a step has started in an earlier run without an outcome, if any."""
    return next((record for record in records.unfinished_steps if record.name == name), None)
