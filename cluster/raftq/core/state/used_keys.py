"""The idempotency keys that callers chose and used recently.

A retry from a raftq client carries its age, so the state machine knows whether the first response
may have been evicted. A retry over HTTP looks exactly like a first request. Its key is therefore
recorded here, where other traffic cannot evict it, at 16 bytes per key.
"""

from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from google_crc32c import value as crc32c

from raftq.protocol import limits
from raftq.protocol.idempotency import IDEMPOTENCY_KEY_BYTES

UsedKeysRow: TypeAlias = tuple[int, bytes]
"""The start of a generation in lease time, and the concatenated keys of one of its buckets."""

_GENERATION_MS: Final = 30 * limits.SECOND_MS
"""Keys expire a generation at a time: up to this long before their responses, and still after the
ten minutes for which a key is guaranteed."""
_BUCKETS: Final = 1_024


class UsedKeys:
    """A set of keys that expire by lease time."""

    def __init__(self) -> None:
        self._generations: dict[int, dict[int, bytearray]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: bytes) -> bool:
        bucket = _bucket_of(key)
        # A match that straddles two keys is as unlikely as a collision of 128-bit hashes.
        return any(key in each.get(bucket, b"") for each in self._generations.values())

    def add(self, key: bytes, lease_now_ms: int) -> None:
        self.restore([(lease_now_ms - lease_now_ms % _GENERATION_MS, key)])

    def expire(self, lease_now_ms: int) -> None:
        while self._generations:
            start_ms = next(iter(self._generations))
            if start_ms + limits.ANSWER_MEMORY_MS > lease_now_ms:
                return
            self._count -= (
                sum(map(len, self._generations.pop(start_ms).values())) // IDEMPOTENCY_KEY_BYTES
            )

    def rows(self) -> Iterator[UsedKeysRow]:
        """Yield all keys for a snapshot, oldest generation first."""
        for start_ms, buckets in self._generations.items():
            for keys in buckets.values():
                yield start_ms, bytes(keys)

    def restore(self, rows: Iterable[UsedKeysRow]) -> None:
        for start_ms, keys in rows:
            buckets = self._generations.setdefault(start_ms, {})
            buckets.setdefault(_bucket_of(keys[:IDEMPOTENCY_KEY_BYTES]), bytearray()).extend(keys)
            self._count += len(keys) // IDEMPOTENCY_KEY_BYTES


def _bucket_of(key: bytes) -> int:
    return crc32c(key) % _BUCKETS
