"""Task ids in every accepted form: a UUID, its string or bytes, a string id, a job or a status."""

from collections.abc import Iterable
from typing import Final, Protocol, TypeAlias
from uuid import UUID

from raftq.protocol.errors import InvalidRequest
from raftq.protocol.task_ids import parse_task_id

_ID_BYTES: Final = 16


class HasId(Protocol):
    @property
    def id(self) -> UUID | bytes: ...


AnyId: TypeAlias = UUID | bytes | str | HasId


def task_id(id: AnyId) -> bytes:
    """Return the 16 bytes of a task id, or raise InvalidRequest."""
    if type(id) is bytes and len(id) == _ID_BYTES:
        return id
    given: object = getattr(id, "id", id)
    if isinstance(given, UUID):
        return given.bytes
    if isinstance(given, bytes | bytearray | memoryview) and len(raw := bytes(given)) == _ID_BYTES:  # pyright: ignore[reportUnknownArgumentType]
        return raw
    if isinstance(given, str):
        return parse_task_id(given)
    raise InvalidRequest(f"invalid task id {id!r}: expected a UUID or a string")


def task_uuid(id: AnyId) -> UUID:
    return UUID(bytes=task_id(id))


def task_ids(ids: AnyId | Iterable[AnyId]) -> list[bytes]:
    """Return the bytes of one or several task ids, or raise InvalidRequest."""
    if isinstance(ids, str | bytes) or not isinstance(ids, Iterable):
        return [task_id(ids)]
    return [task_id(each) for each in ids]
