"""What conditional writes and counters must know of results that have left memory early.

They see a result for `RESULT_VALUE_MS_IN_MEMORY`, and the state machine never reads the history.
A result that is released sooner therefore leaves a row for the rest of that time.
"""

from collections.abc import Callable
from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple

from raftq.protocol import limits

_BUCKETS: Final = 1_024
_DIGEST_BYTES: Final = 16
_ROW: Final = Struct("<16sQIq")
"""The digest of the key, and the fields of `ReleasedResult`."""
_NO_NUMBER: Final = -(2**63)


class ReleasedResult(NamedTuple):
    written_at_ms: int
    ttl_ms: int
    number: int | None
    """The value, if it is a whole number."""

    @property
    def visible_ms(self) -> int:
        longest_ms = limits.RESULT_VALUE_MS_IN_MEMORY
        return min(self.ttl_ms or longest_ms, longest_ms)


class ReleasedResults:
    """Packed rows in buckets, by the digests of their keys."""

    def __init__(self) -> None:
        self.buckets: dict[int, bytes] = {}
        """The bucket that `remove_expired` visits next comes first."""
        self.size_bytes = 0

    def add(self, key: str, result: ReleasedResult) -> None:
        bucket, digest = _locate(key)
        number = _NO_NUMBER if result.number is None else result.number
        row = _ROW.pack(digest, result.written_at_ms, result.visible_ms, number)
        self.put_bucket(bucket, self.buckets.get(bucket, b"") + row)

    def get(self, key: str, now_ms: int) -> ReleasedResult | None:
        if (position := self._find(key)) is None:
            return None
        bucket, offset = position
        _, written_at_ms, ttl_ms, number = _ROW.unpack_from(self.buckets[bucket], offset)
        if written_at_ms + ttl_ms <= now_ms:
            return None
        return ReleasedResult(written_at_ms, ttl_ms, None if number == _NO_NUMBER else number)

    def remove(self, key: str) -> None:
        if (position := self._find(key)) is not None:
            bucket, offset = position
            rows = self.buckets[bucket]
            self.put_bucket(bucket, rows[:offset] + rows[offset + _ROW.size :])

    def _find(self, key: str) -> tuple[int, int] | None:
        if not self.buckets:
            return None
        bucket, digest = _locate(key)
        offset = self.buckets.get(bucket, b"").find(digest)
        return None if offset < 0 or offset % _ROW.size else (bucket, offset)

    def remove_expired(self, now_ms: int) -> None:
        """Remove the expired rows of one bucket, and move it to the end."""
        bucket, rows = next(iter(self.buckets.items()))
        self.put_bucket(bucket, b"")
        unexpired = [_ROW.pack(*row) for row in _ROW.iter_unpack(rows) if row[1] + row[2] > now_ms]
        self.put_bucket(bucket, b"".join(unexpired))

    def move_times(self, bucket: int, now_ms: int, moved: Callable[[int], int]) -> None:
        """Apply a step of the clock to one bucket, without reviving an expired row."""
        rows = [
            _ROW.pack(digest, moved(written_at_ms), ttl_ms, number)
            for digest, written_at_ms, ttl_ms, number in _ROW.iter_unpack(self.buckets[bucket])
            if written_at_ms + ttl_ms > now_ms
        ]
        self.put_bucket(bucket, b"".join(rows))

    def put_bucket(self, bucket: int, rows: bytes) -> None:
        if len(rows) % _ROW.size:
            raise ValueError(f"{len(rows)} bytes are not a whole number of released results")
        self.size_bytes += len(rows) - len(self.buckets.get(bucket, b""))
        if rows:
            self.buckets[bucket] = rows
        else:
            self.buckets.pop(bucket, None)


def _locate(key: str) -> tuple[int, bytes]:
    digest = blake2b(key.encode(), digest_size=_DIGEST_BYTES).digest()
    return int.from_bytes(digest) % _BUCKETS, digest
