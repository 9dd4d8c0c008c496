"""Parses `hello`, the first request on a native connection."""

from typing import Final, NamedTuple

import msgspec

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, UnsupportedVersion
from raftq.protocol.versions import NATIVE_PROTOCOL_VERSION
from raftq.protocol.wire.codec import MALFORMED


class Hello(NamedTuple):
    client_name: str
    token: str | None


_decoder: Final = msgspec.msgpack.Decoder(list[int | str | bool | None])


def parse_hello(params: bytes) -> Hello:
    """Parse `[version, client_name]` or `[version, client_name, token]`.

    The size is checked here too, because a second hello may be as large as any other request.

    Raises:
        InvalidRequest: The parameters are malformed.
        UnsupportedVersion: The client uses another protocol version.
    """
    try:
        values = _decoder.decode(params) if len(params) <= limits.HELLO_BYTES_MAX else []
    except MALFORMED:
        values = []
    match values:
        case [int(version), str(name)] if type(version) is int:
            token = None
        case [int(version), str(name), str() | None as token] if type(version) is int:
            pass
        case _:
            raise InvalidRequest("hello takes [version, client_name] and an optional token")
    if version != NATIVE_PROTOCOL_VERSION:
        raise UnsupportedVersion(
            f"this node speaks native protocol {NATIVE_PROTOCOL_VERSION}, not {version}",
            version=NATIVE_PROTOCOL_VERSION,
        )
    return Hello(name, token)
