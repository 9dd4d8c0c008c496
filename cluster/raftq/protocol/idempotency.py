"""Idempotency keys, which distinguish a retry from a new request with the same content.

The retry of an enqueue, lease, ack, fail or requeue is recognized by its ids and tokens. Every
other command carries a key that is the same for all of its attempts, and the state machine stores
the first response under that key. The wire protocol calls the key a `mark`.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct, structs

IDEMPOTENCY_KEY_BYTES: Final = 16
IdempotencyKeyId: TypeAlias = Annotated[
    bytes, Meta(min_length=IDEMPOTENCY_KEY_BYTES, max_length=IDEMPOTENCY_KEY_BYTES)
]
AgeMs: TypeAlias = Annotated[int, Meta(ge=0, le=2**53)]


class IdempotencyKey(Struct, array_like=True, frozen=True, gc=False):
    """The idempotency key that accompanies a call, from a client and between nodes."""

    id: IdempotencyKeyId
    age_ms: AgeMs = 0
    """The time since the first attempt. It is an age instead of a timestamp because clocks differ.
    """
    is_caller_key: bool = False
    """Whether the caller chose the key and may retry with it without reporting an age."""


class ReleasedKey(IdempotencyKey, frozen=True):
    """Tells the leader that a call comes from a released client, for `Entry.released_places`.

    The key is all that accompanies a call on every route to the log. If the call has none, `id` is
    empty. Use `plain_key` before sending or looking up a key.
    """


_RELEASED_WITHOUT_KEY: Final = ReleasedKey(b"")


def released_key(key: IdempotencyKey | None) -> ReleasedKey:
    return _RELEASED_WITHOUT_KEY if key is None else ReleasedKey(*structs.astuple(key))


def plain_key(key: IdempotencyKey | None) -> IdempotencyKey | None:
    """Return a call's key, or None if it only marks a released client."""
    return key if key is not None and key.id else None


def key_from_caller(*parts: bytes) -> IdempotencyKey:
    """Hash a caller's key together with its request, so that another request gets another key."""
    digest = blake2b(digest_size=IDEMPOTENCY_KEY_BYTES)
    for part in parts:
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return IdempotencyKey(digest.digest(), is_caller_key=True)


def new_idempotency_key(random_bits: Callable[[int], int]) -> IdempotencyKey:
    return IdempotencyKey(
        random_bits(8 * IDEMPOTENCY_KEY_BYTES).to_bytes(IDEMPOTENCY_KEY_BYTES, "big")
    )


class IdempotencyKeySource:
    """Provides the idempotency key for each attempt of one call, with its current age.

    `began_at` is the time of the first attempt on the monotonic `clock`; it defaults to now.
    """

    __slots__ = ("_began_at", "_clock", "_idempotency_key")

    def __init__(
        self,
        idempotency_key: IdempotencyKey | None,
        clock: Callable[[], float],
        began_at: float | None = None,
    ) -> None:
        self._idempotency_key = idempotency_key
        self._clock = clock
        self._began_at = clock() if began_at is None else began_at

    def idempotency_key(self, may_have_happened: bool) -> IdempotencyKey | None:
        """Return the key. Its age only counts once an earlier attempt may have been executed."""
        idempotency_key = self._idempotency_key
        if idempotency_key is None or not may_have_happened:
            return idempotency_key
        passed_ms = int((self._clock() - self._began_at) * 1_000)
        return structs.replace(idempotency_key, age_ms=idempotency_key.age_ms + passed_ms + 1)
