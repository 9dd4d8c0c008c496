"""Derives from a durable task's records which code has run it. No rule depends on this."""

from collections.abc import Collection
from typing import Final

import msgspec
from msgspec import Struct, field

from raftq.protocol.steps import PATCH_PREFIX, FailedStep, PendingWait, RecordedStep, TaskCode
from raftq.protocol.wire.encoded import PREFIX, EncodedForm


class _Note(Struct, gc=False):
    """The part of an App's note that is displayed."""

    version: int = field(default=0, name="v")
    patches: dict[str, bool] = field(default_factory=dict[str, bool], name="i")


_decode: Final = msgspec.msgpack.Decoder(_Note).decode


def code_of(
    steps: Collection[RecordedStep],
    failures: Collection[FailedStep],
    waits: Collection[PendingWait],
) -> TaskCode | None:
    """Return the code versions and applied patches in the records' notes, or None without any.

    A note is a worker's metadata on a record. An empty or unreadable one has version 0 (unknown).
    A patch is a named code change, which is applied if `run.patched(name)` returned True.
    """
    encoded_notes = {record.note for records in (steps, failures, waits) for record in records}
    notes = dict.fromkeys(encoded_notes, _Note())
    plain, encrypted = PREFIX + EncodedForm.PLAIN, PREFIX + EncodedForm.ENCRYPTED
    for note in encoded_notes - {b""}:
        try:
            notes[note] = _decode(note.removeprefix(plain))
        except msgspec.DecodeError, ValueError, RecursionError:
            continue
    versions = sorted({note.version for note in notes.values()} - {0})
    # A patch's marker step means True, but the answers recorded in notes take precedence.
    markers = [step.name for step in steps if step.name.startswith(PATCH_PREFIX)]
    is_applied_by_patch = {name.removeprefix(PATCH_PREFIX): True for name in markers}
    for note in [step.note for step in steps] + [wait.note for wait in waits]:
        is_applied_by_patch.update(notes[note].patches)
    patches = sorted(name for name, is_applied in is_applied_by_patch.items() if is_applied)
    is_encrypted = any([note.startswith(encrypted) for note in encoded_notes])
    is_known = versions or patches or is_encrypted
    return TaskCode(versions, patches, is_encrypted) if is_known else None
