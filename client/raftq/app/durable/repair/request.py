"""An operator's pending request for a repair, and how far its two dry runs have got.

The request is a signal that no wait ever takes. Each dry run is a separate run, so the progress
must be stored. It goes into the note of a failure, the only kind of record that can be replaced.
"""

from functools import cached_property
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
    """Return how far an operator's `raftq task repair` has got, or None if no repair is pending."""
    request = await _read_unexpired_request(stored, reader, driver)
    if request is None:
        return None
    saved_progress = _load_progress(stored)
    if saved_progress is None or saved_progress.request != request:
        return RepairProgress(request)  # No run has worked on this request yet.
    if not saved_progress.has_chosen_failures:
        return None  # An earlier run has given up this repair, with `RepairRequest.drop`.
    return saved_progress


async def _read_unexpired_request(
    stored: StepList, reader: StepReader, driver: StepDriver
) -> bytes | None:
    """Return the value of the latest signal from `raftq task repair`, if it still applies."""
    repair_signals = [signal for signal in stored.signals if signal.name == REPAIR_SIGNAL]
    if not repair_signals:
        return None
    latest_signal = repair_signals[-1]
    request = await reader.decode_signal(driver, latest_signal)
    if _first_replayed_failure(stored) is None:
        return None  # There is no failure to repair.
    if not is_request_for(request, stored):
        return None  # The records have changed since the operator saw them.
    if await reader.read_last_failure_ms(driver) > latest_signal.at_ms:
        # An attempt has failed since the request, for example on an older worker that ignores it.
        # The request has expired, because the operator may have acted on that failure.
        return None
    return request


def _load_progress(stored: StepList) -> RepairProgress | None:
    """Return the progress that `RepairRequest.save_progress` has stored, or None."""
    first_failure = _first_replayed_failure(stored)
    return None if first_failure is None else notes.decode(first_failure.note).repair


def _first_replayed_failure(stored: StepList) -> FailedStep | None:
    """Return the first recorded failure that a replay raises again, if there is one."""
    return next((failure for failure in stored.failures if failure.is_replayed), None)


class RepairRequest:
    """A pending repair, with the records that it applies to.

    The first dry run hides nothing, and chooses some failures. The second *hides* them, which means
    that it replays the task as if their steps were still running.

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
        self._version: Final = version

    @cached_property
    def _last_position_before_repair(self) -> int:
        return LoadedRecords(self._stored, self._version).last_position

    def hidden_failures(self) -> list[FailedStep]:
        """Return the failures that this dry run replays as if their steps were still running."""
        return [failure for failure in self._stored.failures if self._is_hidden(failure)]

    def _is_hidden(self, failure: FailedStep) -> bool:
        return failure.position in self._hidden_positions

    def records_with_failures_hidden(self) -> StepList:
        """Return the task's records, in which each hidden failure looks like an unfinished step."""
        failures = [
            self._as_withdrawn(failure) if self._is_hidden(failure) else failure
            for failure in self._stored.failures
        ]
        return structs.replace(self._stored, failures=failures)

    def _as_withdrawn(self, failure: FailedStep) -> FailedStep:
        """Return a copy of a failure that no replay raises, so that its step looks unfinished."""
        note = notes.decode(failure.note)
        # The calls recorded after the failure may now come in another order. For example, the step
        # keeps a slot of the task's own semaphore, which its failure had freed for another call.
        note.reordered_until_position = self._last_position_before_repair
        return structs.replace(failure, is_replayed=False, note=notes.encode(note))

    def withdraw_chosen_failures(self) -> None:
        """Carry out the repair: withdraw the chosen failures, so that their steps run again."""
        for failure in self._failures_to_withdraw():
            self._outbox.withdraw(
                failure,
                has_dependents=False,  # The dry runs have shown that no call depends on it.
                last_position_before_repair=self._last_position_before_repair,
            )

    def _failures_to_withdraw(self) -> list[FailedStep]:
        """Return the failures whose steps the first dry run has chosen to run again.

        They are among the hidden failures. The steps of the other hidden failures stay failed.
        """
        positions = set(self.progress.positions_to_withdraw)
        return [failure for failure in self.hidden_failures() if failure.position in positions]

    def drop(self) -> None:
        """Give up the repair. Its signal stays, so save an empty progress that marks it as used."""
        self.save_progress(RepairProgress(self.progress.request))

    def save_progress(self, progress: RepairProgress) -> None:
        """Queue the progress for the next run, in the note of the first replayed failure."""
        first_failure = _first_replayed_failure(self._stored)
        assert first_failure is not None  # Otherwise no repair would be pending.
        note = structs.replace(notes.decode(first_failure.note), repair=progress)
        self._outbox.replace_note(first_failure, note)
