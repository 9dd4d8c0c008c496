"""Applies the codecs of one App to single values."""

import copy
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, Self

from raftq.app.codecs import threads
from raftq.app.codecs.encryption import OVERHEAD_BYTES, Encrypt, Key, key_id_of
from raftq.app.codecs.offloading import (
    VALUE_BYTES_MAX,
    MemoryStore,
    Offload,
    OffloadStore,
    Reference,
)
from raftq.app.errors import UndecodableValue
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.wire.encoded import PREFIX, EncodedForm, is_offloaded

_ENCRYPTED: Final = PREFIX + EncodedForm.ENCRYPTED
_PLAIN: Final = PREFIX + EncodedForm.PLAIN
_ON_LOOP_BYTES_MAX: Final = 256 * limits.KIB
"""Encrypting this much takes about a millisecond."""
ENVELOPE_BYTES: Final = 4 * limits.KIB
"""The space that an encoded call reserves for its readable name, module and schedule."""


class Codecs:
    """The codecs of an App, which may be none. A value is encrypted first, and then offloaded.

    The attributes that end in `_bytes_max` are the limits of values before they are encoded.
    """

    def __init__(self, codecs: Iterable[Encrypt | Offload] = ()) -> None:
        self.encrypt, offload = _by_kind(codecs)
        self.keys: Final[Sequence[Key]] = () if self.encrypt is None else self.encrypt._keys
        self.store: OffloadStore | None = None if offload is None else offload._store
        self.is_active: Final = bool(self.encrypt or offload)
        self._above_bytes: Final = 0 if offload is None else offload.above_bytes
        escape_bytes = len(_PLAIN) if self.is_active else 0
        self._overhead_bytes: Final = OVERHEAD_BYTES if self.keys else escape_bytes
        envelope_bytes = ENVELOPE_BYTES if self.is_active else 0
        self.payload_bytes_max: Final = self._bytes_max(limits.PAYLOAD_BYTES_MAX - envelope_bytes)
        self.result_bytes_max: Final = self._bytes_max(limits.RESULT_BYTES_MAX)
        self.step_bytes_max: Final = self._bytes_max(limits.STEP_BYTES_MAX)
        self.signal_bytes_max: Final = self._bytes_max(limits.SIGNAL_BYTES_MAX)
        self.progress_bytes_max: Final = limits.PROGRESS_BYTES_MAX - self._overhead_bytes

    def _bytes_max(self, cluster_bytes_max: int) -> int:
        return cluster_bytes_max - self._overhead_bytes if self.store is None else VALUE_BYTES_MAX

    def in_memory(self) -> Self:
        """Return these codecs with a store for testing mode."""
        codecs = copy.copy(self)
        codecs.store = self.store and MemoryStore()
        return codecs

    # ------------------------------------------------------------ encoding

    def encode_inline(self, plain: bytes) -> bytes:
        """Encode a value without offloading it. No bytes stand for None, and stay as they are."""
        if self.keys and plain:
            return self.keys[0].encrypt(plain)
        return escaped(plain) if self.is_active else plain

    def offloads(self, plain: bytes, inline_bytes_max: int) -> bool:
        """Return whether a value is offloaded, if the cluster has the given space for it."""
        bytes_max = min(self._above_bytes, inline_bytes_max - self._overhead_bytes)
        return self.store is not None and len(plain) > max(bytes_max, 0)

    def encode(self, plain: bytes, task_id: bytes, inline_bytes_max: int) -> bytes:
        """Encode a value of a task. This may block, and raise StoreUnavailable."""
        if self.store is None or not self.offloads(plain, inline_bytes_max):
            return self.encode_inline(plain)
        content = self.keys[0].encrypt(plain) if self.keys else plain
        reference = Reference.to(task_id, content)
        self.store.put(reference.path, content)
        return reference.stored(
            EncodedForm.ENCRYPTED_AND_OFFLOADED if self.keys else EncodedForm.OFFLOADED
        )

    async def encode_all(
        self, values: Sequence[tuple[bytes, bytes]], inline_bytes_max: int, *, may_block: bool
    ) -> list[bytes]:
        """Encode pairs of a value and its task's id. Large ones are encoded on other threads."""
        slow = {
            at: partial(self.encode, plain, task_id, inline_bytes_max)
            for at, (plain, task_id) in enumerate(values)
            if len(plain) > _ON_LOOP_BYTES_MAX or self.offloads(plain, inline_bytes_max)
        }
        results = await threads.run_all([*slow.values()], may_block=may_block) if slow else ()
        done = dict(zip(slow, results, strict=True))
        return [done.get(at) or self.encode_inline(plain) for at, (plain, _) in enumerate(values)]

    # ------------------------------------------------------------ decoding

    def decode_inline(self, stored: bytes) -> bytes:
        """Decode a value that is not offloaded, or raise UndecodableValue."""
        if not stored.startswith(PREFIX):
            return stored
        if stored.startswith(_PLAIN):  # From `escaped` or `marked_as_encoded`.
            return stored[len(_PLAIN) :]
        if not stored.startswith(_ENCRYPTED):
            raise UndecodableValue("a value has an unknown encoding; upgrade raftq to read it")
        if self.encrypt is None:
            raise UndecodableValue(
                f"a value is encrypted with key {key_id_of(stored).hex()}, but this App has no "
                "keys; pass App(codecs=[Encrypt(…)])"
            )
        return self.encrypt._decrypt(stored)

    def decode(self, stored: bytes) -> bytes:
        """Decode any value. This may block, and raise UndecodableValue or StoreUnavailable."""
        if is_offloaded(stored):
            return threads.wait_for_all([partial(self._decode, stored)])[0]
        return self.decode_inline(stored)

    def _decode(self, stored: bytes) -> bytes:
        if not is_offloaded(stored):
            return self.decode_inline(stored)
        if self.store is None:
            raise UndecodableValue(
                "a value is offloaded, but this App has no store; pass App(codecs=[Offload(…)])"
            )
        content = Reference.parse(stored).load(self.store)
        is_plain = stored.startswith(PREFIX + EncodedForm.OFFLOADED)
        return content if is_plain else self.decode_inline(content)

    async def decode_all(self, values: Sequence[bytes], *, may_block: bool) -> list[bytes]:
        """Decode values. Large and offloaded ones are decoded on other threads."""
        slow = {
            at: partial(self._decode, stored)
            for at, stored in enumerate(values)
            if is_offloaded(stored) or (len(stored) > _ON_LOOP_BYTES_MAX and is_encoded(stored))
        }
        results = await threads.run_all([*slow.values()], may_block=may_block) if slow else ()
        done = dict(zip(slow, results, strict=True))
        return [done[at] if at in done else self.decode_inline(x) for at, x in enumerate(values)]

    async def adecode(self, stored: bytes) -> bytes:
        return (await self.decode_all([stored], may_block=False))[0]

    def is_current(self, stored: bytes) -> bool:
        """Return whether an inline value is encrypted with the key that this App would use."""
        is_encrypted = stored.startswith(_ENCRYPTED)
        return is_encrypted and bool(self.keys) and key_id_of(stored) == self.keys[0].id


def is_encoded(stored: bytes) -> bool:
    return stored.startswith(PREFIX)


def marked_as_encoded(plain: bytes) -> bytes:
    """Return a form of a value that is not hidden, but that older versions cannot read."""
    return _PLAIN + plain


def escaped(plain: bytes) -> bytes:
    """Return bytes that decode to `plain`. A custom serializer may begin them with the prefix."""
    return _PLAIN + plain if plain.startswith(PREFIX) else plain


def _by_kind(codecs: Iterable[object]) -> tuple[Encrypt | None, Offload | None]:
    encrypt = offload = None
    for codec in codecs:
        if isinstance(codec, Encrypt) and encrypt is None:
            encrypt = codec
        elif isinstance(codec, Offload) and offload is None:
            offload = codec
        else:
            raise InvalidRequest(
                f"codecs has an unexpected {type(codec).__name__}; expected at most one "
                "Encrypt(…) and one Offload(…) from raftq.codecs"
            )
    return encrypt, offload


NO_CODECS: Final = Codecs()
