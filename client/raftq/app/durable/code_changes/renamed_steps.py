"""Finds the record of a step that was renamed with `run.options(formerly=…)`."""

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord


def resolve_step_names(
    records: LoadedRecords, cursor: ReplayCursor, name: str, former_name: str
) -> tuple[str, str]:
    """Return the name under which a step is recorded, and its name before any renaming.

    The second name is "" if the step has had no other.

    An existing record keeps its name. Suppose that "pay" was renamed to "charge". A task that has
    already recorded "pay" continues to use "pay", and a task without a record uses "charge".

    Args:
        name: The step's name in this code.
        former_name: The value of `run.options(formerly=…)`, or "".
    """
    if former_name or records.new_name_by_original_name:  # Otherwise no step was renamed.
        for candidate_name in _possible_record_names(records, name, former_name):
            record = _find_record(records, cursor, candidate_name)
            if record is not None:
                return candidate_name, record.note.original_name
    return name, former_name


def _possible_record_names(records: LoadedRecords, name: str, former_name: str) -> list[str]:
    """Return the names under which a step may have been recorded, the preferred one first."""
    names = [name, former_name] if former_name else [name]
    # Another deployment may have renamed the step. For example, it has recorded "pay" as "charge",
    # and was then rolled back to this code, which only knows "pay".
    original_name = former_name or name
    if name_in_other_deployment := records.new_name_by_original_name.get(original_name):
        names.append(name_in_other_deployment)
    return names


def _find_record(records: LoadedRecords, cursor: ReplayCursor, name: str) -> StepRecord | None:
    """Return a step's next record to replay, or else a record of its start, or else None."""
    record_to_replay = cursor.next_record(name)
    if record_to_replay is not None:
        return record_to_replay
    return next((record for record in records.unfinished_steps if record.name == name), None)
