"""The two basic checks that a replay repeats the recorded calls."""

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.texts import listed_names


def diverge_if_arguments_differ(
    state: RunState, operation: DurableOperation, record: StepRecord
) -> None:
    """Report a divergence if a step's arguments differ from those of its record.

    That raises InvalidStep in an `@app.durable`, and logs a warning in any other task.
    """
    given_digest = operation.note.arguments_digest
    recorded_digest = record.note.arguments_digest
    if given_digest is None or recorded_digest is None:
        return  # The arguments of one of the two calls are not checked.
    if given_digest != recorded_digest and record.is_required:
        how = f"step {operation.name!r} was recorded with other arguments"
        state.raise_or_warn_divergence(how, from_step=record.name)


def diverge_if_records_skipped(state: RunState, cursor: ReplayCursor, event: str) -> None:
    """Report a divergence if the replay has not repeated a recorded call that it must repeat.

    That raises InvalidStep in an `@app.durable`, and logs a warning in any other task.

    Args:
        event: What the task did instead, which completes "the task … without calling".
    """
    if skipped_names := cursor.take_uncalled_required_names():
        state.raise_or_warn_divergence(
            f"the task {event} without calling the recorded {listed_names(skipped_names)}"
        )
