"""Mutations of payload lookup and payload checksums."""

from typing import Final, cast

from raftq.consensus.state_machine.payload_store import EntryPayloads, PayloadStore
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.core.machine import Machine
from raftq.protocol.replies import LeasedTask
from raftq.selftest.patching import Patch
from raftq.selftest.simulation.mutations.mutation import Inside, Mutation, around, replaces
from raftq.storage import entry_reader as entry_module
from raftq.storage.record import HEAD_BYTES, Record, read_head, read_record


def _checksums() -> list[Patch]:
    def unverified(data: bytes, offset: int, seed: int) -> Record | None:
        """Return the record without verifying its body's checksum."""
        record = read_record(data, offset, seed)
        if record is not None or len(data) < HEAD_BYTES:
            return record
        head = read_head(data, seed)
        if head is None:
            return None
        number = int.from_bytes(data[8:16], "little")
        body = data[HEAD_BYTES : head.length]
        return Record(head.tag, number, head.term, 0, body, head.checksum, 0, head.length)

    def payload(self: Inside, sequence: int, task_id: bytes, _crc: int) -> bytes:
        found: bytes | None = self._recent.get(sequence)
        if found is None and sequence <= self._snapshot_through:
            found = self._in_snapshot(sequence)
        elif found is None:
            found = self._entries.find(sequence, task_id, None)
        return found or b""  # The damage may be in the id that is looked up.

    def find(self: Inside, sequence: int, task_id: bytes, _crc: object) -> bytes | None:
        index = next(
            index
            for first, index in zip(
                reversed(self._first_sequences), reversed(self._indexes), strict=True
            )
            if first <= sequence
        )
        return cast("bytes | None", dict(self._payloads_in(index)).get(task_id))

    def with_payload(self: Inside, granted: Inside) -> LeasedTask:
        found = b""
        if granted.payload_bytes:
            found = self.payloads.payload(granted.sequence, granted.task_id, granted.payload_crc)
        return LeasedTask(
            granted.task_id, granted.queue, granted.token, granted.attempt, found, granted.lease_ms
        )

    return [
        (entry_module, "read_record", unverified),
        (PayloadStore, "payload", payload),
        (EntryPayloads, "find", find),
        (Machine, "_with_payload", with_payload),
    ]


@replaces(PayloadStore, "change_to")
def _change_over(self: Inside, snapshot: Inside, last_sequence: int) -> None:
    """Keep using the previous snapshot."""
    snapshot.close()


@around(Snapshotter, "_take_over")
def _too_early(take_over: Inside, self: Inside, meta: Inside) -> object:
    """Assume that the snapshot contains every task that exists now."""
    self._last_sequence = self._state.machine.last_sequence
    return take_over(self, meta)


MUTATIONS: Final[dict[str, Mutation]] = {
    "payload-checksums": Mutation(
        "a payload is delivered as the disk returns it", _checksums, ("rot-in-use",)
    ),
    "payload-change-over": Mutation(
        "the log is cut while payloads are still read from it", _change_over, ("backlog", "lagging")
    ),
    "payload-boundary": Mutation(
        "tasks that were enqueued while a snapshot was written are looked up in it",
        _too_early,
        ("backlog", "lagging"),
    ),
}
