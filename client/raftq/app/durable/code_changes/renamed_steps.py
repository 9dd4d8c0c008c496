"""Finds the record of a step that was renamed with `run.options(formerly=…)`."""

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord


def recorded_names(
    records: LoadedRecords, cursor: ReplayCursor, name: str, formerly: str
) -> tuple[str, str]:
    """Return a step's name in this task's records, and its name before a renaming, or "".

    A step that other code has recorded keeps the names of that record. If "pay" was renamed to
    "charge", its old record gives ("pay", ""), and a new one ("charge", "pay").

    Args:
        name: The step's name in this code.
        formerly: The former name that this code declares for it, or "".
    """
    if not (formerly or records.renamed_steps):
        return name, ""
    # After a rollback, for example, this code calls "pay", which was recorded as "charge".
    name_in_other_code = records.renamed_steps.get(formerly or name, "")
    for alias in (name, formerly, name_in_other_code):
        if record := cursor.next_record(alias) or _unfinished_record(records, alias):
            return alias, record.note.formerly
    return name, formerly


def _unfinished_record(records: LoadedRecords, name: str) -> StepRecord | None:
    return next((record for record in records.unfinished if record.name == name), None)
