"""Derives from a durable task's records which code has run it. No rule depends on this."""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec import Struct, field

from raftq.protocol.steps import PATCH_PREFIX, FailedStep, PendingWait, RecordedStep
from raftq.protocol.wire.encoded import PREFIX, EncodedForm


class TaskCode(Struct, array_like=True, frozen=True, gc=False):
    """The versions that have recorded a task's steps and waits, and the patches that it has taken.

    If `is_encrypted` is true, an App's codecs hide some or all of the versions.
    """

    versions: list[int]
    patches: list[str]
    is_encrypted: bool


class _NotedVersion(Struct, gc=False):
    version: int = field(default=0, name="v")


_decode: Final = msgspec.msgpack.Decoder(_NotedVersion).decode


def code_of(
    steps: Collection[RecordedStep], failures: Collection[FailedStep], waits: Iterable[PendingWait]
) -> TaskCode | None:
    notes = {record.note for records in (steps, failures, waits) for record in records}
    versions: set[int] = set()
    for note in notes:
        try:
            versions.add(_decode(note.removeprefix(PREFIX + EncodedForm.PLAIN)).version)
        except (msgspec.DecodeError, ValueError, RecursionError):
            continue  # A worker may store any bytes.
    versions.discard(0)
    withdrawn = {failure.name for failure in failures if failure.note}
    names = [step.name for step in steps if step.name not in withdrawn]
    patches = [name.removeprefix(PATCH_PREFIX) for name in names if name.startswith(PATCH_PREFIX)]
    is_encrypted = any([note.startswith(PREFIX + EncodedForm.ENCRYPTED) for note in notes])
    is_known = versions or patches or is_encrypted
    return TaskCode(sorted(versions), patches, is_encrypted) if is_known else None
