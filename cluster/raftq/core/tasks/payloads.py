"""The interface of the payload store. The state machine keeps only lengths and checksums.

Applying an entry never reads a payload. Only the node that responds to the client does, through
`Machine.answer`.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from raftq.protocol.options import NewTask


class Payloads(Protocol):
    """The payloads of all unfinished and dead tasks.

    Payloads are keyed by sequence number. The task id locates a payload within the log entry that
    enqueued it. No method may raise while an entry is being applied: the exception would be treated
    as a bug in the command, and this replica would diverge from the others.
    """

    def keep(self, index: int, first_sequence: int, tasks: Sequence[NewTask]) -> None:
        """Store the payloads of the consecutive tasks that the log entry at `index` creates.

        Each call continues the sequence numbers of the previous call without a gap.
        """
        ...

    def replace(self, sequence: int, payload: bytes) -> None:
        """Replace the payload of a live task."""
        ...

    def drop(self, sequences: Iterable[int]) -> None:
        """Delete payloads that are no longer needed.

        The call is deferred until the next entry, so that responses can still read the payloads.
        """
        ...

    def payload(self, sequence: int, task_id: bytes, payload_crc: int) -> bytes:
        """Return a stored payload. This is never called for an empty payload.

        The CRC32C distinguishes it from the payload of a rejected command with the same task id in
        the same entry.

        Raises:
            CorruptRecord: The payload is corrupt, so this node must stop.
        """
        ...

    def restore(self, rows: Sequence[tuple[int, bytes]]) -> None:
        """Load the (sequence, payload) rows of a dump, ascending, before any other call."""
        ...

    def descriptors(self) -> list[int]:
        """Return the open files that a forked child must inherit to read payloads."""
        ...


class PayloadsInMemory:
    """Payloads in a dict, for tests and for the in-process broker."""

    def __init__(self) -> None:
        self._kept: dict[int, bytes] = {}

    def __len__(self) -> int:
        return len(self._kept)

    def keep(self, index: int, first_sequence: int, tasks: Sequence[NewTask]) -> None:
        for sequence, task in enumerate(tasks, first_sequence):
            self._kept[sequence] = task.payload

    def replace(self, sequence: int, payload: bytes) -> None:
        self._kept[sequence] = payload

    def drop(self, sequences: Iterable[int]) -> None:
        for sequence in sequences:
            self._kept.pop(sequence, None)

    def payload(self, sequence: int, task_id: bytes, payload_crc: int) -> bytes:
        return self._kept[sequence]

    def restore(self, rows: Sequence[tuple[int, bytes]]) -> None:
        self._kept.update(rows)

    def descriptors(self) -> list[int]:
        return []
