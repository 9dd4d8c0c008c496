"""Finds an operator's pending request for a repair, which is a signal that stays unread."""

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.recording.reader import StepReader
from raftq.app.durable.records import notes
from raftq.app.durable.records.notes import RepairProgress
from raftq.protocol.repairs import is_request_for
from raftq.protocol.steps import REPAIR_SIGNAL, FailedStep, StepList


async def pending_repair(
    stored: StepList, reader: StepReader, driver: StepDriver
) -> RepairProgress | None:
    """Return how far the repair of these records has got, or None if none is pending."""
    signals = [signal for signal in stored.signals if signal.name == REPAIR_SIGNAL]
    if not signals:
        return None
    latest_signal = signals[-1]
    request = await reader.decode_signal(driver, latest_signal)
    record = progress_record(stored)
    if record is None or not is_request_for(request, stored):
        return None  # There is no failure to repair, or the operator has seen other records.
    if await reader.read_last_failure_ms(driver) > latest_signal.at_ms:
        # An attempt has failed since the request, for example on an older worker that ignores it.
        # The request has expired, because the operator may have acted on that failure.
        return None
    progress = notes.decode(record.note).repair
    if progress is None or progress.request != request:
        return RepairProgress(request)  # The request is new.
    if not progress.hidden:
        return None  # An earlier run has rejected the request, or has given it up.
    return progress  # The first dry run has chosen the failures, and the second one is due.


def progress_record(stored: StepList) -> FailedStep | None:
    """Return the record whose note holds the progress of a repair: the first replayed failure."""
    return next((failure for failure in stored.failures if failure.is_replayed), None)
