"""An operator's pending request for a repair, and how far its two dry runs have got.

The request is a signal that stays unread. Its progress is stored in the note of the task's first
recorded failure, because a failure is the only kind of record that can be replaced.
"""

from typing import Final

from msgspec import structs

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.reader import StepReader
from raftq.app.durable.records import notes
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import RepairProgress
from raftq.protocol.repairs import is_request_for
from raftq.protocol.steps import REPAIR_SIGNAL, FailedStep, StepList


async def pending_repair(
    stored: StepList, reader: StepReader, driver: StepDriver
) -> RepairProgress | None:
    """Return how far an operator's repair of these records has got, or None if none is pending."""
    repair_signals = [signal for signal in stored.signals if signal.name == REPAIR_SIGNAL]
    if not repair_signals:
        return None
    latest_signal = repair_signals[-1]
    request = await reader.decode_signal(driver, latest_signal)
    first_failure = _first_replayed_failure(stored)
    if first_failure is None or not is_request_for(request, stored):
        return None  # There is nothing to repair, or the operator has seen other records.
    if await reader.read_last_failure_ms(driver) > latest_signal.at_ms:
        # An attempt has failed since the request, for example on an older worker that ignores it.
        # The request has expired, because the operator may have acted on that failure.
        return None
    return _progress_unless_closed(request, stored_progress=notes.decode(first_failure.note).repair)


def _progress_unless_closed(
    request: bytes, stored_progress: RepairProgress | None
) -> RepairProgress | None:
    """Return the progress of a request, which is empty for a new one, or None if it is closed."""
    if stored_progress is None or stored_progress.request != request:
        return RepairProgress(request)  # No run has worked on this request yet.
    # A request is closed, for example after a rejection, by storing it without chosen failures.
    return stored_progress if stored_progress.positions_to_hide else None


def _first_replayed_failure(stored: StepList) -> FailedStep | None:
    """Return the first failure that a replay raises again, whose note has a repair's progress."""
    return next((failure for failure in stored.failures if failure.is_replayed), None)


class RepairRequest:
    """A pending repair, with the records that it applies to.

    The first dry run chooses some failures. The second one *hides* them, which means that it
    replays the task as if their steps were still running.

    Args:
        stored: The task's records, with all of their failures.
        version: The `version=` of the task's code.
    """

    def __init__(
        self, progress: RepairProgress, stored: StepList, version: int, outbox: RecordOutbox
    ) -> None:
        self.progress: Final = progress
        self._stored: Final = stored
        self._outbox: Final = outbox
        self._hidden_positions: Final = set(progress.positions_to_hide)
        self._last_position_before_repair: Final = LoadedRecords(stored, version).last_position

    @property
    def has_chosen_failures(self) -> bool:
        """Whether the first dry run has finished, so that this run is the second."""
        return bool(self._hidden_positions)

    def hidden_failures(self) -> list[FailedStep]:
        """Return the failures that the first dry run has chosen to hide from the second."""
        return [failure for failure in self._stored.failures if self._is_hidden(failure)]

    def _is_hidden(self, failure: FailedStep) -> bool:
        return failure.position in self._hidden_positions

    def records_with_failures_hidden(self) -> StepList:
        """Return the task's records, in which each hidden failure looks like an unfinished step."""
        failures = [
            self._as_unfinished_step(failure) if self._is_hidden(failure) else failure
            for failure in self._stored.failures
        ]
        return structs.replace(self._stored, failures=failures)

    def _as_unfinished_step(self, failure: FailedStep) -> FailedStep:
        """Return a failure in the form that the real repair stores, which no replay raises."""
        note = notes.decode(failure.note)
        # A step that runs again can change the order of the calls between its failure and here.
        note.reordered_until_position = self._last_position_before_repair
        return structs.replace(failure, is_replayed=False, note=notes.encode(note))

    def withdraw_chosen_failures(self) -> None:
        """Carry out the repair, so that the steps which the first dry run has chosen run again."""
        chosen_positions = set(self.progress.positions_to_withdraw)
        for failure in self.hidden_failures():
            if failure.position in chosen_positions:
                self._outbox.withdraw(
                    failure,
                    has_dependents=False,  # The second dry run has shown that.
                    repair_position=self._last_position_before_repair,
                )

    def close(self) -> None:
        """Store the request without chosen failures, so that no later retry continues it."""
        self.save_progress(RepairProgress(self.progress.request))

    def save_progress(self, progress: RepairProgress) -> None:
        """Queue the progress for the next run, in the note of the first recorded failure."""
        first_failure = _first_replayed_failure(self._stored)
        assert first_failure is not None  # Otherwise no repair would be pending.
        note = structs.replace(notes.decode(first_failure.note), repair=progress)
        self._outbox.replace_note(first_failure, note)
