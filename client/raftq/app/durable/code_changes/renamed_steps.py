"""Finds the record of a step that was renamed with `run.options(formerly=…)`."""

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord


def recorded_names(
    records: LoadedRecords, cursor: ReplayCursor, name: str, formerly: str
) -> tuple[str, str]:
    """Return the `name` and the `formerly` to use for a step, which its record overrides.

    Suppose that "pay" was renamed to "charge", with `formerly="pay"`. If old code has recorded the
    step, both versions get ("pay", ""). If new code has, both get ("charge", "pay").

    Args:
        name: The step's name in this code.
        formerly: The former name that this code declares for it, or "".
    """
    if not (formerly or records.new_name_by_original_name):
        return name, ""
    # After a rollback, for example, this code calls "pay", which was recorded as "charge".
    original_name = formerly or name
    name_in_other_code = records.new_name_by_original_name.get(original_name, "")
    for alias in (name, formerly, name_in_other_code):
        if record := cursor.next_record(alias) or _unfinished_record(records, alias):
            return alias, record.note.original_name
    return name, formerly


def _unfinished_record(records: LoadedRecords, name: str) -> StepRecord | None:
    return next((record for record in records.unfinished_steps if record.name == name), None)
