"""Derives from a durable task's records which code has run it. No rule depends on this."""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec import Struct, field

from raftq.protocol.steps import PATCH_PREFIX, FailedStep, PendingWait, RecordedStep, TaskCode
from raftq.protocol.wire.encoded import PREFIX, EncodedForm


class _Note(Struct, gc=False):
    """The part of an App's note that is displayed."""

    version: int = field(default=0, name="v")
    inversion: int = field(default=0, name="q")


_INVERTED: Final = 1
_decode: Final = msgspec.msgpack.Decoder(_Note).decode


def code_of(
    steps: Collection[RecordedStep], failures: Collection[FailedStep], waits: Iterable[PendingWait]
) -> TaskCode | None:
    stored = {record.note for records in (steps, failures, waits) for record in records}
    notes = dict.fromkeys(stored, _Note())
    for note in stored - {b""}:
        try:
            notes[note] = _decode(note.removeprefix(PREFIX + EncodedForm.PLAIN))
        except (msgspec.DecodeError, ValueError, RecursionError):
            notes[note] = _Note(0, _INVERTED)  # That is the usual state of a patch that has a note.
    versions = sorted({note.version for note in notes.values()} - {0})
    inverted = {x.name for x in failures if notes[x.note].inversion == _INVERTED}
    names = sorted({step.name for step in steps} ^ inverted)
    patches = [name.removeprefix(PATCH_PREFIX) for name in names if name.startswith(PATCH_PREFIX)]
    is_encrypted = any([note.startswith(PREFIX + EncodedForm.ENCRYPTED) for note in stored])
    is_known = versions or patches or is_encrypted
    return TaskCode(versions, patches, is_encrypted) if is_known else None
