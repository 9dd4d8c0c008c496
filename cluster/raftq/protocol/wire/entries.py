"""The format of log entries."""

from collections.abc import Sequence
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.commands import Command
from raftq.protocol.errors import UnsupportedVersion
from raftq.protocol.idempotency import AgeMs, IdempotencyKeyId
from raftq.protocol.versions import ENTRY_VERSION, ENTRY_VERSIONS_READABLE, Since
from raftq.protocol.wire.codec import MALFORMED, encode, invalid


class EntryIdempotencyKey(Struct, array_like=True, frozen=True, gc=False):
    """The idempotency key of one command in a log entry."""

    place: Annotated[int, Meta(ge=0)]
    """The position of the command in the entry, from 0."""
    id: IdempotencyKeyId
    age_ms: AgeMs = 0
    is_caller_key: bool = False
    """Has an effect from entry version 6 on. Older nodes skip this field."""


EntryVersion: TypeAlias = Annotated[int, Meta(ge=0, le=2**16)]


class Entry(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One log entry: the leader's two clocks and the commands to apply, in order.

    Lease time advances by `lease_advance_ms` before the commands are applied, and `wall_at_ms` is
    the cluster's wall time. An entry without commands only advances the time.
    """

    version: EntryVersion
    lease_advance_ms: Annotated[int, Meta(ge=0, le=limits.LEASE_TIME_STEP_MAX_MS)]
    wall_at_ms: Annotated[int, Meta(ge=0, le=2**53)]
    commands: list[Command]
    idempotency_keys: list[EntryIdempotencyKey] = []
    """The idempotency keys, in the order of their commands. Entries of version 2 have none."""
    released_places: list[int] = []
    """The positions of the commands that come from released clients, from version 12 on."""


_entry_decoder: Final = msgspec.msgpack.Decoder(Entry)
_ENTRY_HEADS: Final = (b"\x94", b"\x95", b"\x96")
"""The first byte of an entry with four, five and six fields."""
_FIELDS_WITHOUT_KEYS: Final = 4
_FIXINT_END: Final = 128
"""MessagePack encodes a smaller integer as that single byte."""
_version_decoder: Final[msgspec.msgpack.Decoder[int]] = msgspec.msgpack.Decoder(EntryVersion)
_parts_decoder: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])


def decode_entry(raw: bytes | memoryview) -> Entry:
    """Decode a log entry.

    Raises:
        UnsupportedVersion: The entry has an unknown version.
        InvalidRequest: The bytes are not an entry.
    """
    try:
        entry = _entry_decoder.decode(raw)
    except MALFORMED as error:
        # A newer version may have another layout, which must not be mistaken for corruption: a
        # replica that skips an entry that the others apply diverges permanently.
        _check_entry_version(entry_version(raw))
        raise invalid(str(error)) from None
    _check_entry_version(entry.version)
    if entry.version < Since.IDEMPOTENCY and raw[:1] != _ENTRY_HEADS[0]:
        has_keys = len(_parts_decoder.decode(raw)) > _FIELDS_WITHOUT_KEYS
        if has_keys:  # Nodes of version 2 would reject this entry.
            raise invalid("an entry of this version has no marks")
    if entry.released_places and entry.version < Since.TENANT_LIMITS:
        raise invalid("an entry of this version does not list released clients")
    return entry


def entry_version(raw: bytes | memoryview) -> int:
    """Return the version of an entry without decoding the rest, or ours if it is malformed."""
    if len(raw) > 1 and raw[:1] in _ENTRY_HEADS and raw[1] < _FIXINT_END:
        return raw[1]
    try:
        parts = _parts_decoder.decode(raw)
        return _version_decoder.decode(parts[0]) if parts else ENTRY_VERSION
    except MALFORMED:
        return ENTRY_VERSION


def encode_entry(
    version: int,
    lease_advance_ms: int,
    wall_at_ms: int,
    commands: Sequence[object],
    idempotency_keys: Sequence[EntryIdempotencyKey] = (),
    released_places: Sequence[int] = (),
) -> bytes:
    """Encode a log entry. `commands` are structs, or `msgspec.Raw` of their bytes.

    A key without an id only marks a released client, and is left out.
    """
    fields = [version, lease_advance_ms, wall_at_ms, commands]
    keys = [key for key in idempotency_keys if key.id]
    if released_places and version >= Since.TENANT_LIMITS:
        fields += [keys, released_places]
    elif keys and version >= Since.IDEMPOTENCY:
        fields.append(keys)
    return encode(fields)


def _check_entry_version(version: int) -> None:
    if version not in ENTRY_VERSIONS_READABLE:
        known = ", ".join(map(str, ENTRY_VERSIONS_READABLE))
        raise UnsupportedVersion(f"entry version {version}, this node knows {known}")
