"""Finds an operator's pending request for a repair, which is a signal that stays unread."""

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.recording.reader import RecordReader
from raftq.app.durable.records import notes
from raftq.app.durable.records.notes import RepairProgress
from raftq.protocol.repairs import is_request_for
from raftq.protocol.steps import REPAIR_SIGNAL, FailedStep, StepList


async def pending_repair(
    stored: StepList, reader: RecordReader, driver: StepDriver
) -> RepairProgress | None:
    """Return how far the repair of these records has got, or None if none is pending."""
    signals = [signal for signal in stored.signals if signal.name == REPAIR_SIGNAL]
    if not signals:
        return None
    request = await reader.decode_signal(driver, signals[-1])
    record = progress_record(stored)
    if record is None or not is_request_for(request, stored):
        return None
    if await reader.read_last_failure_ms(driver) > signals[-1].at_ms:
        return None  # An older worker has ignored it, and the operator may have acted since.
    progress = notes.decode(record.note).repair
    if progress is None or progress.request != request:
        return RepairProgress(request)  # The request is new.
    return progress if progress.hidden else None  # Otherwise it was rejected.


def progress_record(stored: StepList) -> FailedStep | None:
    """Return the record whose note holds the progress of a repair: the first replayed failure."""
    return next((failure for failure in stored.failures if failure.is_replayed), None)
