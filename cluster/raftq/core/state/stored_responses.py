"""Bounded records of granted leases and sent responses, which make retries idempotent."""

from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from google_crc32c import value as crc32c

from raftq.core.tasks.task import SettledBy
from raftq.protocol import limits
from raftq.protocol.idempotency import IDEMPOTENCY_KEY_BYTES

Requests = OrderedDict[str, tuple[int, ...]]


class LeaseRequests:
    """The tokens granted to recent lease requests, by worker and request id.

    Workers are ordered by their last grant, so checking for idle ones takes constant time.
    """

    def __init__(self) -> None:
        self._workers: OrderedDict[str, tuple[int, Requests]] = OrderedDict()
        self.requests_kept = 0
        self.tokens_kept = 0

    def recall(self, worker: str, request_id: str) -> tuple[int, ...]:
        known = self._workers.get(worker)
        return () if known is None else known[1].get(request_id, ())

    def remember(
        self, worker: str, request_id: str, tokens: tuple[int, ...], lease_now_ms: int
    ) -> None:
        """Record the grants of a new request.

        The per-worker limit evicts the worker's oldest request, and the global limits evict the
        workers that have been idle longest. A program that uses a new worker name for every request
        therefore cannot exhaust the cluster's memory.
        """
        known = self._workers.get(worker)
        requests = Requests() if known is None else known[1]
        requests[request_id] = tokens
        self.requests_kept += 1
        self.tokens_kept += len(tokens)
        if len(requests) > limits.LEASE_REQUESTS_KEPT_PER_WORKER:
            self._uncount(requests.popitem(last=False)[1])
        self._workers[worker] = (lease_now_ms, requests)
        self._workers.move_to_end(worker)
        while (
            self.requests_kept > limits.LEASE_REQUESTS_KEPT_MAX
            or self.tokens_kept > limits.LEASE_TOKENS_KEPT_MAX
        ):
            self._evict_oldest()

    def evict_idle(self, lease_now_ms: int) -> None:
        while self._workers:
            used_at_ms, _ = next(iter(self._workers.values()))
            if used_at_ms + limits.WORKER_FORGOTTEN_AFTER_MS > lease_now_ms:
                return
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        _, (_, requests) = self._workers.popitem(last=False)
        for tokens in requests.values():
            self._uncount(tokens)

    def _uncount(self, tokens: tuple[int, ...]) -> None:
        self.requests_kept -= 1
        self.tokens_kept -= len(tokens)

    def __iter__(self) -> Iterator[tuple[str, int, Requests]]:
        """Yield (worker, time of last grant, requests), least recently used first."""
        for worker, (used_at_ms, requests) in self._workers.items():
            yield worker, used_at_ms, requests

    def restore(self, worker: str, used_at_ms: int, requests: Requests) -> None:
        self._workers[worker] = (used_at_ms, requests)
        self.requests_kept += len(requests)
        self.tokens_kept += sum(len(tokens) for tokens in requests.values())


UsedKeysRow: TypeAlias = tuple[int, bytes]
"""The start of a generation in lease time, and the concatenated keys of one of its buckets."""

_GENERATION_MS: Final = 30 * limits.SECOND_MS
"""Keys expire a generation at a time: up to this long before their responses, and still after the
ten minutes for which a key is guaranteed."""
_BUCKETS: Final = 1_024


class UsedKeys:
    """The idempotency keys that callers chose and used recently. They expire by lease time.

    A retry from a raftq client carries its age, so the state machine knows whether the first
    response may have been evicted. A retry over HTTP looks exactly like a first request. Its key is
    therefore recorded here, where other traffic cannot evict it, at 16 bytes per key.
    """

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


ResponseRow: TypeAlias = tuple[bytes, int, bytes]
"""The key, the lease time of the response, and the encoded response."""
NEVER_MS: Final = -(2**60)
"""A time before every request, whatever age the request claims."""
_ROW_BYTES: Final = 200
"""The approximate memory overhead of one stored response."""


def key_of_release(by: SettledBy, token: int) -> bytes:
    """Return the response key for settling a lease. It is shorter than any idempotency key."""
    return bytes((by,)) + token.to_bytes(8, "big")


def token_of(key: bytes) -> int:
    """Return the token in a key from `key_of_release`, or 0 for an idempotency key."""
    return int.from_bytes(key[1:], "big") if len(key) < IDEMPOTENCY_KEY_BYTES else 0


class StoredResponses:
    """The original responses to requests, oldest first, keyed by idempotency key or settled lease.

    A response is kept for longer than a client may retry. If the store is full, the oldest
    responses are evicted early, and `lost_until_ms` records up to when. A retry of such a request
    gets "outcome unknown"; it is never mistaken for a new request.
    """

    def __init__(self) -> None:
        self._answers: dict[bytes, tuple[int, bytes]] = {}
        self._keys: deque[bytes] = deque()
        """Oldest first. An OrderedDict would take 50 bytes more for each response."""
        self._newest = (NEVER_MS, b"")
        """The latest value of `_answers`, which the settlements of one batch share."""
        self.bytes_kept = 0
        self.lost_until_ms = NEVER_MS
        """Responses from this lease time or earlier may have been evicted."""
        self.lost_token = 0
        """The highest token whose settlement response was evicted early, or 0."""
        self.used_keys = UsedKeys()

    def __len__(self) -> int:
        return len(self._answers)

    def recall(self, key: bytes) -> bytes | None:
        known = self._answers.get(key)
        return None if known is None else known[1]

    def remember(self, key: bytes, answer: bytes, lease_now_ms: int) -> None:
        self._store(key, lease_now_ms, answer)
        while (
            len(self._answers) > limits.ANSWERS_KEPT_MAX
            or self.bytes_kept > limits.ANSWER_BYTES_KEPT_MAX
        ):
            self.lost_token = max(self.lost_token, token_of(self._evict_oldest()))

    def _store(self, key: bytes, sent_at_ms: int, answer: bytes) -> None:
        if self._newest != (sent_at_ms, answer):
            self._newest = (sent_at_ms, answer)
        if key not in self._answers:
            self._keys.append(key)
        self._answers[key] = self._newest
        self.bytes_kept += len(answer) + _ROW_BYTES

    def evict_old(self, lease_now_ms: int) -> None:
        self.used_keys.expire(lease_now_ms)
        while self._answers:
            sent_at_ms, _ = self._answers[self._keys[0]]
            if sent_at_ms + limits.ANSWER_MEMORY_MS > lease_now_ms:
                return
            self._evict_oldest()

    def evict_all(self, lease_now_ms: int) -> None:
        """Treat all responses up to now as lost, including those that were never stored."""
        self._answers.clear()
        self._keys.clear()
        self.bytes_kept = 0
        self.lost_until_ms = lease_now_ms

    def _evict_oldest(self) -> bytes:
        key = self._keys.popleft()
        sent_at_ms, answer = self._answers.pop(key)
        self.bytes_kept -= len(answer) + _ROW_BYTES
        self.lost_until_ms = sent_at_ms
        return key

    def rows(self) -> Iterator[ResponseRow]:
        for key, (sent_at_ms, answer) in self._answers.items():
            yield key, sent_at_ms, answer

    def restore(self, rows: Iterable[ResponseRow]) -> None:
        for key, sent_at_ms, answer in rows:
            self._store(key, sent_at_ms, answer)
