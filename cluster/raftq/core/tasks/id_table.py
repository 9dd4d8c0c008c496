"""A hash table from task ids to sequence numbers that needs no Python object per task.

The table stores 24 bits of each id's hash instead of the id. A bucket consists of two parallel
arrays: a `bytearray` of one-byte tags, which C code searches quickly, and 64-bit records that hold
the sequence number and the other 16 bits of the hash. A match is confirmed by comparing the id with
that of the stored task. The table grows and shrinks by one bucket at a time (linear hashing), so no
call rehashes all tasks.

The hash function is Python's own, which has a random key in each process. Clients therefore cannot
choose colliding ids, and no reply depends on the layout of the table.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress
from operator import not_
from struct import Struct
from typing import Final

_HASH_MASK: Final = 2**24 - 1
"""The hash bits in use: the tag, followed by the bits that are stored in the record."""
_REST_BITS: Final = 16
_REST_MASK: Final = 2**_REST_BITS - 1
SEQUENCE_MAX: Final = 2 ** (63 - _REST_BITS) - 1
"""The highest sequence number, which takes 44 years to reach at 100,000 tasks per second. A record
can hold as many numbers again above it, and those identify tombstones."""
SEQUENCE_BITS: Final = SEQUENCE_MAX.bit_length()
RECORDS_PER_BUCKET: Final = 64
"""The average load at which a bucket is added. A higher load costs time, a lower one memory."""
_SHRINK: Final = 4
"""A bucket is removed when the load falls below the maximum divided by this factor."""
_STAGED: Final = Struct("<qQ")
"""A whole hash and a sequence number."""
_STAGED_FIELDS: Final = Struct("<HB5xQ")
"""The same bytes, read as the hash bits for the record, the tag and the sequence number."""


class StagedIds:
    """The hashes and sequence numbers of many ids, partitioned by the lowest byte of the hash.

    Adding an id to a large table takes most of its time in cache misses. The ids of one partition
    fall into few buckets, so filling a table partition by partition is faster.
    """

    def __init__(self) -> None:
        self.partitions = [bytearray() for _ in range(256)]
        self.count = 0

    def add(self, sequences: Sequence[int], task_ids: Sequence[bytes]) -> None:
        partitions = self.partitions
        for staged in map(_STAGED.pack, map(hash, task_ids), sequences, strict=False):
            partitions[staged[0]] += staged
        self.count += len(sequences)


class IdTable:
    """Sequence numbers by task id.

    Args:
        is_id_of: Returns whether the task with a sequence number has an id, which resolves hash
            collisions. It returns False for a task that is still being added.
        records_per_bucket: The maximum average load.
    """

    def __init__(self, is_id_of: Callable[[int, bytes], bool], records_per_bucket: int) -> None:
        self._is_id_of = is_id_of
        self._records_per_bucket = records_per_bucket
        self._tags = [bytearray()]
        self._records = [array("Q")]
        self._mask = 0
        """Selects a bucket as if the number of buckets were rounded up to a power of two."""
        self._count = 0
        self._expired = 0
        """The number of expired records that have not been purged yet."""
        self._first_kept = SEQUENCE_MAX + 1
        """Tombstone numbers below this one have expired."""
        self._purge_cursor = 0
        self._purge_debt = 0
        """Grows as records expire. One bucket is purged for every `records_per_bucket` of it."""

    def __len__(self) -> int:
        return self._count - self._expired

    @property
    def buckets(self) -> int:
        return len(self._tags)

    def fill(self, staged: StagedIds, id_of: Callable[[int], bytes]) -> Iterator[int]:
        """Fill an empty table in steps, and yield an equal share of the ids' count after each.

        The true counts depend on the hash key, so pauses based on them could not be reproduced.

        Raises:
            ValueError: Two tasks have the same id.
        """
        assert not self._count, "staged ids are not compared with those in the table"
        buckets = staged.count // self._records_per_bucket + 1
        all_tags = self._tags = [bytearray() for _ in range(buckets)]
        all_records = self._records = [array("Q") for _ in range(buckets)]
        mask = self._mask = (1 << (buckets - 1).bit_length()) - 1
        unreported = staged.count
        while staged.partitions:
            share = unreported // len(staged.partitions)
            partition = staged.partitions.pop()
            words = memoryview(partition).cast("Q")
            count = len(words) // 2
            if len(set(words[::2])) < count:  # Different ids may have the same hash.
                task_ids = {id_of(sequence) for _, sequence in _STAGED.iter_unpack(partition)}
                if len(task_ids) < count:
                    raise ValueError("the snapshot contains a task id twice")
            for rest, tag, sequence in _STAGED_FIELDS.iter_unpack(partition):
                bucket: int = (tag << _REST_BITS | rest) & mask
                if bucket >= buckets:
                    bucket &= mask >> 1
                all_tags[bucket].append(tag)
                all_records[bucket].append(sequence << _REST_BITS | rest)
            self._count += count
            unreported -= share
            yield share

    def find(self, task_id: bytes) -> int:
        number = hash(task_id) & _HASH_MASK
        bucket = number & self._mask
        if bucket >= len(self._tags):  # This bucket has not been split off yet.
            bucket &= self._mask >> 1
        tags, tag = self._tags[bucket], number >> _REST_BITS
        if tag not in tags:  # Usually true, and twice as fast as `find`.
            return 0
        at = tags.find(tag)
        while at >= 0:
            record = self._records[bucket][at]
            if not (record ^ number) & _REST_MASK:
                sequence = record >> _REST_BITS
                if self._is_id_of(sequence, task_id):
                    return sequence
            at = tags.find(tag, at + 1)
        return 0

    def add(self, first_sequence: int, task_ids: Sequence[bytes]) -> bool:
        """Add distinct ids with consecutive numbers. If any is known, add none and return False."""
        all_tags, all_records = self._tags, self._records
        buckets, mask, half = len(all_tags), self._mask, self._mask >> 1
        sequence = first_sequence
        for task_id in task_ids:
            number = hash(task_id) & _HASH_MASK
            bucket = number & mask
            if bucket >= buckets:
                bucket &= half
            tags, tag = all_tags[bucket], number >> _REST_BITS
            if tag in tags and self.find(task_id):
                self._undo(task_ids, first_sequence, sequence)
                return False
            tags.append(tag)
            all_records[bucket].append(sequence << _REST_BITS | number & _REST_MASK)
            sequence += 1
        self._count += len(task_ids)
        while self._count > len(all_tags) * self._records_per_bucket:
            self._split()
        return True

    def _undo(self, task_ids: Sequence[bytes], first_sequence: int, end: int) -> None:
        self._count += end - first_sequence
        sequences = range(first_sequence, end)
        self.remove(list(zip(task_ids, sequences, strict=False)))

    def remove(self, tasks: Sequence[tuple[bytes, int]]) -> None:
        all_tags, all_records = self._tags, self._records
        buckets, mask, half = len(all_tags), self._mask, self._mask >> 1
        for task_id, sequence in tasks:
            number = hash(task_id) & _HASH_MASK
            bucket = number & mask
            if bucket >= buckets:
                bucket &= half
            tags, records = all_tags[bucket], all_records[bucket]
            tag, record = number >> _REST_BITS, sequence << _REST_BITS | number & _REST_MASK
            at = tags.find(tag)
            while at >= 0 and records[at] != record:
                at = tags.find(tag, at + 1)
            assert at >= 0, f"task {task_id.hex()} is not in the id table"
            del tags[at], records[at]
        self._count -= len(tasks)
        while self._count * _SHRINK < (len(all_tags) - 1) * self._records_per_bucket:
            self._merge()

    def renumber(self, tasks: Sequence[tuple[bytes, int]], first_number: int) -> None:
        """Give consecutive new numbers to tasks in the table, which are given as (id, sequence)."""
        all_tags, all_records = self._tags, self._records
        buckets, mask, half = len(all_tags), self._mask, self._mask >> 1
        for new, (task_id, sequence) in enumerate(tasks, first_number):
            number = hash(task_id) & _HASH_MASK
            bucket = number & mask
            if bucket >= buckets:
                bucket &= half
            tags, records = all_tags[bucket], all_records[bucket]
            tag, rest = number >> _REST_BITS, number & _REST_MASK
            record = sequence << _REST_BITS | rest
            at = tags.find(tag)
            while records[at] != record:
                at = tags.find(tag, at + 1)
                assert at >= 0, f"task {task_id.hex()} is not in the id table"
            records[at] = new << _REST_BITS | rest

    def expire(self, first_kept: int, count: int) -> None:
        """Expire the `count` oldest tombstone numbers, which are those below `first_kept`.

        Their records are purged lazily, one bucket after another, which takes a fraction of the
        time of looking up each one. Until then `is_id_of` returns False for them.
        """
        self._first_kept = first_kept
        self._expired += count
        self._purge_debt += count * _SHRINK  # Purge fast enough for a large table to shrink again.
        while self._purge_debt >= self._records_per_bucket:
            self._purge_debt -= self._records_per_bucket
            self._purge_cursor = (self._purge_cursor + 1) % len(self._tags)
            self._purge_expired(self._purge_cursor)
        while self._count * _SHRINK < (len(self._tags) - 1) * self._records_per_bucket:
            self._merge()

    def _purge_expired(self, bucket: int) -> None:
        tags, records = self._tags[bucket], self._records[bucket]
        begin, end = SEQUENCE_MAX + 1 << _REST_BITS, self._first_kept << _REST_BITS
        kept = [at for at, record in enumerate(records) if not begin <= record < end]
        purged = len(records) - len(kept)
        if purged:
            self._tags[bucket] = bytearray([tags[at] for at in kept])
            self._records[bucket] = array("Q", [records[at] for at in kept])
            self._count -= purged
            self._expired -= purged

    def _split(self) -> None:
        new = len(self._tags)
        self._mask = (1 << new.bit_length()) - 1
        bit = self._mask + 1 >> 1
        old = new ^ bit
        tags, records = self._tags[old], self._records[old]
        numbers: Iterable[int] = records
        if bit > _REST_MASK:
            numbers = [tag << _REST_BITS for tag in tags]
        moves = [number & bit for number in numbers]
        stays = list(map(not_, moves))
        self._tags[old] = bytearray(compress(tags, stays))
        self._records[old] = array("Q", compress(records, stays))
        self._tags.append(bytearray(compress(tags, moves)))
        self._records.append(array("Q", compress(records, moves)))

    def _merge(self) -> None:
        """Merge the newest bucket into the one that it was split off from."""
        tags, records = self._tags.pop(), self._records.pop()
        last = len(self._tags)
        old = last ^ (self._mask + 1 >> 1)
        self._tags[old] += tags
        self._records[old] += records
        self._mask = (1 << (last - 1).bit_length()) - 1
